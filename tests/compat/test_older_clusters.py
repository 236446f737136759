"""Releases before the previous one: the two ways to upgrade from them, and the errors that their programs meet."""

import json
import shlex
import subprocess
import sys

import pytest
from harness.backups import run, write_backup
from harness.manual import example
from harness.processes import running_cluster, started
from harness.waiting import eventually

import paxoskv.sync
from compat.clusters import client_process, new_cluster, wait_until_connected
from compat.release import FIFTH, FIRST, FOURTH, MODES, PREVIOUS, SECOND, SIXTH, THIRD
from compat.test_upgrade import checked_load
from paxoskv.core import features
from paxoskv.tools.local.launcher import free_ports

EXIT_S = 120
ADVICE = "upgrade all nodes to 0.6.0 first"
EACH_RELEASE = [
    (FIRST, "paxos"),
    (SECOND, "raft"),
    (THIRD, "paxos"),
    (FOURTH, "raft"),
    (FIFTH, "paxos"),
    *[(SIXTH, mode) for mode in MODES],
]
SCAN = "[list(each) for each in kv.scan()]"


def join_command(folder, endpoints, *options):
    client, peer = (f"127.0.0.1:{port}" for port in free_ports(2))
    addresses = ["--join", endpoints, "--advertise-client", client, "--advertise-peer", peer]
    return [sys.executable, "-m", "paxoskv", "serve", "--data", str(folder / "joiner"), *addresses, *options]


def wait_for_features(cluster, names):
    eventually(lambda: all({*names} <= {*each["features"]} for each in wait_until_connected(cluster)))


def evaluate(release, cluster, expression):
    """Use the release's own client."""
    with client_process(cluster, release.environment) as client:
        return client(expression)


def write_keys(release, cluster):
    writes = "kv.put('deleted', 'v'), kv.delete('deleted'), kv.put('lasting', 'v', ttl=3600), kv.put('a', '1')"
    expected = evaluate(release, cluster, f"({writes}, {SCAN})[-1]")
    assert [key for key, _, _ in expected] == ["a", "lasting"]
    return expected


def assert_keys(cluster, expected):
    with paxoskv.sync.connect(cluster.endpoints, timeout=30) as kv:
        found = [[key.decode(), value.decode(), version] for key, value, version in kv.scan()]
        assert [each for each in found if each[0] in ("a", "deleted", "lasting")] == expected
        assert 3000 < kv.ttl("lasting") <= 3601


# The two ways to upgrade.


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("commit", [SIXTH])
def test_an_old_cluster_rolls_through_the_previous_release_without_an_error(release, export_release, mode, tmp_path):
    previous = export_release(PREVIOUS)
    with release.running(new_cluster(tmp_path, mode)) as cluster:
        expected = write_keys(release, cluster)
        with checked_load(previous, cluster, tmp_path, "no-outage") as wait_for_progress:
            for start in (lambda node: previous.start_node(cluster, node), cluster.start):
                for node in cluster.config.nodes:
                    assert cluster.stop(node) == 0
                    wait_for_progress()
                    start(node)
                    cluster.wait_ready(node)
                    wait_until_connected(cluster)
                    wait_for_progress()
            wait_for_features(cluster, features.ALL)
        assert_keys(cluster, expected)


@pytest.mark.parametrize(("commit", "mode"), EACH_RELEASE)
def test_an_old_cluster_that_stops_all_nodes_is_upgraded_directly(release, mode, tmp_path):
    with release.running(new_cluster(tmp_path, mode)) as cluster:
        expected = write_keys(release, cluster)
        cluster.stop_all()
        cluster.start(1)
        cluster.start(2)
        assert_keys(cluster, expected)
        assert "checked-reads: off until all members are upgraded and up" in run(cluster, "status").stdout
        cluster.start(3)
        wait_for_features(cluster, features.ALL)
        cluster.stop(1)
        assert_keys(cluster, expected)


@pytest.mark.parametrize("commit", [THIRD])
def test_the_routing_cannot_be_set_until_the_last_upgraded_node_has_started(release, tmp_path):
    with release.running(new_cluster(tmp_path, "paxos")) as cluster:
        cluster.stop_all()
        cluster.start(1)
        cluster.start(2)
        run(cluster, "put", "key", "value", "--timeout", 60)
        assert "upgrade all nodes" in run(cluster, "member", "set-routing", "spread", code=3).stderr
        cluster.start(3)
        wait_for_features(cluster, features.ALL)
        assert (
            run(cluster, *shlex.split(example("docs/guides/tune.md", "set-routing spread"))[1:]).stdout
            == "routing: spread (was preferred)\n"
        )


