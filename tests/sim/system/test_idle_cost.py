"""What an idle node does for each peer does not grow with the cluster. `bench.idle` measures real processes."""

import asyncio
from collections import Counter

from paxoskv.server.membership.cluster_state import ClusterState
from paxoskv.server.peers.outgoing import Outgoing
from paxoskv.server.peers.path_mtu import _PADDING
from sim.system.scripted import run


def test_heartbeats_do_not_each_compare_the_capabilities_of_all_members(monkeypatch):
    async def script(stage, kv):
        compared = []
        monkeypatch.setattr(ClusterState, "enable_common_features", lambda cluster, _: compared.append(cluster))
        await asyncio.sleep(2)
        assert set(Counter(compared).values()) == {2}, "once a second"

    run(script)


def test_only_replicas_of_the_same_keys_send_each_other_padding_every_few_seconds(monkeypatch):
    padded, write = Counter(), Outgoing.write

    def count_padding(connection, frame):
        padded[connection] += frame is _PADDING
        write(connection, frame)

    monkeypatch.setattr(Outgoing, "write", count_padding)

    async def script(stage, kv):
        row = next(nodes for nodes in stage.cluster.map.replica_sets() if 1 in nodes)
        links = stage.server(1).node.peers.links
        await asyncio.sleep(62)
        counts = {node: padded[link._connection] for node, link in links.items()}
        assert [counts[node] >= 12 for node in row if node != 1] == [True, True]
        assert [counts[node] for node in links if node not in row] == [2, 2, 2], "at the start, and after a minute"

    run(script, nodes=6, replicas=3)
