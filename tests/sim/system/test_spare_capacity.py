"""The gate and the throttle harm no request while the cluster has spare capacity, and spare all work that ends work."""

import asyncio
import contextlib
import itertools
import json
from unittest import mock

import pytest

from paxoskv.core.errors import Overloaded, PaxosKVError
from paxoskv.core.gate import Gate
from paxoskv.sim.system.spikes import CAPACITY_PER_S, VALUE_BYTES, limited_capacity, offer
from sim.system.gateways import Redis, acquire, codes, http, start_gateway
from sim.system.test_overload import (
    MODES,
    VALUE,
    durations_s,
    gates,
    refusals,
    refusing,
    run,
    spike,
    unthrottled,
    writer,
)

WIDE = {"window_bytes": 1 << 20}


def summary(calls):
    """Return the number of failed calls, and the longest duration."""
    return sum([bool(call.error) for call in calls]), round(durations_s(calls)[-1], 3)


def compare(measure, mode="paxos", limits=WIDE, **options):
    """Check that the calls of `measure` fail no more often, and take little longer, than without a gate."""
    found = []

    async def script(stage, kv):
        watched = gates(stage)
        found.append((*summary(await measure(stage, kv)), sum([gate.refusals for gate in watched])))

    run(script, mode, limits, **options)
    with mock.patch.object(Gate, "_watch"):  # No lane is ever limited.
        run(script, mode, limits, **options)
    (failed, longest_s, _), (usual_failed, usual_s, _) = found
    assert failed <= usual_failed, found
    assert longest_s < 1.5 * usual_s + 0.15, found


@contextlib.asynccontextmanager
async def repeating(actions):
    """Repeat each action in a task of its own during the block."""

    async def repeat(action):
        while True:
            with contextlib.suppress(PaxosKVError):
                await action()

    tasks = [asyncio.create_task(repeat(action)) for action in actions]
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


def test_writes_that_wait_for_a_locked_key_delay_no_write_of_another_key():
    async def measure(stage, kv):
        replicas_of = stage.server(1).node.dispatcher.replicas_of
        own = next(each for n in range(99) if 1 in (each := replicas_of(b"a%d" % n)))
        lost = next(each for n in range(99) if not set(own) & set(each := replicas_of(b"z%d" % n)))
        healthy = (key for n in itertools.count() if replicas_of(key := b"a%d" % n) == own)
        hot, dead = next(healthy), next(key for n in itertools.count() if replicas_of(key := b"z%d" % n) == lost)
        async with stage.through(1) as one, stage.through(1) as other:
            with stage.paused(*lost[:2]):
                async with repeating([lambda: kv.transact(lambda tx: [tx.put(key, b"1") for key in (hot, dead)])]):
                    blocked = offer(stage.world, 50, 4, lambda: one.put(hot, b"2"))
                    fine = offer(stage.world, 5, 4, lambda: other.put(next(healthy), b"v"))
                    return (await asyncio.gather(blocked, fine))[1]

    compare(measure, nodes=6, replicas=3)


def test_transactions_that_need_a_lost_shard_delay_no_others():
    async def measure(stage, kv):
        replicas_of = stage.server(1).node.dispatcher.replicas_of
        own = next(each for n in range(99) if 1 in (each := replicas_of(b"a%d" % n)))
        lost = next(each for n in range(99) if not set(own) & set(each := replicas_of(b"z%d" % n)))
        healthy = (key for n in itertools.count() if replicas_of(key := b"a%d" % n) == own)
        dead = (key for n in itertools.count() if replicas_of(key := b"z%d" % n) == lost)

        def write(client, *keys):
            return client.transact(lambda tx: [tx.put(key, b"v") for key in keys])

        async with stage.through(1) as one, stage.through(1) as other:
            with stage.killed(*lost[:2]):
                doomed = offer(stage.world, 50, 6, lambda: write(one, next(healthy), next(dead)))
                fine = offer(stage.world, 5, 6, lambda: write(other, next(healthy), next(healthy)))
                return (await asyncio.gather(doomed, fine))[1]

    compare(measure, nodes=6, replicas=3)


def test_a_backlog_of_large_writes_that_fits_its_timeout_fails_no_small_write():
    async def measure(stage, kv):
        async with stage.through(1, timeout=30) as client:
            for node in (2, 3):
                stage.limit_bandwidth(16_000_000, node)
            async with repeating([writer(client, size=256 * 1024)] * 32):
                await asyncio.sleep(2)
                return await offer(stage.world, 3, 4, writer(client, size=8))

    compare(measure)


@MODES
@pytest.mark.parametrize("fault", ["killed", "paused"])
def test_a_failed_node_causes_no_longer_stall_than_without_a_gate(mode, fault):
    async def measure(stage, kv):
        calls = asyncio.create_task(offer(stage.world, 600, 4, writer(kv, size=8)))
        await asyncio.sleep(1)
        with getattr(stage, fault)(1):
            return await calls

    compare(measure, mode, timeout=2)


