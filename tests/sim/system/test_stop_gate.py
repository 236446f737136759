"""With --stop-when-safe, SIGTERM costs no quorum, and the wait ends when it protects nothing."""

import asyncio
import contextlib
import random
from unittest import mock

import pytest
from harness.mutants import Mutant, planted

from paxoskv.server.auth.tls import NodeTls
from paxoskv.server.lifecycle.stop_gate import QUORUM_LOSS_S, SHUTDOWN_S
from paxoskv.server.monitoring.domains import Place
from sim.system.faults import leader_of, pause, seen_by
from sim.system.scripted import run
from sim.system.test_lagging import KEYS, note_writes, shrink_queues, write
from sim.system.test_whole_hosts import three_zones

MODES = pytest.mark.parametrize("mode", ["paxos", "raft"])
LONG_S = 2 * QUORUM_LOSS_S
PROMPT_S = 2


def run_gated(script, mode="paxos", **shape):
    async def start(stage, _):
        for server in stage.cluster.servers:
            server.stops_when_safe = True
            server.start()
        await stage.until(stage.cluster.has_formed)
        await asyncio.sleep(2)
        async with stage.connect() as kv:
            await script(stage, kv)

    run(start, mode, is_formed=False, **shape)


def terminate(stage, *nodes):
    for node in nodes:
        stage.server(node).request_stop()


def serving(stage):
    """Return the nodes that run, and have not begun to shut down."""
    nodes = [server.node for server in stage.cluster.servers]
    return [number for number, node in enumerate(nodes, 1) if node and not node.driver.draining]


async def check_that_they_stay(stage, *nodes, seconds=LONG_S):
    has_left = await stage.world.wait_until(lambda: not set(nodes) <= set(serving(stage)), seconds)
    assert not has_left, "a stop cost a quorum"


async def until_stopped(stage, *nodes, within_s=PROMPT_S):
    has_stopped = await stage.world.wait_until(lambda: not set(nodes) & set(serving(stage)), within_s)
    assert has_stopped, "the wait does not end"
    await stage.until(lambda: not any(stage.server(node).is_running for node in nodes), 15)


@MODES
@pytest.mark.parametrize("node", [1, 2, 3])
def test_a_node_of_a_healthy_cluster_stops_within_two_seconds(mode, node):
    async def script(stage, kv):
        terminate(stage, node)
        await until_stopped(stage, node)
        assert "waiting to stop" not in stage.log(node)

    run_gated(script, mode)


@MODES
def test_a_node_serves_until_the_one_that_is_down_has_returned(mode):
    async def script(stage, kv):
        with stage.killed(1):
            terminate(stage, 3)
            await check_that_they_stay(stage, 3)
            async with stage.through(3) as direct:
                await direct.put("key", "value")
            assert "not safe to stop node 3: too few working copies" in stage.log(3)
            assert ("stop-waiting", 3) in [(each.kind, each.node) for each in seen_by(stage, 2).findings]
        await until_stopped(stage, 3, within_s=10)
        assert (await kv.get("key")).value == b"value"

    run_gated(script, mode)


@MODES
def test_a_node_waits_until_the_one_that_returned_has_caught_up(mode):
    async def script(stage, kv):
        await kv.put_many((key, "old") for key in KEYS)
        victim = 3 if mode == "paxos" else leader_of(stage) % 3 + 1
        other = victim % 3 + 1
        if mode == "paxos":
            shrink_queues(stage, 10)
        with stage.killed(victim):
            await asyncio.sleep(3)
            await write(stage, other, value="new" * 300)
            count_missing = note_writes(stage, victim)
            stage.limit_bandwidth(1_000_000, victim)
            terminate(stage, other)
        await stage.until(lambda: other not in serving(stage), 60)
        assert not count_missing()
        assert f"node {victim} must catch up first" in stage.log(other)

    run_gated(script, mode)


