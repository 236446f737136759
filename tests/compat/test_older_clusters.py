"""The two ways to upgrade from before the previous release, and the refusal of a rolling upgrade that skips it."""

import json
import socket
import subprocess
import sys

import pytest
from harness.backups import run
from harness.processes import started
from harness.waiting import eventually

import paxoskv.sync
from compat.clusters import new_cluster, wait_until_connected
from compat.release import FIFTH, FIRST, FOURTH, MODES, SECOND, SIXTH, THIRD
from compat.test_upgrade import checked_load
from paxoskv.core import features
from paxoskv.tools.local.launcher import free_ports

EXIT_S = 120
ADVICE = "upgrade all nodes to 0.5.0 first"


def files_of(cluster, node):
    return {path.name: path.read_bytes() for path in cluster.config.node(node).data.iterdir()}


def join_command(folder, endpoints, *options):
    client, peer = (f"127.0.0.1:{port}" for port in free_ports(2))
    addresses = ["--join", endpoints, "--advertise-client", client, "--advertise-peer", peer]
    return [sys.executable, "-m", "paxoskv", "serve", "--data", str(folder / "joiner"), *addresses, *options]


def wait_for_features(cluster, names):
    eventually(lambda: all({*names} <= {*each["features"]} for each in wait_until_connected(cluster)))


def write_keys(cluster):
    with paxoskv.sync.connect(cluster.endpoints, timeout=30) as kv:
        kv.put("deleted", "v")
        kv.delete("deleted")
        kv.put("lasting", "v", ttl=3600)
        kv.atomic().put("a", "1").put("b", "2").commit()
        return list(kv.scan())


def assert_keys(cluster, expected):
    with paxoskv.sync.connect(cluster.endpoints, timeout=30) as kv:
        assert [each for each in kv.scan() if each.key in (b"a", b"b", b"deleted", b"lasting")] == expected
        assert 3000 < kv.ttl("lasting") <= 3601


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("commit", [THIRD])
def test_an_old_cluster_rolls_through_the_previous_release_without_an_error(release, export_release, mode, tmp_path):
    previous = export_release(SIXTH)
    with release.running(new_cluster(tmp_path, mode)) as cluster:
        expected = write_keys(cluster)
        with checked_load(release, cluster, tmp_path, "no-outage") as wait_for_progress:
            for start in (lambda node: previous.start_node(cluster, node), cluster.start):
                for node in cluster.config.nodes:
                    assert cluster.stop(node) == 0
                    wait_for_progress()
                    start(node)
                    cluster.wait_ready(node)
                    wait_until_connected(cluster)
                    wait_for_progress()
                newer = {features.SCRIPT_RIGHTS, features.CHECKED_READS, features.RECORD_REPAIR}
                wait_for_features(cluster, {*features.ALL} - newer)
            wait_for_features(cluster, features.ALL)  # Release 0.5.0 enables the first only at its first use.
        assert_keys(cluster, expected)


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("commit", [THIRD])
def test_an_old_cluster_that_stops_all_nodes_is_upgraded_directly(release, mode, tmp_path):
    with release.running(new_cluster(tmp_path, mode)) as cluster:
        expected = write_keys(cluster)
        cluster.stop_all()
        cluster.start(1)
        cluster.start(2)
        assert_keys(cluster, expected)
        assert "take-over: off until all members are upgraded and up" in run(cluster, "status").stdout
        cluster.start(3)
        wait_for_features(cluster, features.ALL)
        cluster.stop(1)
        assert_keys(cluster, expected)


@pytest.mark.parametrize(
    ("commit", "mode", "is_secure"),
    [
        (FIRST, "paxos", False),
        (SECOND, "raft", False),
        (THIRD, "paxos", True),
        (FOURTH, "paxos", False),
        (FIFTH, "raft", False),
    ],
)
def test_a_node_beside_peers_that_are_too_old_exits_and_changes_nothing(
    release, mode, is_secure, tmp_path, monkeypatch
):
    cluster = new_cluster(tmp_path, mode, secure=is_secure)
    if is_secure:
        run(None, "certs", "--config", cluster.config.path)
        monkeypatch.setenv("PAXOSKV_TLS_CA", str(cluster.config.path.parent / "certs" / "ca.crt"))
    with (
        release.running(cluster),
        checked_load(release, cluster, tmp_path, "no-outage" if is_secure else "outage") as wait,
    ):
        assert cluster.stop(3) == 0
        before = files_of(cluster, 3)
        assert cluster.start(3).wait(EXIT_S) == 3
        assert ADVICE in cluster.nodes[3].log_tail
        assert files_of(cluster, 3) == before
        wait()
        release.start_node(cluster, 3)
        cluster.wait_ready(3)
        wait_until_connected(cluster)
        wait()


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("commit", [THIRD, FIFTH])
def test_old_nodes_that_start_later_are_refused_and_keep_their_cluster(release, mode, tmp_path):
    with release.running(new_cluster(tmp_path, mode)) as cluster:
        expected = write_keys(cluster)
        cluster.stop_all()
        cluster.start(3)
        cluster.wait_ready(3)
        release.start_node(cluster, 1)
        release.start_node(cluster, 2)
        eventually(lambda: all(ADVICE in cluster.nodes[node].log_path.read_text() for node in (1, 2, 3)))
        assert "corrupt" not in cluster.nodes[3].log_path.read_text()
        assert_keys(cluster, expected)
        assert cluster.stop(3) == 0
        release.start_node(cluster, 3)
        wait_until_connected(cluster)
        cluster.stop(1)
        assert_keys(cluster, expected)


@pytest.mark.parametrize("commit", [FIRST])
def test_a_node_that_cannot_listen_for_its_peers_does_not_migrate_its_directory(release, tmp_path):
    with release.running(new_cluster(tmp_path, "paxos")) as cluster:
        cluster.stop(3)
        before = files_of(cluster, 3)
        with socket.create_server(tuple(cluster.config.node(3).peer)):
            assert cluster.start(3).wait(EXIT_S) == 2
        assert cluster.start(3).wait(EXIT_S) == 3
        assert files_of(cluster, 3) | {"lock": b""} == before | {"lock": b""}


@pytest.mark.parametrize(("commit", "upgraded"), [(FIRST, ()), (FIFTH, ()), (FIFTH, (1,))])
def test_a_node_does_not_ask_to_join_a_cluster_with_a_member_that_is_too_old(
    release, export_release, upgraded, tmp_path
):
    with release.running(new_cluster(tmp_path, "paxos")) as cluster:
        for node in upgraded:
            cluster.stop(node)
            export_release(SIXTH).start_node(cluster, node)
            wait_until_connected(cluster)
        serve = join_command(tmp_path, cluster.endpoints[0])
        joiner = subprocess.run(serve, capture_output=True, text=True, timeout=EXIT_S, check=False)
        assert (joiner.returncode, ADVICE in joiner.stderr) == (2, True), joiner.stderr
        assert all(len(each["peers"]) == 2 for each in wait_until_connected(cluster))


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
