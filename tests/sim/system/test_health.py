"""Health reports and probes against what the cluster then does, in virtual time."""

import asyncio
import contextlib
import itertools
import random

import pytest

from paxoskv.core.errors import PaxosKVError
from paxoskv.core.slots import key_slot
from paxoskv.core.system_keys import USERS_KEY
from paxoskv.server.monitoring import probes
from paxoskv.server.monitoring.health import check_stop, judge
from paxoskv.server.monitoring.survey import ask_cluster, assess, view_of
from paxoskv.sim.system.world import new_client
from sim.system.faults import break_links, leader_of, pause, probe, seen_by
from sim.system.scripted import run

MODES = pytest.mark.parametrize("mode", ["paxos", "raft"])
DETECTION_S = 6


@MODES
def test_all_reports_agree_on_a_broken_link(mode):
    async def script(stage, kv):
        assert [seen_by(stage, node).findings for node in (1, 2, 3)] == [[], [], []]
        break_links(stage, [(1, 2)])
        await asyncio.sleep(DETECTION_S)
        statuses = await kv.status()
        for health in [assess(statuses), *[seen_by(stage, node) for node in (1, 2, 3)]]:
            assert health.tolerated_failures == 0
            assert [each.node for each in health.findings if each.kind == "link-broken"] == [1]
            assert not [each for each in health.findings if each.kind == "node-down"]
        assert [each["membership"]["tolerated_failures"] for each in statuses] == [0, 0, 0]

    run(script, mode)


@MODES
@pytest.mark.parametrize("seed", range(8))
def test_the_cluster_serves_after_every_stop_that_is_called_safe(mode, seed):
    rng, nodes = random.Random(seed), (1, 2, 3, 4, 5) if seed else (1, 2, 3)
    links = rng.sample(list(itertools.combinations(nodes, 2)), rng.randint(1, len(nodes) - 2))

    async def script(stage, kv):
        await kv.put("k", "0")
        break_links(stage, links)
        stopped = 0
        for node in [*rng.sample(nodes, len(nodes))]:
            await asyncio.sleep(DETECTION_S)
            view = view_of(await kv.status(timeout=1))
            is_safe = check_stop(view, [node]).safe
            assert is_safe or judge(view).tolerated_failures == 0
            if is_safe:
                stage.cluster.servers[node - 1].kill()
                stopped += 1
                await asyncio.sleep(DETECTION_S)
                await kv.incr("k", timeout=30)
        assert stopped == len(nodes) // 2

    run(script, mode, len(nodes))


def test_a_lost_shard_fails_the_cluster_probe_but_not_the_node_probe():
    async def script(stage, kv):
        # The shard of the system keys is the hardest one to lose.
        lost = stage.cluster.servers[0].node.context.cluster_map.range_of(key_slot(USERS_KEY)).old[:2]
        with stage.killed(*lost):
            await asyncio.sleep(DETECTION_S)
            for node in {1, 2, 3, 4, 5}.difference(lost):
                assert await probe(stage, node, probes.check_cluster) == "no quorum: 3 of 5 nodes available"
                assert await probe(stage, node, probes.check_node) is None

    run(script, nodes=5, replicas=3)


@MODES
def test_only_the_isolated_node_fails_the_node_probe(mode):
    async def script(stage, kv):
        break_links(stage, [(1, 2), (1, 3)])
        assert await probe(stage, 1, probes.check_node) is not None
        await asyncio.sleep(DETECTION_S)
        results = [await probe(stage, node, probes.check_node) for node in (1, 2, 3)]
        assert results == ["no quorum: 1 of 3 nodes available", None, None]

    run(script, mode)


def test_no_stop_is_safe_while_a_raft_follower_catches_up():
    async def script(stage, kv):
        leader = leader_of(stage)
        behind, other = {1, 2, 3} - {leader}
        drive = stage.cluster.servers[behind - 1].drive
        with stage.killed(behind):
            for number in range(20):
                await kv.put(f"k{number}", bytes(500_000))
            await asyncio.sleep(DETECTION_S)
            drive._latencies_s = dict.fromkeys(drive._latencies_s, 0.4)
        seen = set()
        while not check_stop(view_of(statuses := await kv.status(timeout=1)), [other]).safe:
            seen |= {each.kind for health in (assess(statuses), seen_by(stage, other)) for each in health.findings}
            assert not check_stop(view_of(statuses), [leader]).safe
            await asyncio.sleep(0.2)
        assert "node-lagging" in seen
        raft = statuses[leader - 1]["raft"]
        assert raft["followers"][str(behind)]["match"] == raft["commit_index"]

    run(script, "raft")


