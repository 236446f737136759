"""Builds the shipped Dockerfile with buildah, and installs Kubernetes and Compose from conda-forge.

No registry is contacted. The base image is therefore a stand-in: Debian's minimal system with conda-forge's Python for
`python:3.15-slim`, and with Debian's own for the `python:3.13-slim` of older releases.
buildah runs each step in a chroot, so it needs no container runtime and leaves the cgroups alone.
"""

import hashlib
import json
import os
import re
import shutil
import ssl
import subprocess
import tempfile
from pathlib import Path
from typing import NamedTuple

from harness import conda_python
from harness.downloads import cached, check
from harness.manual import REPOSITORY
from hosts import network

CACHE = Path(os.environ.get("KUBERNETES_CACHE") or REPOSITORY / ".build/kubernetes").resolve()

_SUITE, _CONDA_BASE = "trixie", "python:3.15-slim"
_BASE_PACKAGES = {
    _CONDA_BASE: "ca-certificates,netbase,tzdata",
    "python:3.13-slim": "python3-venv,python-is-python3,libpython3-dev",
}
_HOST_PACKAGES = {"bwrap": "bubblewrap"} | {name: name for name in ("buildah", "debootstrap", "openssl", "socat")}
_CA_BUNDLE = "etc/ssl/certs/ca-certificates.crt"
_SOURCES = ("paxoskv", "deploy/Dockerfile*", "deploy/*.sh", "Makefile", "pyproject.toml", "setup.py")


class Image(NamedTuple):
    root: Path
    config: dict
    """In Docker's format, with Env, Entrypoint, Cmd, User, WorkingDir and Healthcheck."""


def find_missing_requirement():
    """Return why this machine cannot build and run the images, or None."""
    if problem := network.find_missing_requirement():
        return problem
    if packages := sorted(package for program, package in _HOST_PACKAGES.items() if not shutil.which(program)):
        return f"programs are missing; on Debian: apt-get install {' '.join(packages)}"
    if not shutil.which("micromamba"):
        return "micromamba, which installs Python, Kubernetes and Compose from conda-forge, is not on the PATH"
    trial = subprocess.run(
        ["bwrap", "--ro-bind", "/", "/", "--unshare-pid", "--proc", "/proc", "true"], capture_output=True, text=True
    )
    return f"bubblewrap refuses to start a container: {trial.stderr.strip()}" if trial.returncode else None


def install(*packages):
    """Return a directory with the programs of these conda-forge packages."""
    command = ["micromamba", "create", "--yes", "--override-channels", "--channel=conda-forge", *packages]
    return cached(CACHE, packages[0].partition("=")[0], packages, lambda to: check(*command, "--prefix", to)) / "bin"


def build_checkout():
    """Return the image of the working tree. It is built again when a source changes."""
    listing = check("git", "ls-files", "--cached", "--others", "--exclude-standard", *_SOURCES, cwd=REPOSITORY)
    paths = [REPOSITORY / name for name in sorted(listing.splitlines())]
    digests = [hashlib.sha256(path.read_bytes()).digest() for path in paths if path.exists()]

    def build(directory):
        # Each image takes half a gigabyte, and one of earlier sources is not used again.
        for earlier in CACHE.glob("checkout-*"):
            shutil.rmtree(earlier)
        _build(REPOSITORY, directory)

    return _load(cached(CACHE, "checkout", [digests, os.environ.get("MYPYC_OPT_LEVEL")], build))


def build_release(commit):
    """Return the image of a released commit, from its own Dockerfile."""

    def build(directory):
        with tempfile.TemporaryDirectory() as source:
            check("git", "archive", f"--output={source}/source.tar", commit, cwd=REPOSITORY)
            check("tar", "-xf", "source.tar", cwd=source)
            _build(Path(source), directory)

    return _load(cached(CACHE, "release", [commit], build))


def _load(directory):
    return Image(directory / "root", json.loads((directory / "config.json").read_text()))


def _build(source, directory):
    """Build an image in a store of its own, and unpack it into the directory."""
    [base_name] = set(re.findall(r"^FROM (\S+)", (source / "deploy/Dockerfile").read_text(), re.MULTILINE))
    base_root = _base_root(_BASE_PACKAGES[base_name])
    directory.mkdir()
    store = directory / "store"

    def buildah(*arguments):
        # In its own mount namespace, so that an interrupted build leaves nothing mounted in the cache.
        program = ["unshare", "--mount", "buildah", f"--root={store}/root", f"--runroot={store}/run"]
        done = subprocess.run(
            [*program, "--storage-driver=vfs", *arguments], cwd=source, capture_output=True, text=True
        )
        assert done.returncode == 0, f"buildah {arguments[0]} failed:\n{done.stdout[-3000:]}{done.stderr[-3000:]}"
        return done.stdout.strip()

    base = buildah("from", "scratch")
    root, path = Path(buildah("mount", base)), "/usr/local/bin:/usr/local/sbin:/usr/sbin:/usr/bin:/sbin:/bin"
    check("cp", "--archive", f"{base_root}/.", root)
    if base_name == _CONDA_BASE:
        conda_python.install_python(CACHE, root)
        path += f":{conda_python.PREFIX}/bin"  # Last, so that conda-forge's other programs do not hide Debian's.
    buildah("config", f"--env=PATH={path}", base)
    if level := os.environ.get("MYPYC_OPT_LEVEL"):
        buildah("config", f"--env=MYPYC_OPT_LEVEL={level}", base)
    buildah("commit", "--rm", "--format=docker", base, f"docker.io/library/{base_name}")
    files = ["--file=deploy/Dockerfile", "--ignorefile=deploy/Dockerfile.dockerignore"]
    buildah(
        "build", "--isolation=chroot", "--network=host", "--pull-never", "--format=docker", *files, "-t", "new", "."
    )
    config = json.loads(buildah("inspect", "--type=image", "localhost/new"))["Docker"]["config"]
    (directory / "config.json").write_text(json.dumps(config))
    Path(buildah("mount", buildah("from", "--pull-never", "localhost/new"))).rename(directory / "root")
    shutil.rmtree(store)


def _base_root(packages):
    def download(root):
        check("unshare", "--mount", "debootstrap", "--variant=minbase", f"--include={packages}", _SUITE, root)
        for package in root.glob("var/cache/apt/archives/*.deb"):
            package.unlink()
        # pip in the build trusts the CAs that this machine trusts, in case a proxy is in between.
        (root / _CA_BUNDLE).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ssl.get_default_verify_paths().cafile or f"/{_CA_BUNDLE}", root / _CA_BUNDLE)
        (root / "etc/pip.conf").write_text(f"[global]\ncert = /{_CA_BUNDLE}\n")

    return cached(CACHE, "debian", [_SUITE, packages], download)
