"""Clusters of real processes, and helpers that work in both modes."""

import contextlib
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

import paxoskv.sync
from harness.waiting import eventually
from paxoskv.core import features
from paxoskv.tools.local.launcher import LocalCluster, free_base_port, prepare


@contextmanager
def running_cluster(
    folder: Path,
    nodes: int = 3,
    *options: str,
    mode: str | None = None,
    replicas: int | None = None,
    http: bool = False,
    api: bool = False,
    ports_for: int | None = None,
) -> Iterator[LocalCluster]:
    """Yield a ready cluster and stop it afterwards. The nodes' logs are in `folder`.

    `ports_for` is the number of nodes that need free ports, if the cluster will grow.
    """
    cluster = LocalCluster(
        prepare(folder, nodes, free_base_port(ports_for or nodes), mode, replicas), options, http=http, api=api
    )
    cluster.start_all()
    try:
        wait_for_nodes(cluster, _is_ready)
        yield cluster
    finally:
        cluster.stop_all()


def _is_ready(node: dict[str, Any]) -> bool:
    """Whether a node votes and knows the cluster's id and features, which also tell it that there are no users.

    A node that is killed before it votes cannot vote right after a restart if others are down.
    """
    return not node["joining"] and bool(node["cluster_id"]) and {*features.ALL} <= {*node["features"]}


def wait_for_nodes(cluster: LocalCluster, condition: Callable[[dict[str, Any]], bool]) -> None:
    """Wait until every node is up and its status satisfies the condition."""

    def holds() -> bool:
        for node in kv.status():
            assert node["up"], node
            assert condition(node), node
        return True

    with paxoskv.sync.connect(cluster.endpoints) as kv:
        eventually(holds)


@contextmanager
def started(command: Sequence[str], **options: Any) -> Iterator[subprocess.Popen[Any]]:
    """Like `Popen`, but kill the process if the test fails, where `Popen` would wait for it forever."""
    with subprocess.Popen(command, **{"text": True, **options}) as process:
        try:
            yield process
        except BaseException:
            process.kill()
            raise


def is_running(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] not in "ZX"
    except FileNotFoundError, ProcessLookupError:
        return False


def compiled_shim(source: str, folder: Path) -> Path:
    """Compile a C library for a process under test to preload. Skips the test without Linux or a compiler."""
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
    """Mount a 48 MiB file system, or skip the test if that is not possible."""
    folder.mkdir()
    command = ["mount", "-t", "tmpfs", "-o", "size=48m", "tmpfs", str(folder)]
    if subprocess.run(command, capture_output=True, check=False).returncode:
        pytest.skip("mounting a small file system needs root")
    try:
        yield folder
    finally:
        # Unmount lazily, because a killed node's io_uring outlives it and keeps the lock file open.
        subprocess.run(["umount", "-l", str(folder)], check=True)


def move_data(cluster: LocalCluster, number: int, disk: Path) -> None:
    """Move a node's data directory to another disk. The cluster must be stopped."""
    data = cluster.config.node(number).data
    shutil.move(data, disk / "data")
    data.symlink_to(disk / "data")


def fill(path: Path) -> None:
    """Write a file until the disk is full."""
    # Closing the file flushes its buffer, which fails too.
    with contextlib.suppress(OSError), path.open("wb") as file:
        while True:
            file.write(b"\0" * 65536)
            file.flush()


async def check_all_operations(one: paxoskv.Client, two: paxoskv.Client, three: paxoskv.Client) -> None:
    """Run every kind of operation on one key, switching nodes each time."""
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