def test_a_raft_follower_that_reaches_only_its_leader_has_a_quorum():
    async def script(stage, kv):
        lonely, *others = {1, 2, 3, 4, 5} - {leader_of(stage)}
        break_links(stage, [(lonely, other) for other in others])
        await asyncio.sleep(DETECTION_S)
        assert seen_by(stage, lonely).summary == assess(await kv.status()).summary
        assert await probe(stage, lonely, probes.check_node) is None

    run(script, "raft", 5)


@MODES
def test_a_full_disk_fails_the_node_probe_unless_all_are_full(mode):
    async def script(stage, kv):
        for full, expected in [((1,), ["disk full", None, None]), ((2, 3), [None, None, None])]:
            for node in full:
                stage.cluster.servers[node - 1].drive.fill(True)
            with contextlib.suppress(PaxosKVError):
                await kv.put("k", "v")
            await asyncio.sleep(DETECTION_S)
            assert [await probe(stage, node, probes.check_node) for node in (1, 2, 3)] == expected

    run(script, mode)


def test_a_stopped_node_is_not_mistaken_for_a_broken_link():
    async def script(stage, kv):
        stage.cluster.servers[2].request_stop()
        assert await stage.world.wait_until(lambda: seen_by(stage, 1).findings, 10, poll_s=0.005)
        await asyncio.sleep(0.02)
        assert [each.kind for each in seen_by(stage, 1).findings] == ["node-down"]

    run(script)


async def ask_through(stage, node, timeout):
    """Run the commands' survey with one endpoint."""

    async def ask(addresses):
        client = new_client(addresses, timeout=timeout, discover=False)
        try:
            return await client.status()
        finally:
            await client.close()

    given, discovered = await ask_cluster(stage.cluster.servers[node - 1].client_address, ask)
    return assess(given + discovered)


@MODES
def test_one_reachable_node_is_enough_to_confirm_the_quorum(mode):
    async def script(stage, kv):
        with stage.cut_link(None, 2), stage.cut_link(None, 3):
            health = await ask_through(stage, 1, 1)
            assert (health.state, health.tolerated_failures) == ("healthy", 1)
            assert [each.kind for each in health.findings] == ["node-not-reached"] * 2
            with stage.killed(3):
                await asyncio.sleep(1)
                assert [each.problem for each in (await ask_through(stage, 1, 1)).members] == [None, None, "down"]

    run(script, mode)


def test_nodes_that_have_just_hung_are_not_vouched_for():
    async def script(stage, kv):
        pause(stage, 2, 10)
        pause(stage, 3, 10)
        assert (await ask_through(stage, 1, 1)).summary == "no quorum: 1 of 3 nodes available"

    run(script)


def test_hung_nodes_are_not_vouched_for_by_a_peer_that_notices_later():
    async def script(stage, kv):
        with stage.killed(1):  # Its liveness checks then run out of phase with those of node 2.
            await asyncio.sleep(0.1)
        await asyncio.sleep(3)
        for node in (3, 4, 5):
            pause(stage, node, 10)
        with stage.cut_link(None, 2):
            assert (await ask_through(stage, 1, 1)).summary == "no quorum: 2 of 5 nodes available"

    run(script, nodes=5)


def test_a_raft_follower_that_reaches_only_its_leader_confirms_the_quorum():
    async def script(stage, kv):
        lonely, *others = {1, 2, 3, 4, 5} - {leader_of(stage)}
        break_links(stage, [(lonely, other) for other in others])
        await asyncio.sleep(DETECTION_S)
        with contextlib.ExitStack() as cuts:
            for node in (leader_of(stage), *others):
                cuts.enter_context(stage.cut_link(None, node))
            assert (await ask_through(stage, lonely, 1)).quorum

    run(script, "raft", 5)
