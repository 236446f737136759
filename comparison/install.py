"""Installs the other systems and builds their load processes."""

import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from paxoskv.tools.compare.load import Load
from paxoskv.tools.compare.processes import Missing, output

REPOSITORY: Final = Path(__file__).parents[1]
BUILD: Final = REPOSITORY / "comparison" / ".build"
_DRIVERS: Final = REPOSITORY / "comparison" / "drivers"


def apt(program: str, *packages: str) -> None:
    """Install Debian packages unless the program or file already exists. Raises Missing."""
    if shutil.which(program) or Path(program).exists():
        return
    if os.geteuid() or not shutil.which("apt-get"):
        raise Missing(f"{program} is not installed; on Debian: apt-get install {' '.join(packages)}")
    print(f"installing {' '.join(packages)} ...", file=sys.stderr)
    environment = {**os.environ, "DEBIAN_FRONTEND": "noninteractive"}
    for command in (["apt-get", "update", "-qq"], ["apt-get", "install", "-qq", "--no-install-recommends", *packages]):
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        if done.returncode:
            raise Missing(f"{program}: {' '.join(command)} failed: {done.stderr.strip()[-300:]}")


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
        ["go", "build", "-o", str(BUILD / "load"), "."],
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
    return [str(BUILD / "load"), "--system", system, "--endpoints", ",".join(endpoints), *load.options()]


def driver(name: str) -> Path:
    """Return the path of a load generator's source."""
    return _DRIVERS / name
