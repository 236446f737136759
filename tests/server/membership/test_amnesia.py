"""Nodes that have lost durable state must not vote. tests/sim/system/test_amnesia.py has more cases."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from harness.members import until_logged
from harness.processes import running_cluster
from harness.waiting import eventually, eventually_async

import paxoskv


@pytest.mark.slow
async def test_a_disk_that_was_restored_from_a_copy_is_refused(tmp_path: Path) -> None:
    with running_cluster(tmp_path / "data") as cluster:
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
            async with paxoskv.connect(cluster.endpoints[1], discover=False) as other:

                async def peer_knows_how_far_the_disk_has_advanced():
                    await kv.put("last", "2")
                    return (await other.status())[0]["peers"]["1"]["kept"] >= 100

                await eventually_async(peer_knows_how_far_the_disk_has_advanced)
            cluster.kill(1)
            shutil.rmtree(data)
            shutil.move(tmp_path / "copy", data)
            cluster.start(1)
            cluster.wait_ready(1)
            for number in range(200):
                assert (await kv.swap(f"old {number}", "3")).old == b"2"
            assert all(process.process.poll() is None for process in cluster.nodes.values())
        await until_logged(cluster, 2, "node 1 has lost votes")


@pytest.mark.slow
def test_a_node_with_an_empty_disk_reports_refused_until_its_disk_is_back(tmp_path: Path) -> None:
    def status() -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "paxoskv", "status", "--endpoints", ",".join(cluster.endpoints)]
        return subprocess.run(command, capture_output=True, text=True, check=True)

    def start_and_wait_for(event: str) -> str:
        node = cluster.start(3)
        eventually(lambda: event in node.log_path.read_text()[node.log_begin :])
        return node.log_path.read_text()[node.log_begin :]

    with running_cluster(tmp_path / "data") as cluster:
        cluster.stop(3)
        data = cluster.config.node(3).data
        data.rename(tmp_path / "disk")
        log = start_and_wait_for("event=refused")
        assert "event=ready" not in log
        assert "scale.md" in log
        shown = status()
        table, _, findings = shown.stdout.rpartition("┘")
        assert table.count("refused") == 1
        assert "joining" not in shown.stdout
        assert "critical: node 3 is refused by its peers" in findings
        assert "scale.md" in findings
        cluster.stop(3)
        shutil.rmtree(data)
        (tmp_path / "disk").rename(data)
        start_and_wait_for("event=ready")
        eventually(lambda: "refused" not in status().stdout)  # A peer may not have reconnected yet.
