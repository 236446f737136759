"""Builds the disk of an emulated Debian machine, with the checkout's wheel installed.

Debian, Python and the dependencies' wheels are downloaded once, into the cache. Everything else is done in each run.
"""

import os
import platform
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import NamedTuple

from harness.conda_python import install_python
from harness.downloads import cached, check
from harness.examples import commands
from harness.manual import REPOSITORY, example

CACHE = Path(os.environ.get("MACHINE_CACHE") or REPOSITORY / ".build/machine").resolve()
CLONE = "/root/paxoskv"
"""The guest's directory that stands for the guide's clone."""
INSTALL, *SET_UP = commands(example("docs/guides/deploy.md", "python3 -m venv /opt/paxoskv"))
"""The guide's commands for each machine. The first takes minutes under emulation, so it runs in a chroot."""

_SUITE, _PYTHON = "trixie", "3.15"
_GUEST_PACKAGES = "systemd-sysv,udev,kmod,iproute2,rsync,linux-image-cloud-amd64"
_PLATFORMS = ("manylinux_2_34_x86_64", "manylinux_2_28_x86_64", "manylinux2014_x86_64")
_SOURCES = ("paxoskv", "deploy", "pyproject.toml", "setup.py", "README.md", "LICENSE")
# These slow down the boot, or would take the console from the tests' shell.
_MASKED_UNITS = (
    "serial-getty@ttyS0 getty.target getty-static systemd-firstboot ldconfig systemd-hwdb-update "
    "apt-daily.timer apt-daily-upgrade.timer dpkg-db-backup.timer fstrim.timer"
)
_HOST_PACKAGES = {
    "debootstrap": "debootstrap",
    "qemu-system-x86_64": "qemu-system-x86",
    "socat": "socat",
    "mke2fs": "e2fsprogs",
    "e2fsck": "e2fsprogs",
    "debugfs": "e2fsprogs",
    "setpriv": "util-linux",
    "unshare": "util-linux",
}


class Image(NamedTuple):
    kernel: Path
    disk: Path


def find_missing_requirement():
    """Return why this machine cannot build and boot the image, or None."""
    if (sys.platform, platform.machine()) != ("linux", "x86_64"):
        return "they need Linux on x86-64"
    if os.geteuid() != 0:
        return "debootstrap and chroot need root; use sudo"
    if missing := [program for program in _HOST_PACKAGES if not shutil.which(program)]:
        packages = sorted({_HOST_PACKAGES[program] for program in missing})
        return f"programs are missing: {', '.join(missing)}; on Debian: apt-get install {' '.join(packages)}"
    if not shutil.which("micromamba"):
        return "micromamba, which installs Python from conda-forge, is not on the PATH"
    trial = subprocess.run(["unshare", "--mount", "true"], capture_output=True, text=True)
    if trial.returncode:
        return f"namespaces cannot be created; a container needs --privileged ({trial.stderr.strip()})"
    return None


def build_image(directory):
    root, image = directory / "root", Image(directory / "kernel", directory / "disk.img")
    check("cp", "--archive", _debian(), root)
    install_python(CACHE, root)
    shutil.copytree(_dependency_wheels(), root / "wheels")
    check("cp", "--recursive", f"{Path(__file__).parent}/guest/.", root)
    _run_in(root, f"systemctl enable console-shell systemd-networkd && systemctl mask {_MASKED_UNITS}")

    clone = root / CLONE.lstrip("/")
    clone.mkdir()
    check("cp", "--recursive", *_SOURCES, clone, cwd=REPOSITORY)
    # The compiled wheel of `make wheel` fits only the host's Python, so this one is pure Python.
    build = "from setuptools.build_meta import build_wheel; build_wheel('dist')"
    check(sys.executable, "-c", build, cwd=clone, env={})
    shutil.rmtree(clone / "paxoskv")
    _run_in(root, f"cd {CLONE} && {INSTALL}")

    [kernel] = root.glob("boot/vmlinuz-*")
    shutil.copy(kernel, image.kernel)
    check("mke2fs", "-t", "ext4", "-E", "lazy_itable_init=0", "-d", root, image.disk, "2G")
    shutil.rmtree(root)
    return image


def _run_in(root, script):
    path = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin"
    check("chroot", root, "sh", "-c", script, env={"PATH": f"{path}:/sbin:/bin", "HOME": "/root"})


def _debian():
    def download(root):
        # In its own mount namespace, so that an interrupted debootstrap leaves nothing mounted in the cache.
        check("unshare", "--mount", "debootstrap", "--variant=minbase", f"--include={_GUEST_PACKAGES}", _SUITE, root)
        for unused in [*root.glob("var/cache/apt/archives/*.deb"), *root.glob("boot/initrd.img-*")]:
            unused.unlink()
        (root / "etc/resolv.conf").write_text("")

    return cached(CACHE, "debian", [_SUITE, _GUEST_PACKAGES], download)


def _dependency_wheels():
    requirements = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["project"]["dependencies"]
    arguments = ["--only-binary=:all:", f"--python-version={_PYTHON}", *[f"--platform={name}" for name in _PLATFORMS]]
    arguments += requirements
    return cached(
        CACHE, "wheels", arguments, lambda to: check(sys.executable, "-m", "pip", "download", "-d", to, *arguments)
    )
