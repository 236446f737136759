"""Clients leave a node that keeps stalling, and return together once it is steady."""

import asyncio
import contextlib

import pytest
from harness.rules import Rules

from paxoskv.client.policy import WRITE
from paxoskv.sim.system.disk import CHANNELS
from sim.system.scripted import run

PROBATION = "client.policy.probation:Probation."
HEALTH = "client.policy.health:Health."
rules = Rules()
catches = rules.catches


@contextlib.contextmanager
def repeating(action, interval_s):
    async def repeat():
        while True:
            action()
            await asyncio.sleep(interval_s)

    task = asyncio.create_task(repeat())
    try:
        yield
    finally:
        task.cancel()


def throttling(stage, stall_s=0.05, period_s=0.1):
    return repeating(lambda: stage.server(1).process.loop.pause(stall_s), period_s)


async def write_for(stage, clients, seconds, rate=200):
    """Begin writes at a fixed rate, and return their latencies."""

    async def write(number):
        began = stage.now
        await clients[number % len(clients)].put(f"key/{number % 50}", "v")
        return stage.now - began

    calls = []
    with repeating(lambda: calls.append(asyncio.create_task(write(len(calls)))), 1 / rate):
        await asyncio.sleep(seconds)
    return await asyncio.gather(*calls)


def first_choice(kv):
    return min([node for node in (1, 2, 3) if not kv._router.link_to(node).state(False)], default=0)


def run_with_even_disks(script):
    """Without the slow disks that a seed may draw, only the script causes stalls."""

    async def prepared(stage, kv):
        for server in stage.cluster.servers:
            server.drive._latencies_s = dict.fromkeys(CHANNELS, 0.0002)
        await script(stage, kv)

    run(prepared)


@catches("probation", "no_probes", PROBATION + "observe", "self.record_stall(waited_until)", "pass", 1)
@pytest.mark.parametrize("warm_up_s", [0, 1])
def test_a_throttled_node_delays_no_call_after_its_first_stalls(warm_up_s):
    async def script(stage, kv):
        await write_for(stage, [kv], warm_up_s)
        with throttling(stage):
            await write_for(stage, [kv], 0.3)
            # The throttled node may still own a key. One write then waits for it, before node 2 takes the key.
            counters = stage.server(2).node.driver.engine.proposer.counters
            before = counters["takeovers"]
            *others, slowest = sorted(await write_for(stage, [kv], 1.5))
            assert max(others) < 0.02
            assert slowest < (0.03 if counters["takeovers"] > before else 0.02)
            assert kv._router.hedging.delays_s[WRITE] < 0.03
        await write_for(stage, [kv], 0.6)
        assert first_choice(kv) == 1

    run_with_even_disks(script)


@catches("probation", "no_doubling", PROBATION + "begin", "2 * self._period_s", "self._period_s")
def test_each_relapse_keeps_the_calls_away_for_longer():
    async def script(stage, kv):
        with throttling(stage, 0.1, 0.9):
            await write_for(stage, [kv], 3.3, rate=50)
            assert max(await write_for(stage, [kv], 2, rate=50)) < 0.02

    run_with_even_disks(script)


@catches("probation", "old_round_trip", PROBATION + "observe", "round_trips_s.append(waited", "(waited")
def test_a_client_returns_to_its_chosen_node_although_the_path_has_become_longer():
    async def script(stage, kv):
        async with stage.connect(prefer=0) as client:
            await write_for(stage, [client], 0.2)
            with stage.paused(1):
                await write_for(stage, [client], 0.1)
            assert first_choice(client) == 2
            stage.world.network.slow[stage.here.address, stage.host(1).address] = 0.016
            await write_for(stage, [client], 1.5, rate=50)
            assert first_choice(client) == 1

    run_with_even_disks(script)


@catches(
    "backoff", "outlasts_stall", "client.policy.backoff:Backoff.record_latency", "seconds < self._prompt_s or ", ""
)
def test_a_stall_of_all_nodes_causes_few_hedges_and_does_not_delay_the_next_failover():
    async def script(stage, kv):
        calls = []
        async with stage.connect(on_call=calls.append) as client:
            await write_for(stage, [client], 0.2)
            for server in stage.cluster.servers:
                server.drive.hung_until = dict.fromkeys(CHANNELS, stage.now + 0.3)
            await write_for(stage, [client], 0.35)
            assert sum([call.attempts - 1 for call in calls]) < 30  # Of 60 stalled calls, with up to two hedges each.
            with stage.paused(first_choice(client)):
                assert max(await write_for(stage, [client], 0.01)) < 0.1

    run_with_even_disks(script)


def test_transactions_leave_a_node_that_plain_writes_avoid_only_after_a_second():
    async def script(stage, kv):
        router, clock = kv._router, asyncio.get_running_loop().time
        with throttling(stage):
            await write_for(stage, [kv], 0.38)
            assert (first_choice(kv), router.pick_for_transaction(b"a", clock()).node) == (2, 1)
            await write_for(stage, [kv], 1)
            assert router.pick_for_transaction(b"a", clock()).node == 2

    run_with_even_disks(script)