@MODES
def test_a_node_waits_while_the_other_two_do_not_reach_each_other(mode):
    async def script(stage, kv):
        with stage.cut_link(1, 3):
            await asyncio.sleep(5)
            terminate(stage, 2)
            await check_that_they_stay(stage, 2)
        await until_stopped(stage, 2, within_s=20)

    run_gated(script, mode)


def need_a_node_through_a_peer():
    async def script(stage, kv):
        with stage.killed(1, 2), stage.cut_link(4, 5):
            await asyncio.sleep(5)
            terminate(stage, 5)
            await check_that_they_stay(stage, 5)
            async with stage.through(3) as direct:
                await direct.put("key", "value")

    run_gated(script, nodes=5)


def test_a_node_waits_for_a_quorum_that_only_its_peer_has():
    need_a_node_through_a_peer()


@MODES
def test_the_two_ends_of_a_broken_link_do_not_count_on_each_other(mode):
    async def script(stage, kv):
        with stage.cut_link(1, 3):
            await asyncio.sleep(5)
            terminate(stage, 1, 3)
            await check_that_they_stay(stage, 1, 3)
            assert "this node does not reach node 1, which may be stopping too" in stage.log(3)

    run_gated(script, mode)


@contextlib.contextmanager
def expiring(stage, nodes, in_s):
    """Let these nodes report certificates that expire at this time from now."""
    end = stage.server(1).node.context.machine.wall_ms() / 1000 + in_s
    affected = [stage.server(node).node.context.tls for node in nodes]
    date = property(lambda tls: end if tls in affected else None)
    with mock.patch.multiple(NodeTls, expires_at=date, warning_at=date):
        yield


@MODES
def test_nodes_that_could_never_stand_in_for_each_other_stop_once_all_have_waited(mode):
    async def script(stage, kv):
        with expiring(stage, (1, 2, 3), in_s=-60):
            await asyncio.sleep(2)
            terminate(stage, 1, 2, 3)
            await until_stopped(stage, 1, 2, 3, within_s=SHUTDOWN_S + PROMPT_S)

    run_gated(script, mode)


def stop_together(mode="paxos", gap_s=0.0):
    async def script(stage, kv):
        terminate(stage, 3)
        await asyncio.sleep(gap_s)
        terminate(stage, 2)
        await asyncio.sleep(LONG_S)
        assert len(serving(stage)) >= 2, "a stop cost a quorum"
        [first], [second] = {2, 3} - set(serving(stage)), {2, 3} & set(serving(stage))
        await stage.start(first)
        await until_stopped(stage, second, within_s=10)

    run_gated(script, mode)


@MODES
@pytest.mark.parametrize("gap_s", [0, 0.0002, 0.3, 0.6])
def test_two_nodes_that_are_told_together_take_turns(mode, gap_s):
    stop_together(mode, gap_s)


def freeze_a_peer(mode="paxos"):
    async def script(stage, kv):
        frozen = 1 if mode == "paxos" else leader_of(stage) % 3 + 1
        with stage.paused(frozen):
            terminate(stage, frozen % 3 + 1)
            await check_that_they_stay(stage, frozen % 3 + 1)

    run_gated(script, mode)


@MODES
def test_a_node_does_not_count_on_a_peer_that_has_just_frozen(mode):
    freeze_a_peer(mode)


def lose_quorum_briefly():
    async def script(stage, kv):
        with stage.killed(1):
            terminate(stage, 3)
            await asyncio.sleep(LONG_S)
            pause(stage, 2, QUORUM_LOSS_S / 2)
            await check_that_they_stay(stage, 3)

    run_gated(script)


def test_a_short_loss_of_the_quorum_does_not_end_the_wait():
    """Meanwhile the waiting node is the only one that runs, and so all running nodes have been told to stop."""
    lose_quorum_briefly()


def test_a_pause_of_the_waiting_node_does_not_end_the_wait():
    async def script(stage, kv):
        with stage.killed(1):
            terminate(stage, 2, 3)
            await asyncio.sleep(2)
            with stage.paused(2), stage.paused(3):
                await asyncio.sleep(2 * SHUTDOWN_S)
            await check_that_they_stay(stage, 2, 3)

    run_gated(script)


