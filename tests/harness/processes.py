"""Clusters of real processes for tests, and what is done to them in every mode."""

import contextlib
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

import paxoskv.sync
from paxoskv.tools.local.launcher import LocalCluster, free_base_port, prepare


@contextmanager
def running_cluster(
    folder: Path,
    nodes: int = 3,
    *options: str,
    mode: str | None = None,
    replicas: int | None = None,
    http: bool = False,
) -> Iterator[LocalCluster]:
    """A cluster that is ready, and stopped in the end; if something fails, the logs are in `folder`."""
    cluster = LocalCluster(prepare(folder, nodes, free_base_port(nodes), mode, replicas), options, http=http)
    cluster.start_all()
    try:
        wait_until_all_vote(cluster)
        yield cluster
    finally:
        cluster.stop_all()


def wait_until_all_vote(cluster: LocalCluster) -> None:
    """A node that is killed before that does not vote at once when it comes back, as long as others are down."""
    with paxoskv.sync.connect(cluster.endpoints) as kv:
        while any(node.get("joining", True) or not node["cluster_id"] for node in kv.status()):
            time.sleep(0.002)


@contextmanager
def started(command: Sequence[str], **options: Any) -> Iterator[subprocess.Popen[Any]]:
    """A process with what `Popen` takes, killed if the test fails: `Popen` by itself would wait for it for ever."""
    with subprocess.Popen(command, **{"text": True, **options}) as process:
        try:
            yield process
        except BaseException:
            process.kill()
            raise


def compiled_shim(source: str, folder: Path) -> Path:
    """A library in C, to be preloaded by a process under test. Skips the test where it cannot be had."""
    compiler = shutil.which("cc") or shutil.which("gcc")
    if sys.platform != "linux" or compiler is None:
        pytest.skip("needs Linux and a C compiler")
    (folder / "shim.c").write_text(source)
    shim = folder / "shim.so"
    headers = Path(__file__).parent
    subprocess.run([compiler, "-shared", "-fPIC", "-I", headers, "-o", shim, folder / "shim.c"], check=True)
    return shim


@contextmanager
def small_disk(folder: Path) -> Iterator[Path]:
    """A file system of 48 MiB. Skips the test where none can be mounted."""
    folder.mkdir()
    command = ["mount", "-t", "tmpfs", "-o", "size=48m", "tmpfs", str(folder)]
    if subprocess.run(command, capture_output=True, check=False).returncode:
        pytest.skip("mounting a small file system needs root")
    try:
        yield folder
    finally:
        # Lazily: the io_uring of a killed node outlives it, and has the folder's lock open.
        subprocess.run(["umount", "-l", str(folder)], check=True)


def move_data(cluster: LocalCluster, number: int, disk: Path) -> None:
    """Have a node's folder on another disk; the cluster does not run meanwhile."""
    data = cluster.config.node(number).data
    shutil.move(data, disk / "data")
    data.symlink_to(disk / "data")


def fill(path: Path) -> None:
    """Write a file until there is no room left."""
    # Closing it writes what is left, and has no room either.
    with contextlib.suppress(OSError), path.open("wb") as file:
        while True:
            file.write(b"\0" * 65536)
            file.flush()


async def ask_everything(one: paxoskv.Client, two: paxoskv.Client, three: paxoskv.Client) -> None:
    """Every kind of operation on one key, each through another node than the one before it."""
    version = await one.put("k", "v")
    assert await two.get("k") == (b"v", version)
    assert await three.cas("k", "v", "w") > version
    assert (await one.swap("k", "5")).old == b"w"
    assert (await two.incr("k", -7)).value == -2
    assert (await three.append("k", "0")).length == 3
    assert (await one.get("k")).value == b"-20"
    assert await two.delete("k")
    assert not await three.delete("k")
    assert await one.get("k") == (None, 0)
