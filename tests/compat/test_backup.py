"""Backups and restores between the current version and the releases, and the ways back in docs/guides/upgrade.md."""

import shutil
import subprocess
import sys

import pytest
from harness.backups import ROOT, USERS, read_backup, read_header, read_users, run, write_backup
from harness.processes import running_cluster
from harness.shared import delete_all_keys
from harness.waiting import eventually

import paxoskv.sync
from compat.release import FIFTH, FIRST, FOURTH, MODES, SECOND, SEVENTH, SIXTH, THIRD, unpack_data
from paxoskv.backup.file import Users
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


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("commit", [SECOND, THIRD, FOURTH, SIXTH])
def test_the_released_commands_work_with_current_nodes(release, mode, tmp_path):
    with running_cluster(tmp_path / "cluster", mode=mode) as cluster:

        def run_released(name, path):
            release.run([sys.executable, "-m", "paxoskv", name, str(path), "--endpoints", ",".join(cluster.endpoints)])

        check_round_trip(cluster, tmp_path / "backup", run_released)


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize(("commit", "upgraded"), [(SECOND, ()), (THIRD, ()), (FOURTH, ()), (FIFTH, ()), (SIXTH, (1,))])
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


@pytest.mark.parametrize("commit", [THIRD, FOURTH])
def test_a_release_ignores_the_users_of_a_file_and_its_backup_says_that_it_lacks_them(release, tmp_path):
    table = USERS.remove("shop")  # 0.2.0 cannot deny scripts.
    path = write_backup(tmp_path / "backup", [(b"key", b"", 1, 0)], users=Users.of(table))
    with release.running(new_cluster(tmp_path / "cluster", nodes=1)) as cluster:
        assert "upgrade the cluster" in run(cluster, "restore", path, "--with-users", code=2, **ROOT).stderr
        assert run_on_release(release, cluster, "restore", path).stdout == "restored 1 key\n"
        run(cluster, "user", "add", ROOT["PAXOSKV_USER"], "--admin", stdin=ROOT["PAXOSKV_PASSWORD"])
        assert "lacks the cluster's users" in run(cluster, "backup", path, code=3, **ROOT).stderr
    path = tmp_path / "backup.partial"
    assert (read_users(path).exist, list(read_backup(path)[0])) == (True, [b"key"])


@pytest.mark.parametrize("commit", [FIRST])
def test_the_first_release_can_be_backed_up_but_loads_no_backup(release, tmp_path):
    path = tmp_path / "backup"
    with release.running(new_cluster(tmp_path / "cluster", nodes=1)) as cluster:
        write_backup(path, [(b"key", b"", 1, 0)])
        assert "2b23b98, which cannot" in run(cluster, "restore", path, code=2).stderr
        assert "2b23b98" in run(cluster, "restore", "--abandon", code=2).stderr
        assert contents(cluster) == {}
        for name in ("backup", "restore"):
            assert "No such command" in run_on_release(release, cluster, name, path).stderr
        run(cluster, "put", "saved", "value")
        run(cluster, "backup", path, "--yes")
    assert list(read_backup(path)[0]) == [b"saved"]
    assert read_header(path).atomic


@pytest.mark.parametrize("commit", [SECOND])
def test_the_second_release_refuses_only_a_backup_that_is_marked_as_consistent_per_key(release, tmp_path):
    whole = write_backup(tmp_path / "whole", [(b"key", b"", 1, 0)])
    marked = write_backup(tmp_path / "marked", [(b"key", b"", 1, 0)], atomic=False)
    with release.running(new_cluster(tmp_path / "cluster", nodes=1)) as cluster:
        assert "format 2" in run_on_release(release, cluster, "restore", marked).stderr
        assert "consistent per key only" in run(cluster, "restore", marked, "--allow-non-atomic").stderr
        assert list(contents(cluster)) == [b"key"]
        delete_all_keys(cluster)
        assert run_on_release(release, cluster, "restore", whole).stdout == "restored 1 key\n"


@pytest.mark.parametrize("commit", [SECOND])
def test_the_second_release_restores_a_current_file_but_cannot_abandon(release, tmp_path):
    entries = unpack_data("paxos", "killed", tmp_path, FIRST)["entries"]
    (tmp_path / "node-2/paxoskv.journal").unlink()
    run(None, "salvage", tmp_path / "node-1", tmp_path / "node-2", "--skip-damaged", "-o", tmp_path / "backup")
    with release.running(new_cluster(tmp_path / "cluster", nodes=1)) as cluster:
        assert "upgrade one" in run(cluster, "restore", "--abandon", code=2).stderr
        assert run_on_release(release, cluster, "restore", tmp_path / "backup").returncode == 0
        assert {key.decode(): value.hex() for key, (value, _) in contents(cluster).items()} == {
            key: value for key, (value, _) in entries.items()
        }


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("commit", [SIXTH])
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


@pytest.mark.parametrize(
    ("commit", "feature"),
    [
        (SECOND, "transactions"),
        (THIRD, "take-over"),
        (FOURTH, "write-digests"),
        (FIFTH, "replica-checksums"),
        (SEVENTH, "checked-reads"),
    ],
)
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
@pytest.mark.parametrize("commit", [FIRST])
def test_copies_of_all_stopped_nodes_are_the_way_back_to_the_first_release(release, mode, tmp_path):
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
