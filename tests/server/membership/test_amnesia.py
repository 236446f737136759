"""An empty disk must not vote. tests/sim/system/test_amnesia.py has more cases."""

import shutil
import subprocess
import sys
from pathlib import Path

from harness.processes import running_cluster
from harness.waiting import eventually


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
