"""Redis clients, with and without cluster support, on a sharded cluster."""

import signal
import subprocess
from pathlib import Path

import pytest
import redis
from harness.processes import running_cluster
from harness.redis_server import start_script_worker
from harness.waiting import eventually

from paxoskv.core.cluster.map import ClusterMap, Member
from paxoskv.core.slots import SLOTS
from paxoskv.frontends.redis.topology import assign_primaries

VALUES = {b"key%d" % number: b"%d" % number for number in range(100)}


@pytest.fixture(scope="module")
def sharded(shared_cluster):
    return shared_cluster("sharded")


def wait_for_primaries(port, count):
    with redis.Redis(port=port) as client:
        eventually(lambda: len(client.cluster("NODES")) == count)


@pytest.fixture
def port(sharded):
    for node in sharded.config.nodes.values():
        wait_for_primaries(node.client.port, 4)
    with redis.Redis(port=sharded.config.node(1).client.port) as client:
        client.flushdb()
    return sharded.config.node(1).client.port


@pytest.mark.parametrize("reachable", [range(1, 10), range(2, 10), [5]])
@pytest.mark.parametrize("replicas", [0, 3])
def test_every_slot_has_one_reachable_primary_that_is_a_replica_if_possible(replicas, reachable):
    cluster_map = ClusterMap.initial(map(Member, range(1, 10)), replicas)
    primaries = assign_primaries(cluster_map, reachable)
    assert primaries.keys() == set(reachable)
    covered = []
    for node, ranges in primaries.items():
        for first, last in ranges:
            covered += range(first, last + 1)
            stored_on = set(cluster_map.range_of(first).new)
            assert node in stored_on or stored_on.isdisjoint(reachable)
    assert sorted(covered) == list(range(SLOTS))


def test_a_plain_client_reaches_all_shards_through_one_node(port):
    with redis.Redis(port=port) as client:
        client.mset(VALUES)
        assert client.dbsize() == len(VALUES)
        assert sorted(client.keys()) == sorted(client.scan_iter()) == sorted(VALUES)
        for key in list(VALUES)[:12]:
            assert client.pipeline().get(key).delete(key).execute() == [VALUES[key], 1]
        client.flushdb()
        assert client.exists(*VALUES) == 0


@pytest.mark.parametrize("protocol", [2, 3])
def test_a_cluster_client_routes_to_all_nodes(port, protocol):
    with redis.RedisCluster("127.0.0.1", port, protocol=protocol) as client:
        client.mset_nonatomic(VALUES)
        assert len({client.get_node_from_key(key).name for key in VALUES}) == len(client.cluster_shards()) == 4
        assert client.mget_nonatomic(list(VALUES)) == list(VALUES.values())
        assert client.cluster_keyslot("a{b}c") == client.keyslot("b")
        assert client.cluster_info()["cluster_slots_ok"] == str(SLOTS)
        start_script_worker(client.get_node_from_key("key1").port)
        assert client.register_script("return redis.call('incr', KEYS[1])")(["key1"]) == 2
        assert client.pipeline(transaction=True).incr("key1").incr("key1").execute() == [3, 4]
        assert set(client.scan_iter()) == set(client.keys()) == VALUES.keys()
        assert client.dbsize() == len(client.keys()) == len(VALUES)
        assert sorted(client.scan_iter(target_nodes=client.RANDOM)) == sorted(VALUES)
        client.flushdb()
        assert client.dbsize() == 0


def test_redis_benchmark_runs_in_cluster_mode(port, redis_cli):
    command = [Path(redis_cli).with_name("redis-benchmark"), "-h", "127.0.0.1", "-p", str(port), "--cluster"]
    done = subprocess.run([*command, "-t", "incr", "-n", "200", "-c", "4"], capture_output=True, timeout=60, check=True)
    assert b"Cluster has 4 master nodes" in done.stdout
    with redis.Redis(port=port) as client:
        assert sum(map(int, client.mget(client.keys()))) >= 200


def test_a_dead_node_is_not_offered_as_a_primary(tmp_path):
    with running_cluster(tmp_path) as cluster:
        port = cluster.config.node(1).client.port
        wait_for_primaries(port, 3)
        cluster.signal(3, signal.SIGKILL)
        wait_for_primaries(port, 2)
        with redis.RedisCluster("127.0.0.1", port) as client:
            client.mset_nonatomic(VALUES)
            assert client.mget_nonatomic(list(VALUES)) == list(VALUES.values())
