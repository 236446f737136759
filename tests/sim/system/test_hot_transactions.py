"""`transact` on contended keys, with real nodes and clients in virtual time."""

import asyncio
import contextlib

import pytest

import paxoskv
from paxoskv.core.transaction import HOLD_MS_MAX

from .scripted import run

MODES = pytest.mark.parametrize("mode", ["paxos", "raft"])


def buy(kv, order, keys):
    """Take one item from the stock. With `order`, also write that key."""

    async def take(tx):
        tx.put("stock", str(int(await tx.get("stock")) - 1))
        if order and await tx.get(order) is None:
            tx.put(order, "1")

    return kv.transact(take, keys=["stock", order or "stock"] if keys else (), timeout=30)


@MODES
@pytest.mark.parametrize("names_keys", [True, False], ids=["keys", "no keys"])
@pytest.mark.parametrize("prefix", ["", "order/", "ticket/"], ids=["one key", "smaller key", "larger key"])
def test_a_burst_on_one_key_takes_no_longer_than_the_same_calls_in_sequence(mode, prefix, names_keys):
    async def script(stage, kv):
        await kv.put("stock", "300")
        began = stage.now
        for number in range(150):
            await buy(kv, prefix and f"{prefix}{number}", names_keys)
        sequence_s, began = stage.now - began, stage.now
        await asyncio.gather(*[buy(kv, prefix and f"{prefix}{number}", names_keys) for number in range(150, 300)])
        assert stage.now - began <= sequence_s
        assert (await kv.get("stock")).value == b"0"

    run(script, mode)


@contextlib.asynccontextmanager
async def counting(stage, key="stock"):
    """Let a client on another host add to a key 50 times per second. Yields the durations of its calls."""
    durations, stop = [], []

    async def count(kv):
        while not stop:
            began = stage.now
            await kv.incr(key)
            durations.append(stage.now - began)
            await asyncio.sleep(0.02)

    writer = asyncio.create_task(stage.remote(count))
    await stage.until(lambda: durations)
    try:
        yield durations
    finally:
        stop.append(True)
        await writer


def slow_increment(seconds, runs):
    async def add(tx):
        runs.append(value := int(await tx.get("stock")))
        await asyncio.sleep(seconds)
        tx.put("stock", str(value + 1000))

    return add


@MODES
@pytest.mark.parametrize(("round_trip_s", "function_s"), [(0.06, 0), (0.3, 0), (0, 0.08), (0, 0.4)])
def test_a_distant_or_slow_client_does_not_starve_beside_a_local_writer(mode, round_trip_s, function_s):
    async def script(stage, kv):
        for server in stage.cluster.servers:
            route = stage.here.address, server.host.address
            stage.world.network.slow[route] = stage.world.network.slow[route[::-1]] = round_trip_s / 2
        async with counting(stage) as durations:
            await kv.transact(slow_increment(function_s, []))
        assert int((await kv.get("stock")).value) == 1000 + len(durations)

    run(script, mode)


def test_a_function_that_outlasts_every_hold_raises_contended_and_delays_writes_by_one_hold():
    async def script(stage, kv):
        async with counting(stage) as durations:
            with pytest.raises(paxoskv.Contended) as caught:
                await kv.transact(slow_increment(0.7, []), timeout=2)
        assert (isinstance(caught.value, paxoskv.ConditionFailed), caught.value.retryable) == (True, True)
        assert max(durations) == pytest.approx(HOLD_MS_MAX / 1000, abs=0.03)
        assert int((await kv.get("stock")).value) == len(durations)

    run(script)


def test_a_hold_does_not_keep_its_own_lock_from_being_renewed():
    async def script(stage, kv):
        async with counting(stage), kv.lock("lock", ttl=0.4) as lock:
            with pytest.raises(paxoskv.Contended):
                await kv.transact(slow_increment(0.45, []), lock=lock, timeout=2)
            assert lock.held

    run(script)


@pytest.mark.parametrize("is_async", [True, False])
def test_keys_whose_values_exceed_one_answer_are_read_separately_and_checked(is_async):
    async def script(stage, kv):
        await asyncio.gather(kv.put("a", bytes(700_000)), kv.put("b", bytes(700_000)))
        seen = []

        def plain(tx):
            tx.put("size", str(len(tx.get("a")) + len(tx.get("b"))))

        async def read_only(tx):
            seen.append(len(await tx.get("a")) + len(await tx.get("b")))
            if len(seen) == 1:
                await kv.append("a", "!")
            return seen[-1]

        if is_async:
            assert await kv.transact(read_only, keys=["a", "b"]) == 1_400_001
        else:
            await kv.transact(plain, keys=["a", "b"])
            assert (await kv.get("size")).value == b"1400000"

    run(script)


@MODES
def test_native_and_redis_transactions_commit_in_groups(mode):
    async def script(stage, kv):
        def grouped():
            return sum([each.node.driver.transactions.counters["grouped"] for each in stage.cluster.servers])

        await stage.redis(1, "MULTI\r\nINCR a\r\nINCR b\r\nEXEC")  # This starts the worker.
        for start in (
            lambda number: kv.atomic().incr("a").incr("b").commit(),
            lambda number: stage.redis(1, f"MSET a{number} 1 b{number} 1"),
            lambda number: stage.redis(1, f"MULTI\r\nINCR a{number}\r\nINCR b{number}\r\nEXEC"),
        ):
            before = grouped()
            await asyncio.sleep(0.05)  # A transaction that has waited for the last step's locks joins no unrelated one.
            await asyncio.gather(*map(start, range(30)))
            assert grouped() > before
        assert [entry.value for entry in await kv.snapshot(["a", "b", "a7", "b29"])] == [b"31", b"31", b"2", b"2"]

    run(script, mode)


def test_a_cancelled_call_does_not_affect_the_others_of_its_group():
    async def script(stage, kv):
        calls = [asyncio.ensure_future(kv.atomic().incr("a").incr(f"b{number}").commit()) for number in range(5)]
        await asyncio.sleep(0.002)
        calls.pop(2).cancel()
        assert len({results[0].version for results in await asyncio.gather(*calls)}) == 4

    run(script)


def test_calls_that_run_out_of_time_in_a_burst_fail_definitely_and_retryably():
    async def script(stage, kv):
        await kv.put("stock", "0")
        calls = [kv.transact(slow_increment(0.05, []), timeout=1) for _ in range(100)]
        failures = [each for each in await asyncio.gather(*calls, return_exceptions=True) if each is not None]
        assert {error.retryable for error in failures} == {True}
        assert int((await kv.get("stock")).value) == 1000 * (len(calls) - len(failures))

    run(script)


def test_a_get_does_not_wait_for_a_hold():
    async def script(stage, kv):
        await kv.put("stock", "0")
        holder = asyncio.ensure_future(kv.transact(slow_increment(0.04, runs := []), keys=["stock", "absent"]))
        await stage.until(lambda: runs)
        assert ((await kv.get("stock")).value, holder.done()) == (b"0", False)
        await holder

    run(script)


def test_keys_remain_one_snapshot_after_a_stale_run_has_written_an_invalid_key():
    async def script(stage, kv):
        await kv.put_many({"a": "0", "b": "0"})
        snapshots = []

        async def function(tx):
            stale, _ = await tx.get("a"), await tx.get("b")
            snapshots.append(tx._workspace.has_read_one_state)
            if stale == b"0":
                await kv.incr("a")
                await tx.get("undeclared")
                tx.put("k" * 5000, "")

        await kv.transact(function, keys=["a", "b"])
        assert snapshots == [True, True]

    run(script)