def tell_all_running_nodes(mode="paxos"):
    async def script(stage, kv):
        with stage.killed(1):
            terminate(stage, 2)
            await asyncio.sleep(LONG_S)
            terminate(stage, 3)
            await check_that_they_stay(stage, 2, 3, seconds=SHUTDOWN_S - PROMPT_S)
            await until_stopped(stage, 2, 3, within_s=2 * PROMPT_S)

    run_gated(script, mode)


@MODES
def test_all_running_nodes_stop_together_90_seconds_after_the_last_was_told(mode):
    tell_all_running_nodes(mode)


def tell_one_node():
    async def script(stage, kv):
        with stage.killed(1):
            terminate(stage, 3)
            await check_that_they_stay(stage, 3, seconds=SHUTDOWN_S + LONG_S)

    run_gated(script)


def test_a_node_keeps_waiting_while_a_running_node_has_not_been_told():
    tell_one_node()


@MODES
def test_nodes_that_are_all_told_take_turns_if_each_returns_in_time(mode):
    async def script(stage, kv):
        terminate(stage, 1, 2, 3)
        waiting = {1, 2, 3}
        while waiting:
            await stage.until(lambda: len(serving(stage)) < 3, 15)
            [stopped] = waiting - set(serving(stage))
            waiting.remove(stopped)
            await check_that_they_stay(stage, *waiting, seconds=SHUTDOWN_S - 10)
            await kv.put("key", "value")
            await stage.start(stopped)

    run_gated(script, mode)


@MODES
@pytest.mark.parametrize("gap_s", [0, 5])
def test_shutting_down_the_whole_cluster_ends(mode, gap_s):
    async def script(stage, kv):
        for node in (1, 2, 3):
            terminate(stage, node)
            await asyncio.sleep(gap_s)
        await until_stopped(stage, 1, 2, 3, within_s=SHUTDOWN_S + PROMPT_S)

    run_gated(script, mode)


@MODES
def test_a_node_without_a_quorum_stops_after_ten_seconds(mode):
    async def script(stage, kv):
        with stage.killed(1, 2):
            terminate(stage, 3)
            await until_stopped(stage, 3, within_s=10 + PROMPT_S)

    run_gated(script, mode)


@pytest.mark.parametrize("nodes", [1, 2])
def test_a_node_of_a_cluster_that_can_spare_none_stops_at_once(nodes):
    async def script(stage, kv):
        terminate(stage, 1)
        await until_stopped(stage, 1, within_s=0.1)

    run_gated(script, nodes=nodes)


def restart_the_awaited_node():
    async def script(stage, kv):
        stage.server(3).drive.fill(True)
        await write(stage, 1)
        await asyncio.sleep(2)
        terminate(stage, 1)
        await check_that_they_stay(stage, 1)
        terminate(stage, 3)
        await until_stopped(stage, 3)

    run_gated(script)


def test_a_broken_node_can_restart_while_another_waits_for_it():
    restart_the_awaited_node()


def test_only_the_shards_of_a_node_hold_it_back():
    async def script(stage, kv):
        own, other = stage.server(1).node.driver.engine.required_majorities()
        with stage.killed(*other[:2]):
            await asyncio.sleep(3)
            terminate(stage, *own[:2])
            await asyncio.sleep(LONG_S)
            assert len(set(own) & set(serving(stage))) == 2

    run_gated(script, nodes=6, replicas=3)


def test_a_forced_stop_does_not_wait():
    async def script(stage, kv):
        with stage.killed(1):
            terminate(stage, 3)
            await check_that_they_stay(stage, 3)
            process = stage.server(3).process
            process.loop.call_soon(process.stop_forced.set)
            await until_stopped(stage, 3, within_s=0.1)

    run_gated(script)


