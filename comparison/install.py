"""Installs the other systems and builds their load processes."""

import dataclasses
import importlib.metadata
import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from paxoskv.tools.compare.load import Load
from paxoskv.tools.compare.processes import Missing, output

REPOSITORY: Final = Path(__file__).parents[1]
BUILD: Final = REPOSITORY / "comparison" / ".build"
_DRIVERS: Final = REPOSITORY / "comparison" / "drivers"
_KEYRING: Final = "/usr/share/keyrings/debian-archive-keyring.gpg"


def apt(program: str, *packages: str) -> None:
    """Install Debian packages unless the program or file already exists. Raises Missing."""
    if shutil.which(program) or Path(program).exists():
        return
    if os.geteuid() or not shutil.which("apt-get"):
        raise Missing(f"{program} is not installed; on Debian: apt-get install {' '.join(packages)}")
    print(f"installing {' '.join(packages)} ...", file=sys.stderr)
    _run(["apt-get", "update", "-qq"])
    _run(["apt-get", "install", "-qq", "--no-install-recommends", *packages])


def unpack_from_debian(release: str, package: str) -> Path:
    """Unpack a package of another Debian release into the build directory, and return its root. Raises Missing.

    This uses the system's mirror and keyring with private package lists, so it changes nothing else and needs no root.
    """
    root = BUILD / f"{package}-{release}"
    if root.exists():
        return root
    mirrors = output(["apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian"]).split()
    if not mirrors:
        raise Missing("apt knows no Debian mirror; run apt-get update")
    print(f"downloading {package} of Debian {release} ...", file=sys.stderr)
    BUILD.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=BUILD) as name:
        work = Path(name)
        (work / "lists" / "partial").mkdir(parents=True)
        (work / "sources.list").write_text(f"deb [signed-by={_KEYRING}] {mirrors[0]} {release} main\n")
        settings = {
            "Etc::SourceList": work / "sources.list",
            "Etc::SourceParts": "-",
            "State::Lists": work / "lists",
            "Cache": work,
        }
        apt_get = ["apt-get", "-qq", *(f"--option=Dir::{key}={value}" for key, value in settings.items())]
        _run([*apt_get, "update"], work)
        _run([*apt_get, "download", f"{package}/{release}"], work)
        _run(["dpkg-deb", "--extract", str(next(work.glob("*.deb"))), "root"], work)
        (work / "root").rename(root)
    return root


def _run(command: Sequence[str], folder: Path | None = None) -> None:
    environment = {**os.environ, "DEBIAN_FRONTEND": "noninteractive"}
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
    if done.returncode:
        raise Missing(f"{' '.join(command)} failed: {done.stderr.strip()[-300:]}")


_GO_LIBRARIES: Final = {
    "go.etcd.io/etcd/clientv3": "golang-etcd-server-dev",
    "github.com/samuel/go-zookeeper/zk": "golang-github-samuel-go-zookeeper-dev",
    "github.com/gomodule/redigo/redis": "golang-github-gomodule-redigo-dev",
}


def go_driver() -> str:
    """Build the Go load generator and return Go's version. Raises Missing."""
    apt("go", "golang-go")
    for library, package in _GO_LIBRARIES.items():
        apt(f"/usr/share/gocode/src/{library}", package)
    BUILD.mkdir(exist_ok=True)
    environment = {
        **os.environ,
        "GO111MODULE": "off",
        "GOPATH": "/usr/share/gocode",
        "GOCACHE": str(BUILD / "go-cache"),
    }
    built = subprocess.run(
        ["go", "build", "-trimpath", "-o", str(BUILD / "load"), "."],
        cwd=_DRIVERS / "go",
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )
    if built.returncode:
        raise Missing(f"the Go load generator does not build: {built.stderr.strip()[-500:]}")
    return output(["go", "version"]).split()[2]


def go_load_command(system: str, load: Load, endpoints: Sequence[str]) -> list[str]:
    """Return the Go load generator's command line."""
    command = [str(BUILD / "load"), "--system", system, "--endpoints", ",".join(endpoints)]
    return [*command, "--processes", str(load.processes), *load.options()]


def python_versions(*packages: str) -> dict[str, str]:
    """Return the versions of packages that the extra `compare` installs. Raises Missing."""
    try:
        return {name: importlib.metadata.version(name) for name in packages}
    except importlib.metadata.PackageNotFoundError as error:
        raise Missing(f"{error.name} is not installed; run pip install -e '.[compare]'") from None


def python_workers_command(module: str, load: Load, address: str) -> list[str]:
    """Return the command line of pre-fork workers that use another system's Python client."""
    return [sys.executable, "-P", str(driver("workers_load.py")), module, address, json.dumps(dataclasses.asdict(load))]


def driver(name: str) -> Path:
    """Return the path of a load generator's source."""
    return _DRIVERS / name
