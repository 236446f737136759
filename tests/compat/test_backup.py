"""Backups and restores between the current version and the latest release."""

import sys

import pytest
from harness.backups import read_backup, run
from harness.processes import running_cluster
from harness.shared import delete_all_keys

import paxoskv.sync
from compat.release import LATEST, MODES
from paxoskv.tools.local.launcher import LocalCluster, free_base_port, prepare


def write_keys(cluster):
    """Leave one key, and delete one with a higher version. Return the expected entries and that version."""
    with paxoskv.sync.connect(cluster.endpoints, timeout=30) as kv:
        entries = {b"kept": (b"value", kv.put("kept", "value"), 0)}
    for index in (0, 1, 2, 0):  # Each change of owner raises a Paxos key's round.
        with paxoskv.sync.connect(cluster.endpoints, prefer=index, timeout=30) as kv:
            token = kv.put("lock", "held")
    with paxoskv.sync.connect(cluster.endpoints, timeout=30) as kv:
        kv.delete("lock")
    assert token > entries[b"kept"][1]
    run(cluster, "compact")  # The release's bound covers only checkpointed records.
    return entries, token


def check_round_trip(cluster, path, run_command):
    entries, token = write_keys(cluster)
    run_command("backup", path)
    saved, highest = read_backup(path)
    assert saved == entries
    assert highest >= token
    delete_all_keys(cluster)
    run_command("restore", path)
    with paxoskv.sync.connect(cluster.endpoints, timeout=30) as kv:
        [(key, value, version)] = kv.scan()
    assert (key, value) == (b"kept", b"value")
    assert version > token


@pytest.mark.extended
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("commit", [LATEST])
def test_the_released_commands_work_with_current_nodes(release, mode, tmp_path):
    with running_cluster(tmp_path / "cluster", mode=mode) as cluster:

        def run_released(name, path):
            release.run([sys.executable, "-m", "paxoskv", name, str(path), "--endpoints", ",".join(cluster.endpoints)])

        check_round_trip(cluster, tmp_path / "backup", run_released)


@pytest.mark.extended
@pytest.mark.parametrize("upgraded", [(), (1,)])
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("commit", [LATEST])
def test_the_current_commands_work_with_released_nodes(release, mode, upgraded, tmp_path):
    with release.running(LocalCluster(prepare(tmp_path / "cluster", 3, free_base_port(3), mode))) as cluster:
        for node in upgraded:
            cluster.stop(node)
            cluster.start(node)
            cluster.wait_ready(node)
        check_round_trip(cluster, tmp_path / "backup", lambda name, path: run(cluster, name, path))