@MODES
@pytest.mark.parametrize("nodes", [3, 5])
@pytest.mark.parametrize("seed", range(3))
def test_stops_in_any_order_leave_a_majority_and_all_end(mode, nodes, seed):
    """Each machine is restarted again and again, as by rollouts and drains that know nothing of each other."""
    rng, rounds = random.Random(seed), 3

    async def keep_restarting(stage, node):
        for _ in range(rounds):
            await asyncio.sleep(rng.choice([0, 0, rng.random(), 5 * rng.random()]))
            terminate(stage, node)
            await stage.until(lambda: not stage.server(node).is_running, 120)
            await asyncio.sleep(3 * rng.random())
            await stage.start(node)

    async def script(stage, kv):
        restarts = asyncio.gather(*[keep_restarting(stage, node) for node in range(1, nodes + 1)])
        count = 0
        while not restarts.done():
            assert len(serving(stage)) > nodes // 2
            count += 1
            assert (await kv.incr("count", timeout=2)).value == count
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(asyncio.shield(restarts), 0.05)
        await restarts

    run_gated(script, mode, nodes=nodes)


def stop_two_hosts(gap_s=0.0):
    """Nine nodes run on three hosts. As under `paxoskv host`, a host restarts only when all its nodes have stopped."""
    hosts = {"a": (1, 2, 3), "b": (4, 5, 6)}

    async def script(stage, _):
        def place_of(peer_address, zone):
            return Place(zone, zone)

        for server in stage.cluster.servers:
            server.stops_when_safe = True
        with mock.patch.object(Place, "of", place_of):
            async with three_zones(stage):
                for server in stage.cluster.servers:
                    server.node.context.options.stop_with_host = True
                # Each host's signals arrive in another order, so that neither is first in every shard.
                for node in (1, 6, 5, 2, 4, 3):
                    terminate(stage, node)
                    await asyncio.sleep(gap_s)
                await asyncio.sleep(LONG_S)
                stopped = tuple(sorted({*range(1, 10)} - set(serving(stage))))
                assert stopped in hosts.values(), "a stop cost a quorum, or no host can restart"
                await stage.start(*stopped)
                await until_stopped(stage, *{*range(1, 7)} - set(stopped), within_s=20)

    run(script, nodes=9, replicas=3, is_formed=False)


@pytest.mark.parametrize("gap_s", [0, 0.0002, 0.6])
def test_two_hosts_that_are_told_together_take_turns_as_wholes(gap_s):
    stop_two_hosts(gap_s)


GATE, RULE = "paxoskv.server.lifecycle.stop_gate:StopGate.", "a stop costs no quorum"
MUTANTS = {
    Mutant("tickets are ignored", RULE, GATE + "_goes_first", "peer.stop_ticket != 0", "False"): stop_together,
    Mutant(
        "no peer has to confirm", RULE, GATE + "_has_confirmed", "(peer.stop_clock or 0) >=", "2**62 >="
    ): freeze_a_peer,
    Mutant("any loss of the quorum counts", RULE, GATE + "_find_guarded_sets", "QUORUM_LOSS_S", "0.001"): (
        lose_quorum_briefly
    ),
    Mutant("only its own links make a quorum", RULE, GATE + "_find_guarded_sets", "PARTITIONED", "None"): (
        need_a_node_through_a_peer
    ),
    Mutant("a shutdown needs no wait", RULE, GATE + "_find_reason_to_stop", " + SHUTDOWN_S:", ":"): (
        tell_all_running_nodes
    ),
    Mutant("a host's nodes decide alone", RULE, GATE + "_find_companions", "own is None", "True"): (
        lambda: stop_two_hosts(0.6)
    ),
    Mutant("one told node counts as all", RULE, GATE + "_is_everyone_stopping", "all(", "any("): tell_one_node,
}


@pytest.mark.interpreted
@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
def test_a_mutant_costs_a_quorum(mutant):
    with planted(mutant), pytest.raises(AssertionError, match="cost a quorum"):
        MUTANTS[mutant]()