@pytest.mark.parametrize(("calls", "timeout"), [(1, 5), (8, 0.2)])
def test_a_backoff_delays_neither_a_lone_call_nor_calls_with_a_short_timeout(calls, timeout):
    async def script(stage, kv):
        await write_for(stage, [kv], 0.2)
        for _ in range(3):
            kv._router.hedging.backoffs[WRITE].record_futile_hedge(0.025, 0.3, asyncio.get_running_loop().time())
        with stage.paused(1):
            began = stage.now
            await asyncio.gather(*[kv.put(f"key/{number}", "v", timeout=timeout) for number in range(calls)])
            assert stage.now - began < 0.15

    run_with_even_disks(script)


def test_the_latency_of_a_slow_node_is_learned_only_if_all_are_slow():
    async def script(stage, kv):
        router, now = kv._router, asyncio.get_running_loop().time()
        before = router.hedging.delays_s[WRITE]
        for link in router.links:
            assert router.hedging.delays_s[WRITE] == before
            link.health.mark_slow(False, now)
            router.record_latency(link, WRITE, 0.2, now)
        assert router.hedging.delays_s[WRITE] > before

    run(script)


@catches(
    "probation", "own_times", "client.policy.probation:_next_multiple", " - connection.time_ms(time) % step_ms", ""
)
def test_clients_that_left_at_different_times_share_a_successor_and_return_together():
    async def script(stage, kv):
        async with stage.connect() as second, stage.connect() as third:
            clients, choices = [kv, second, third], []
            await write_for(stage, clients, 0.2)
            with stage.cut_link(1, 2), stage.cut_link(1, 3):
                for count in (1, 2, 3):
                    await write_for(stage, clients[:count], 0.15)
                await write_for(stage, clients, 0.5)
            with repeating(lambda: choices.append({*map(first_choice, clients)}), 0.01):
                await write_for(stage, clients, 0.7)
            assert (choices[0], choices[-1]) == ({2}, {1})
            assert choices.count({1, 2}) <= 4

    run_with_even_disks(script)


@catches("forwarding", "for_good", "paxos.forward.sender:ForwardSender._has_other_writers", "return False", "pass")
def test_a_busy_key_is_no_longer_forwarded_once_its_owner_has_stopped_writing():
    async def increment(client, seconds, stage):
        end = stage.now + seconds
        while stage.now < end:
            await client.incr("hot")

    async def script(stage, kv):
        def forwards(node):
            return stage.server(node).node.driver.engine.proposer.counters["relays_sent"]

        async with stage.through(1) as first, stage.through(2) as second:
            clients = {1: first, 2: second}
            await asyncio.gather(*[increment(each, 0.1, stage) for each in clients.values()])
            node = max(clients, key=forwards)
            stage.server(node).node.driver.engine.context.round_trip_s = 0.5  # As after a partition.
            await increment(clients[node], 0.45, stage)
            before = forwards(node)
            await increment(clients[node], 0.05, stage)
            assert forwards(node) == before > 0

    run_with_even_disks(script)


@catches("own delay", "blames_the_node", HEALTH + "_judge", "speed.best_s, unread_s)", "speed.best_s)", 0.015, False)
@pytest.mark.parametrize("is_read", [False, True], ids=["put", "get"])
@pytest.mark.parametrize("wait_s", [0.015, 0.08])
def test_a_worker_that_waits_for_a_core_neither_hedges_nor_leaves_its_node(wait_s, is_read):
    async def script(stage, kv):
        calls = []
        async with stage.connect(on_call=calls.append) as worker:
            for number in range(20):
                await (worker.get("key/0") if is_read else worker.put("key/0", number))
            loop = asyncio.get_running_loop()
            for number in range(60):
                loop.call_later(0.00001, loop.pause, wait_s)  # The reply arrives while the process is not running.
                await (worker.get("key/0") if is_read else worker.put("key/0", number))
                assert not any(link.state(is_read) for link in worker._router.links), f"blamed after {number} calls"
        assert min(call.duration for call in calls[20:]) >= wait_s
        assert {call.attempts for call in calls} == {1}

    run_with_even_disks(script)


def test_a_worker_that_waits_for_a_core_still_leaves_a_node_that_is_far_slower():
    async def script(stage, kv):
        await write_for(stage, [kv], 0.3)
        loop = asyncio.get_running_loop()
        stage.world.network.slow[stage.here.address, stage.host(1).address] = 0.015
        with repeating(lambda: loop.pause(0.002), 0.003):
            for number in range(100):
                await kv.put("key/0", number)
                if first_choice(kv) != 1:
                    return
        pytest.fail("the calls stayed on the slow node")

    run_with_even_disks(script)


test_each_mutant_is_caught = rules.mutant_test()
