"""Backups and restores between this release and the previous one, and the ways back in docs/guides/upgrade.md."""

import shutil
import subprocess
import sys

import pytest
from harness.backups import read_backup, read_header, run, write_backup
from harness.processes import running_cluster
from harness.shared import delete_all_keys
from harness.waiting import eventually

import paxoskv.sync
from compat.release import MODES, PREVIOUS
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


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("commit", [PREVIOUS])
def test_the_released_commands_work_with_current_nodes(release, mode, tmp_path):
    with running_cluster(tmp_path / "cluster", mode=mode) as cluster:

        def run_released(name, path):
            release.run([sys.executable, "-m", "paxoskv", name, str(path), "--endpoints", ",".join(cluster.endpoints)])

        check_round_trip(cluster, tmp_path / "backup", run_released)


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize(("commit", "upgraded"), [(PREVIOUS, ()), (PREVIOUS, (1,))])
def test_the_current_commands_work_with_released_nodes(release, mode, upgraded, tmp_path):
    with release.running(LocalCluster(prepare(tmp_path / "cluster", 3, free_base_port(3), mode))) as cluster:
        for node in upgraded:
            cluster.stop(node)
            cluster.start(node)
            cluster.wait_ready(node)
        check_round_trip(cluster, tmp_path / "backup", lambda name, path: run(cluster, name, path))
        assert read_header(tmp_path / "backup").atomic
        # Blocks go to every node, whichever one has stored the claim.
        entries = [(b"%03d" % number, b"", 1, 0) for number in range(60)]
        for endpoint in cluster.endpoints[:2] if upgraded else ():
            delete_all_keys(cluster)
            run(cluster, "restore", write_backup(tmp_path / "backup", entries), PAXOSKV_ENDPOINTS=endpoint)
            assert len(contents(cluster)) == len(entries)


def new_cluster(folder, mode="paxos", nodes=3):
    return LocalCluster(prepare(folder, nodes, free_base_port(nodes), mode))


def run_on_release(release, cluster, *arguments):
    words = [sys.executable, "-m", "paxoskv", *map(str, arguments), "--endpoints", cluster.endpoints[0]]
    return subprocess.run(words, env=release.environment, capture_output=True, text=True, check=False)


def contents(cluster):
    with paxoskv.sync.connect(cluster.endpoints, timeout=30) as kv:
        return {key: (value, version) for key, value, version in kv.scan()}


def stop_cleanly(cluster):
    assert [cluster.stop(node) for node in cluster.config.nodes] == [0] * len(cluster.config.nodes)


def upgrade(cluster):
    cluster.start_all()
    for node in cluster.config.nodes:
        cluster.wait_ready(node)


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("commit", [PREVIOUS])
def test_upgraded_nodes_go_back_in_place_to_the_previous_release(release, mode, tmp_path):
    with release.running(new_cluster(tmp_path / "cluster", mode)) as cluster:
        for node in (1, 2):  # The last upgrade would turn new features on.
            cluster.stop(node)
            cluster.start(node)
            cluster.wait_ready(node)
        run(cluster, "restore", write_backup(tmp_path / "backup", [(b"restored", b"value", 1, 0)]))
        write_keys(cluster)
        run(cluster, "put", "journaled", "value", "--ttl", "1h")
        expected = contents(cluster)
        for node in (1, 2):
            assert cluster.stop(node) == 0
            release.start_node(cluster, node)
            cluster.wait_ready(node)
        cluster.stop(3)  # The answers must come from the directories that went back.
        assert contents(cluster) == expected
        assert int(run(cluster, "put", "kept", "newer").stdout) > expected[b"kept"][1]


@pytest.mark.parametrize(("commit", "feature"), [(PREVIOUS, "checked-reads")])
def test_a_backup_is_the_only_way_back_once_a_new_feature_is_on(release, feature, tmp_path):
    def assert_refused():
        assert cluster.stop(1) == 0
        release.start_node(cluster, 1)
        assert cluster.nodes[1].process.wait(120) == 3
        assert feature in cluster.nodes[1].log_tail.partition("not support")[2]
        cluster.kill(1)
        upgrade(cluster)

    with release.running(new_cluster(tmp_path / "cluster", nodes=1)) as cluster:
        run(cluster, "put", "before", "value")
        stop_cleanly(cluster)
        upgrade(cluster)
        eventually(lambda: "transactions users" in " ".join(run(cluster, "status").stdout.split()))
        assert_refused()
        with paxoskv.sync.connect(cluster.endpoints, timeout=30) as kv:
            kv.atomic().put("a", "1").put("b", "2").delete("before").commit()
        expected = contents(cluster)
        assert_refused()
        assert contents(cluster) == expected
        run(cluster, "backup", tmp_path / "backup")
    with release.running(new_cluster(tmp_path / "older", nodes=1)) as cluster:
        assert run_on_release(release, cluster, "restore", tmp_path / "backup").returncode == 0
        restored = contents(cluster)
    assert {key: value for key, (value, _) in restored.items()} == {b"a": b"1", b"b": b"2"}
    assert all(restored[key][1] > version for key, (_, version) in expected.items())


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("commit", [PREVIOUS])
def test_copies_of_all_stopped_nodes_are_a_way_back(release, mode, tmp_path):
    with release.running(new_cluster(tmp_path / "cluster", mode)) as cluster:
        directories = [node.data for node in cluster.config.nodes.values()]
        run(cluster, "put", "before", "value")
        expected = contents(cluster)
        stop_cleanly(cluster)
        for directory in directories:
            shutil.copytree(directory, tmp_path / directory.name)
        upgrade(cluster)
        run(cluster, "put", "after", "value")
        stop_cleanly(cluster)
        for directory in directories:
            shutil.rmtree(directory)
            (tmp_path / directory.name).rename(directory)
        with release.running(cluster):
            assert contents(cluster) == expected
            run(cluster, "put", "again", "value")