@pytest.mark.parametrize("commit", [FIFTH])
def test_a_member_that_never_returns_from_the_upgrade_can_be_replaced(release, tmp_path):
    with release.running(new_cluster(tmp_path, "paxos")) as cluster:
        cluster.stop_all()
        cluster.start(1)
        cluster.start(2)
        run(cluster, "put", "key", "value", "--timeout", 60)
        with started(join_command(tmp_path, ",".join(cluster.endpoints), "--replace", "3")) as joiner:
            eventually(lambda: "replica-checksums retryable-writes" in " ".join(run(cluster, "status").stdout.split()))
            members = json.loads(run(cluster, "member", "list", "--json").stdout)["members"]
            assert [each["id"] for each in members] == [1, 2, 4]
            joiner.terminate()


# Peers that are too old.


@pytest.mark.parametrize(("commit", "mode"), EACH_RELEASE)
def test_a_node_refuses_peers_that_are_too_old_and_they_keep_their_cluster(release, commit, mode, tmp_path):
    with release.running(new_cluster(tmp_path, mode)) as cluster:
        expected = write_keys(release, cluster)
        assert cluster.stop(3) == 0
        cluster.start(3)
        cluster.wait_ready(3)
        eventually(lambda: ADVICE in cluster.nodes[3].log_path.read_text())
        if commit != FIRST:  # Its log has only its own words for the refusal.
            eventually(lambda: all(ADVICE in cluster.nodes[node].log_path.read_text() for node in (1, 2)))
        assert "corrupt" not in cluster.nodes[3].log_path.read_text()
        with (
            paxoskv.sync.connect(cluster.endpoints[2], timeout=1, discover=False) as kv,
            pytest.raises(paxoskv.Unavailable),
        ):
            kv.get("a")
        assert cluster.stop(3) == 0
        if commit != FIRST:  # It cannot open the migrated directory.
            release.start_node(cluster, 3)
            cluster.wait_ready(3)
            cluster.stop(1)
        assert evaluate(release, cluster, SCAN) == expected


@pytest.mark.parametrize(("commit", "upgraded"), [(FIRST, ()), (FIFTH, ()), (SIXTH, ()), (SIXTH, (1,))])
def test_a_node_does_not_ask_to_join_a_cluster_with_a_member_that_is_too_old(
    release, export_release, upgraded, tmp_path
):
    with release.running(new_cluster(tmp_path, "paxos")) as cluster:
        for node in upgraded:
            cluster.stop(node)
            export_release(PREVIOUS).start_node(cluster, node)
            wait_until_connected(cluster)
        serve = join_command(tmp_path, cluster.endpoints[0])
        joiner = subprocess.run(serve, capture_output=True, text=True, timeout=EXIT_S, check=False)
        assert (joiner.returncode, ADVICE in joiner.stderr) == (2, True), joiner.stderr
        assert evaluate(release, cluster, "[len(each['peers']) for each in kv.status()]") == [2, 2, 2]


# Clients and tools.


@pytest.mark.parametrize("commit", [FIRST, SECOND, THIRD, FOURTH, FIFTH])
def test_the_client_and_the_commands_refuse_a_node_that_is_too_old(release, tmp_path):
    backup = write_backup(tmp_path / "backup", [(b"restored", b"", 1, 0)])
    with release.running(new_cluster(tmp_path, "paxos", nodes=1)) as cluster:
        with pytest.raises(paxoskv.NotReached, match=r"before 0\.6\.0.*upgrade the cluster"):
            paxoskv.sync.connect(cluster.endpoints, timeout=1)
        for arguments in (("put", "key", "value"), ("restore", backup), ("backup", tmp_path / "new"), ("status",)):
            refused = run(cluster, *arguments, "--timeout", 1, code=3)
            assert "upgrade the cluster" in refused.stdout + refused.stderr
        assert evaluate(release, cluster, SCAN) == []
    assert not (tmp_path / "new").exists()


@pytest.mark.parametrize(
    ("commit", "arguments"), [(FIRST, "put key value"), (SECOND, "watch key"), (SECOND, "backup {folder}/backup")]
)
def test_a_command_that_is_too_old_is_told_to_upgrade(release, arguments, tmp_path):
    with running_cluster(tmp_path / "cluster", nodes=1) as cluster:
        words = [*arguments.format(folder=tmp_path).split(), "--endpoints", *cluster.endpoints, "--timeout", "2"]
        refused = subprocess.run(
            [sys.executable, "-m", "paxoskv", *words],
            env=release.environment,
            capture_output=True,
            text=True,
            timeout=EXIT_S,
        )
        assert (refused.returncode in (2, 3), "upgrade the client" in refused.stderr) == (True, True), refused.stderr
        assert "there are no keys" in run(cluster, "scan", code=1).output
    assert not (tmp_path / "backup").exists()
