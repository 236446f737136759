"""Transactions stay off while a member lacks them. An older release is a node with fewer capabilities."""

import asyncio

import pytest
from harness.mutants import Mutant, planted

from paxoskv.core import features
from paxoskv.server.membership.cluster_state import ClusterState
from sim.system.gateways import connect
from sim.system.scripted import run

pytestmark = pytest.mark.interpreted

IGNORES_CAPABILITIES = Mutant(
    "feature enabled without a peer's support",
    "feature gate",
    "paxoskv.server.peers.peers:Peers._enable_features",
    "link.capabilities for",
    "self._cluster.capabilities for",
)
IGNORES_ABSENT_MEMBER = Mutant(
    "feature enabled while a member is down",
    "feature gate",
    "paxoskv.server.peers.peers:Peers._enable_features",
    "set(self.reachable()).issuperset(self._context.cluster_map.ids)",
    "self.has_quorum()",
)


@pytest.fixture
def older(monkeypatch):
    """The ids of the nodes that start without most features, as the previous release does without a new one."""
    nodes, initialize = set(), ClusterState.__init__

    def start(state, context, *arguments):
        initialize(state, context, *arguments)
        if context.id in nodes:
            state.capabilities = (*features.BASELINE, features.OLDEST_PEER_FEATURE)

    monkeypatch.setattr(ClusterState, "__init__", start)
    return nodes


def enabled_on(stage):
    nodes = [server.node for server in stage.cluster.servers if server.node]
    return [node.context.id for node in nodes if features.TRANSACTIONS in node.cluster.features]


async def restart(stage, node):
    with stage.killed(node):
        await asyncio.sleep(0.1)
    await asyncio.sleep(2)


def upgrade_last_node(older, mode):
    """Return who has enabled transactions while node 3 is older, while it is down, and after its upgrade."""
    seen = []

    async def script(stage, kv):
        seen.append(enabled_on(stage))
        with stage.killed(3):
            await asyncio.sleep(2)
            seen.append(enabled_on(stage))
            older.clear()
        await asyncio.sleep(2)
        seen.append(enabled_on(stage))

    older.add(3)
    run(script, mode)
    return seen


@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_transactions_turn_on_only_with_the_last_upgrade(older, mode):
    assert upgrade_last_node(older, mode) == [[], [], [1, 2, 3]]


def test_exec_on_one_watched_absent_key_needs_no_transactions(older):
    async def script(stage, kv):
        redis = await connect(stage, "node")
        assert await redis.call("WATCH k", "MULTI", "SET k 1", "EXEC") == ["OK"]
        assert enabled_on(stage) == []

    older.add(3)
    run(script)


def test_a_mutant_turns_them_on_too_early(older):
    with planted(IGNORES_ABSENT_MEMBER):
        assert upgrade_last_node(older, "paxos")[1] == [1, 2]


def test_a_mutant_turns_them_on_and_locks_the_older_node_out(older):
    async def script(stage, _):
        await stage.start(1, 2, 3)
        await stage.until(lambda: enabled_on(stage) == [1, 2])

    older.add(3)
    with planted(IGNORES_CAPABILITIES):
        run(script, is_formed=False)


@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_the_first_map_of_a_cluster_that_has_grown_does_not_turn_them_on(older, mode):
    """That map has only node 1, which is upgraded first."""

    async def add_node(stage, count):
        stage.cluster.add_joiner()
        cluster = stage.cluster
        assert await stage.world.wait_until(lambda: len(cluster.map.ids) == count and not cluster.map.move, 60)

    async def script(stage, kv):
        await add_node(stage, 2)
        older.remove(1)
        await restart(stage, 1)
        await add_node(stage, 3)
        await restart(stage, 3)
        assert not enabled_on(stage)
        older.clear()
        await restart(stage, 2)
        assert enabled_on(stage) == [1, 2, 3]

    older.update((1, 2))
    run(script, mode, nodes=1)
