"""A step back must never read a blank as a value."""

import subprocess
import sys

import pytest
from harness.blanks import store_blank
from harness.processes import running_cluster
from harness.waiting import eventually

import paxoskv.sync
from compat.release import SEVENTH
from paxoskv.core.features import RECORD_REPAIR


@pytest.mark.parametrize("commit", [SEVENTH])
def test_the_previous_release_refuses_a_directory_with_a_blank(release, tmp_path):
    with running_cluster(tmp_path / "cluster") as cluster:
        with paxoskv.sync.connect(cluster.endpoints, timeout=30) as kv:
            kv.put("key", "stored bytes")
            eventually(lambda: all(RECORD_REPAIR in status["features"] for status in kv.status()))
        cluster.stop_all()
        directory = next(node.data for node in cluster.config.nodes.values() if has_key(node.data))
    store_blank(directory, b"key")
    salvage = ["salvage", directory, "--out", tmp_path / "out.backup"]
    for arguments in (["serve", "--data", directory], salvage, [*salvage, "--skip-damaged"]):
        command = [sys.executable, "-m", "paxoskv", *arguments]
        result = subprocess.run(command, env=release.environment, capture_output=True, text=True, timeout=60)
        assert (result.returncode, RECORD_REPAIR in result.stderr) == (3, True), result.stderr
    assert not (tmp_path / "out.backup").exists()


def has_key(directory):
    return b"stored bytes" in (directory / "paxoskv.db").read_bytes()
