"""Following nodes to new addresses on real sockets. Most cases run in virtual time, in tests/sim/system."""

import os
import warnings

import pytest
from client.fake_node import FakeNode
from client.tls_node import TlsNode
from harness.processes import running_cluster
from harness.waiting import eventually

import paxoskv
import paxoskv.sync
from paxoskv.core import features
from paxoskv.core.cluster.map import ClusterMap, Member
from paxoskv.server import config
from paxoskv.tools.local import launcher


async def test_another_cluster_at_the_new_address_gets_no_request(pair):
    async with FakeNode(node=1) as foreign:
        foreign.cluster_id = "b" * 32
        for node in pair:
            node.capabilities = (features.CLUSTER_MAP,)
            node.cluster_map = ClusterMap.initial([Member(each.node, each.address) for each in pair])
        async with paxoskv.connect([node.address for node in pair], prefer=0, timeout=30) as kv:
            await kv._router._topology.fetch
            await pair[0].stop()
            pair[1].announce(
                pair[1].cluster_map.begin_move([Member(1, foreign.address), Member(2, pair[1].address)], 0)
            )
            await foreign.until(lambda: foreign.accepted)
            assert (await kv.status())[0]["cause"] == "refused"
            await kv.put("k", "v")
    assert not foreign.seen


@pytest.mark.parametrize("cluster_id", ["", None, "b" * 32], ids=["unformed", "legacy", "foreign"])
async def test_a_learned_address_gets_the_password_only_after_showing_the_cluster_id(node, cluster_id):
    async with FakeNode(node=2) as other:
        other.cluster_id, node.capabilities = cluster_id, (features.CLUSTER_MAP,)
        node.cluster_map = ClusterMap.initial([Member(1, node.address), Member(2, other.address)])
        async with paxoskv.connect(node.address, user="app", password="secret", timeout=30) as kv:
            await kv._router._topology.fetch
            await kv._router.links[1].first_attempt(30)
            assert other.accepted
            assert not other.logins_seen
            other.cluster_id = node.cluster_id
            await other.stop()
            await other.start()
            await other.until(lambda: other.logins_seen)


@pytest.mark.parametrize(("host", "cause"), [("127.0.0.1", None), ("localhost", "tls")])
async def test_the_certificate_must_name_the_new_host(steady_clock, tmp_path, host, cause):
    async with TlsNode(tmp_path) as old, TlsNode(tmp_path) as other, TlsNode(tmp_path) as new:
        other.node = 2
        for node in (old, other):
            node.capabilities = (features.CLUSTER_MAP,)
            node.cluster_map = ClusterMap.initial([Member(1, old.address), Member(2, other.address)])
        async with paxoskv.connect([old.address, other.address], tls=old.ca_file("ca"), timeout=30) as kv:
            await kv._router.wait_settled(30)
            await old.stop()
            other.announce(other.cluster_map.begin_move([Member(1, f"{host}:{new.port}"), Member(2, other.address)], 0))
            await kv.put("k", "v")
            await kv._router._topology.fetch
            status = (await kv.status())[0]
            assert (status["address"], status.get("cause")) == (f"{host}:{new.port}", cause)


def test_a_blocking_client_and_its_forked_child_follow_every_node(tmp_path):
    with running_cluster(tmp_path) as cluster, paxoskv.sync.connect(cluster.endpoints, timeout=60) as kv:
        file = tmp_path / "cluster.toml"
        for number, port in enumerate(launcher.free_ports(3), 1):
            assert kv.incr("n").value == number
            address = f"127.0.0.1:{port}"
            cluster.stop(number)
            file.write_text(file.read_text().replace(f'"{cluster.config.node(number).client}"', f'"{address}"'))
            cluster.config = config.load(file)
            cluster.start(number)
            eventually(lambda: (status := kv.status()[number - 1])["up"] and status["address"] == address)  # noqa: B023
        assert kv.incr("n").value == 4
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
            child = os.fork()
        if child == 0:
            try:
                kv.incr("n", timeout=20)
            finally:
                os._exit(0)
        os.waitpid(child, 0)
        assert kv.get("n").value == b"5"
