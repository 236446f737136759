"""A released client keeps working while, and after, a released cluster is upgraded node by node."""

import contextlib
import os
import subprocess
import sys

import pytest
from gateway.test_stock_clients import running_gateway, running_nodes, start_again
from harness.backups import run
from harness.processes import running_cluster, started
from harness.waiting import eventually

import paxoskv.sync
from compat.clusters import client_process, new_cluster, wait_until_connected
from compat.release import MODES, PREVIOUS, command
from paxoskv import check
from paxoskv.core import features
from paxoskv.server.monitoring.health import check_stop
from paxoskv.server.monitoring.survey import view_of

SHARDED_SECURE = {"nodes": 4, "replicas": 3, "secure": True}


@contextlib.contextmanager
def running_load(arguments, environment):
    """Run a program that must succeed. Yield a function that waits for all its workers to progress."""

    def wait_for_progress():
        print("progress", file=load.stdin, flush=True)
        assert load.stdout.readline() == "progress\n", "a client failed; see the captured standard error"

    with started(arguments, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as load:
        wait_for_progress()
        yield wait_for_progress
        load.stdin.close()
        assert load.wait() == 0


@contextlib.contextmanager
def checked_load(release, cluster, folder, outage):
    """Like `running_load` for the released client's reads and writes, whose history must be linearizable."""
    history = folder / "history.jsonl"
    with running_load(command("record_load", history, outage, *cluster.endpoints), release.environment) as wait:
        yield wait
    with history.open("rb") as file:
        check.assert_linearizable(check.read(file), folder)


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("commit", [PREVIOUS])
def test_the_released_client_gets_the_same_results_and_status_keys(release, mode, tmp_path):
    with release.running(new_cluster(tmp_path, mode)) as cluster:
        released_keys = release.run(command("use_client", *cluster.endpoints)).split()
    with running_cluster(tmp_path / "current", mode=mode) as cluster:
        current_keys = release.run(command("use_client", *cluster.endpoints)).split()
        release.run(command("use_coordination", *cluster.endpoints))
    assert "storage.commits" in released_keys
    assert set(released_keys) - set(current_keys) == set()


def assert_expiry_works(endpoint):
    """Use the current client through one node, whichever release that runs."""
    with paxoskv.sync.connect(endpoint, timeout=30, discover=False) as kv:
        assert 3000 < kv.ttl("lasting") <= 3601
        kv.put("brief", "v", ttl=0.02)
        eventually(lambda: kv.get("brief").value is None)


def assert_large_value_arrives(writer, reader):
    value = os.urandom(1_000_000)
    with paxoskv.sync.connect(writer, timeout=30, discover=False) as kv:
        version = kv.put("large", value)
    with paxoskv.sync.connect(reader, timeout=30, discover=False) as kv:
        assert kv.get("large") == (value, version)


def assert_transactions_work(released_client, endpoints):
    """Increment two keys together with the released client, and then with the current one through each node."""
    count, other = released_client("[each.value for each in kv.atomic().incr('a').incr('b').commit()]")
    assert count == other
    for expected, endpoint in enumerate(endpoints, count + 1):
        with paxoskv.sync.connect(endpoint, timeout=30, discover=False) as kv:
            assert [each.value for each in kv.atomic().incr("a").incr("b").commit()] == [expected, expected]


@pytest.mark.parametrize(
    ("mode", "settings"), [("paxos", {}), ("raft", {}), ("paxos", SHARDED_SECURE)], ids=[*MODES, "sharded-secure"]
)
@pytest.mark.parametrize("commit", [PREVIOUS])
def test_a_rolling_upgrade_from_the_previous_release_causes_no_error(release, mode, settings, tmp_path, monkeypatch):
    def use_nodes(endpoints):
        for one, other in (endpoints[0], endpoints[-1]), (endpoints[-1], endpoints[0]):
            assert_expiry_works(one)
            assert_large_value_arrives(one, other)
        assert_transactions_work(holder, endpoints)
        with paxoskv.sync.connect(endpoints, timeout=30) as kv, pytest.raises(paxoskv.LockTimeout):
            kv.lock("held", timeout=0).acquire()

    cluster = new_cluster(tmp_path, mode, **settings)
    if settings.get("secure"):
        release.run([sys.executable, "-m", "paxoskv", "certs", "--config", str(cluster.config.path)])
        monkeypatch.setenv("PAXOSKV_TLS_CA", str(cluster.config.path.parent / "certs" / "ca.crt"))
    with release.running(cluster):
        [cluster_id] = {node["cluster_id"] for node in wait_until_connected(cluster)}
        if settings.get("secure"):
            run(cluster, "user", "add", "root", "--admin", stdin="pw")
            monkeypatch.setenv("PAXOSKV_USER", "root")
            monkeypatch.setenv("PAXOSKV_PASSWORD", "pw")
            for endpoint in cluster.endpoints:  # A released node can refuse logins until it has polled the first user.
                eventually(lambda endpoint=endpoint: accepts_login(endpoint))
        with paxoskv.sync.connect(cluster.endpoints, timeout=30) as kv:
            kv.put("lasting", "v", ttl=3600)
        with (
            checked_load(release, cluster, tmp_path, "no-outage") as wait_for_progress,
            client_process(cluster, release.environment) as holder,
        ):
            assert holder("(lock := kv.lock('held', ttl=20)).acquire()") > 0
            for node in cluster.config.nodes:
                assert cluster.stop(node) == 0
                wait_for_progress()  # While a middle node is down, quorums need both releases.
                use_nodes([str(each.client) for each in cluster.config.nodes.values() if each.id != node])
                cluster.start(node)
                cluster.wait_ready(node)
                wait_until_connected(cluster)
                wait_for_progress()
                use_nodes(cluster.endpoints)
            eventually(lambda: all({*features.ALL} <= {*each["features"]} for each in wait_until_connected(cluster)))
            wait_for_progress()
            assert holder("(lock.wait_lost(timeout=0), lock.release())") == [False, True]
        assert {node["cluster_id"] for node in wait_until_connected(cluster)} == {cluster_id}


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("commit", [PREVIOUS])
def test_a_secure_cluster_and_its_gateway_are_upgraded_under_every_kind_of_load(release, mode, tmp_path, monkeypatch):
    """With TLS and users. Both releases' clients run transactions, locks and watches, and redis-py uses the gateway."""

    def wait_for(*loads):
        for wait in (checked, released, current, *loads):
            wait()

    with running_nodes(tmp_path, monkeypatch, mode, {"secure": True}, release) as cluster:
        with (
            paxoskv.sync.connect(cluster.endpoints, timeout=30) as kv,
            checked_load(release, cluster, tmp_path, "no-outage") as checked,
            running_load(command("coordinate_load", "released", *cluster.endpoints), release.environment) as released,
            running_load(command("coordinate_load", "current", *cluster.endpoints), None) as current,
        ):
            assert {node["release"] for node in kv.status()} == {"0.6.0"}
            with (
                running_gateway(cluster, tmp_path, release) as (_, address),
                running_load(command("count_through_gateway", "app/released", address), None) as counting,
            ):
                for node in cluster.config.nodes:
                    eventually(lambda node=node: check_stop(view_of(kv.status()), [node]).safe)
                    assert cluster.stop(node) == 0
                    wait_for(counting)
                    start_again(cluster, node)
                    wait_for(counting)
                eventually(lambda: all({*features.ALL} <= {*each.get("features", ())} for each in kv.status()))
                wait_for(counting)
            with (
                running_gateway(cluster, tmp_path) as (_, address),
                running_load(command("count_through_gateway", "app/current", address), None) as counting,
            ):
                wait_for(counting)
            assert {node["release"] for node in kv.status()} == {paxoskv.__version__}
        with pytest.raises(paxoskv.AuthenticationFailed), paxoskv.sync.connect(cluster.endpoints, user="") as kv:
            kv.get("counter")


def accepts_login(endpoint):
    with (
        contextlib.suppress(paxoskv.AuthenticationFailed),
        paxoskv.sync.connect(endpoint, timeout=30, discover=False) as kv,
    ):
        return kv.status()[0]["up"]
    return False