def test_one_refusal_fails_no_call_of_a_later_burst_on_an_idle_cluster():
    async def script(stage, kv):
        write = writer(kv, size=8)
        await write()
        with refusing(stage, kv._router.pick(b"k", (), False).node):
            await kv.put("k", "v")  # The next node serves it.
        failed = []
        for _ in range(10):
            await asyncio.sleep(0.5)
            results = await asyncio.gather(*[write() for _ in range(200)], return_exceptions=True)
            failed.append(sum([isinstance(each, Overloaded) for each in results]))
        assert not refusals(stage)
        assert not sum(failed), failed

    run(script, limits=WIDE)


def test_a_client_whose_calls_come_in_bursts_recovers_within_two_seconds_of_a_spike():
    async def script(stage, kv):
        async with spike(stage, kv, 1):
            pass
        failed = []
        for _ in range(8):
            results = await asyncio.gather(*[kv.put(f"k{n}", "v") for n in range(500)], return_exceptions=True)
            failed.append(sum([isinstance(each, Overloaded) for each in results]))
            await asyncio.sleep(0.5)
        assert not sum(failed[4:]), failed

    run(script)


def test_shedding_ends_after_a_spike_although_light_bursts_go_on():
    async def script(stage, kv):
        async with stage.through(1) as client:
            async with spike(stage, unthrottled(client), 1):
                pass
            refused = []
            for _ in range(12):
                before = refusals(stage)
                await asyncio.gather(*[client.put(f"k{n}", "v") for n in range(500)], return_exceptions=True)
                refused.append(refusals(stage) - before)
                await asyncio.sleep(1)
        assert not sum(refused[2:]), str(refused)

    run(script)


def test_a_spike_of_conditional_writes_with_a_ttl_is_refused_like_any_other_and_costs_no_lock():
    async def script(stage, kv):
        versions = await kv.put_many({b"key/%d" % number: b"" for number in range(1800)})
        keys = enumerate(versions)

        def write():
            number, version = next(keys)
            return kv.put(b"key/%d" % number, bytes(VALUE_BYTES), ttl=60, if_version=version)

        with limited_capacity(stage.cluster):
            await offer(stage.world, CAPACITY_PER_S / 2, 3, lambda: kv.put("other", VALUE))
            async with kv.lock("held", ttl=3):
                calls = await offer(stage.world, 3 * CAPACITY_PER_S, 6, write)
        unknown = sum([not call.error.definite for call in calls if call.error])
        assert unknown <= 0.01 * len(calls), (unknown, sum([not call.error for call in calls]))

    run(script)


def test_the_throughput_of_cheap_writes_does_not_size_the_window_of_costly_ones():
    async def script(stage, kv):
        await kv.put_many({b"key/%d" % number: b"" for number in range(1800)})
        with limited_capacity(stage.cluster):
            async with kv.lock("held", ttl=3):
                await asyncio.sleep(1)
                await offer(stage.world, 3 * CAPACITY_PER_S, 6, writer(kv))

    run(script, "raft")


def test_an_http_lock_is_renewed_during_a_spike_of_transactions():
    async def script(stage, kv):
        gateway, numbers = await start_gateway(stage), itertools.count()
        grant, statuses = await acquire(gateway, "?ttl=30"), []

        def write():
            actions = [{"op": "put", "key": f"key/{next(numbers)}", "value": VALUE}]
            return http(gateway.api_address, "POST txn", json.dumps(actions))

        with limited_capacity(stage.cluster):
            calls = asyncio.create_task(offer(stage.world, 3 * CAPACITY_PER_S, 8, write))
            await asyncio.sleep(3)
            while not calls.done():
                statuses.append((await http(gateway.api_address, "POST txn", json.dumps(grant["renew"])))[0])
                await asyncio.sleep(0.2)
        assert refusals(stage)
        assert set(statuses) == {200}, statuses

    run(script)


def test_a_greedy_connection_does_not_starve_a_quiet_one_on_the_same_gateway():
    async def script(stage, kv):
        address, numbers = (await start_gateway(stage)).redis_address, itertools.count()
        greedy, quiet, replies = await Redis.open(address, "KEY"), await Redis.open(address), []

        async def flood():
            await greedy.pipeline(*[f"SET key/{next(numbers)} {VALUE}" for _ in range(2000)])

        with limited_capacity(stage.cluster, 1000):
            async with repeating([flood]):
                await asyncio.sleep(3)
                for _ in range(20):
                    began_at = stage.now
                    replies.append((*codes([await quiet.call("SET quiet 1")]), round(stage.now - began_at, 2)))
                    await asyncio.sleep(0.1)
        assert all([code == "OK" and seconds < 1 for code, seconds in replies]), replies

    run(script)


def test_the_waiting_writes_of_a_closed_connection_do_not_start():
    async def script(stage, kv):
        with limited_capacity(stage.cluster):
            async with stage.through(1, timeout=60) as client:
                write = writer(client)
                tasks = [asyncio.create_task(write()) for _ in range(1500)]
                await stage.until(lambda: gates(stage)[0].waiting > 600, 30)
                for task in tasks:
                    task.cancel()
                await asyncio.wait(tasks)
            await asyncio.sleep(3)
            assert not gates(stage)[0].waiting

    run(script)
