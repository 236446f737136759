"""The released client keeps working while, and after, a released cluster is upgraded node by node."""

import subprocess

import pytest
from harness.backups import read_backup, run
from harness.processes import running_cluster, started

import paxoskv.sync
from compat.release import MODES, command
from paxoskv import check
from paxoskv.local.launcher import LocalCluster, free_base_port, prepare
from paxoskv.storage import datafile, formats, integrity


@pytest.fixture(params=MODES)
def released_cluster(request, release, tmp_path):
    cluster = LocalCluster(prepare(tmp_path / "released", 3, free_base_port(3), request.param))
    try:
        for node in cluster.config.nodes:
            release.start_node(cluster, node)
        release.run(command("wait_until_ready", *cluster.endpoints))
        yield cluster
    finally:
        cluster.stop_all()


def test_the_released_client_gets_the_same_results_and_status_keys(release, released_cluster, tmp_path):
    released_keys = release.run(command("use_client", *released_cluster.endpoints)).split()
    with running_cluster(tmp_path / "current", mode=released_cluster.config.mode) as cluster:
        current_keys = release.run(command("use_client", *cluster.endpoints)).split()
    assert "storage.commits" in released_keys
    assert set(released_keys) - set(current_keys) == set()


@pytest.mark.slow
def test_a_rolling_upgrade_under_load_is_linearizable(release, released_cluster, tmp_path):
    cluster, history = released_cluster, tmp_path / "history.jsonl"
    with paxoskv.sync.connect(cluster.endpoints, timeout=30) as kv:
        version = kv.put("backed up", "before the upgrade")
    run(cluster, "backup", tmp_path / "backup")
    assert read_backup(tmp_path / "backup")[0][b"backed up"] == (b"before the upgrade", version, 0)
    arguments = command("record_load", history, *cluster.endpoints)
    with started(arguments, env=release.environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as load:

        def wait_for_progress():
            print("progress", file=load.stdin, flush=True)
            assert load.stdout.readline() == "progress\n"

        wait_for_progress()
        for node, end in [(1, cluster.stop), (2, cluster.kill), (3, cluster.stop)]:
            path = cluster.config.node(node).data / datafile.FILE
            end(node)
            assert integrity.read_header_format(path) == formats.OLDEST
            cluster.start(node)
            cluster.wait_ready(node)
            assert integrity.read_header_format(path) == formats.current()
            wait_for_progress()
        load.stdin.close()
        assert load.wait() == 0
    with history.open("rb") as file:
        check.assert_linearizable(check.read(file), tmp_path)
