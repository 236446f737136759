"""Nodes that have lost durable state must not vote."""

import asyncio
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest
from harness.members import until_logged
from harness.processes import running_cluster
from harness.waiting import eventually

import paxoskv
from paxoskv.tools.local.launcher import LocalCluster, free_base_port, prepare

MODES = pytest.mark.parametrize("mode", ["paxos", "raft"])


def logged(cluster: LocalCluster, number: int) -> str:
    return (cluster.config.path.parent / f"node-{number}.log").read_text()


@MODES
@pytest.mark.slow
async def test_a_disk_that_was_restored_from_a_copy_is_refused(tmp_path: Path, mode: str) -> None:
    with running_cluster(tmp_path / "data", mode=mode) as cluster:
        async with paxoskv.connect(cluster.endpoints) as kv:
            for number in range(20):
                await kv.put(f"old {number}", "1")
            cluster.kill(1)
            data = cluster.config.node(1).data
            shutil.copytree(data, tmp_path / "copy")
            cluster.start(1)
            cluster.wait_ready(1)
            for number in range(200):
                await kv.put(f"old {number}", "2")
            # Keep writing until a peer has learned how far node 1's disk has advanced.
            for _ in range(10):
                await kv.put("last", "1")
            async with paxoskv.connect(cluster.endpoints[1], discover=False) as other:
                while (await other.status())[0]["peers"]["1"]["kept"] < 100:
                    await kv.put("last", "2")
            cluster.kill(1)
            shutil.rmtree(data)
            shutil.move(tmp_path / "copy", data)
            cluster.start(1)
            cluster.wait_ready(1)
            for number in range(200):
                assert (await kv.swap(f"old {number}", "3")).old == b"2"
            assert all(process.process.poll() is None for process in cluster.nodes.values())
        await until_logged(cluster, 2, "node 1 has lost votes")


@MODES
@pytest.mark.slow
async def test_two_empty_disks_of_three_do_not_form_a_new_cluster(tmp_path: Path, mode: str) -> None:
    """This happens when volumes fail to mount after a power cut."""
    with running_cluster(tmp_path / "data", mode=mode) as cluster:
        async with paxoskv.connect(cluster.endpoints) as kv:
            await kv.put("k", "v")
        for number in (1, 2, 3):
            cluster.stop(number)
        for number in (2, 3):
            shutil.rmtree(cluster.config.node(number).data)
        for number in (1, 2, 3):
            cluster.start(number)
        for number in (1, 2, 3):
            cluster.wait_ready(number)
        async with paxoskv.connect(cluster.endpoints) as kv:
            with pytest.raises(paxoskv.Unavailable):
                await kv.get("k", timeout=2.0)
            assert [node["joining"] for node in await kv.status()] == [False, True, True]
        await until_logged(cluster, 1, "node 2 has a different disk from the one this cluster knows")


@MODES
@pytest.mark.slow
def test_a_node_with_an_empty_disk_reports_refused_until_its_disk_is_back(tmp_path: Path, mode: str) -> None:
    def status() -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "paxoskv", "status", "--endpoints", ",".join(cluster.endpoints)]
        return subprocess.run(command, capture_output=True, text=True, check=True)

    def start_and_wait_for(event: str) -> str:
        begin = cluster.start(3).log_begin
        deadline = time.monotonic() + 60
        while event not in (log := logged(cluster, 3)[begin:]):
            assert time.monotonic() < deadline, log
            time.sleep(0.01)
        return log

    with running_cluster(tmp_path / "data", mode=mode) as cluster:
        cluster.stop(3)
        data = cluster.config.node(3).data
        data.rename(tmp_path / "disk")
        log = start_and_wait_for("event=refused")
        assert "event=ready" not in log
        assert "replace-a-node.md" in log
        shown = status()
        table, _, findings = shown.stdout.rpartition("┘")
        assert table.count("refused") == 1
        assert "joining" not in shown.stdout
        assert "critical: node 3 is refused by its peers" in findings
        assert "replace-a-node.md" in findings
        cluster.stop(3)
        shutil.rmtree(data)
        (tmp_path / "disk").rename(data)
        start_and_wait_for("event=ready")
        eventually(lambda: "refused" not in status().stdout)  # A peer may not have reconnected yet.


@pytest.mark.extended
async def test_a_cluster_forms_although_two_nodes_cannot_reach_each_other(tmp_path: Path) -> None:
    found = prepare(tmp_path, 3, free_base_port(4), None)
    closed = f"127.0.0.1:{found.node(3).peer.port + 1}"
    cluster = LocalCluster(found, routes={(2, 3): closed, (3, 2): closed})
    cluster.start_all()
    try:
        async with paxoskv.connect(cluster.endpoints) as kv:
            while True:
                if not any(node["joining"] for node in await kv.status()):
                    break
                await asyncio.sleep(0.1)
            for number in range(30):
                await kv.put(f"k{number}", "v")
            assert [(await kv.get(f"k{number}")).value for number in range(30)] == [b"v"] * 30
    finally:
        cluster.stop_all()
