"""A call of `update` that keeps losing takes a hold, which changes nothing about its write."""

import asyncio

import pytest

from sim.system.scripted import run


def count_holds(stage):
    return sum(server.node.driver.transactions.counters["holds"] for server in stage.cluster.servers)


async def after_three_conflicts(kv, ttl=None, run_s=0):
    """Return the steps of an update that has just read its key for the fourth time."""
    update = kv._begin_update("k", ttl, None)
    for _ in range(3):
        await update.read()
        await kv.put("k", "rival", ttl=100)
        await asyncio.sleep(run_s)
        assert await update.write("lost") is None
    assert await update.read() == b"rival"
    return update


@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_a_held_update_keeps_or_sets_the_ttl_or_deletes(mode):
    async def script(stage, kv):
        for value, ttl, left in [(b"new", None, 100), (b"new", 7, 7), (None, None, None)]:
            entry = await (await after_three_conflicts(kv, ttl)).write(value)
            assert (entry, entry.value) == (await kv.get("k"), value)
            assert await kv.ttl("k") == pytest.approx(left, abs=1)
        assert count_holds(stage) == 3

    run(script, mode)


@pytest.mark.parametrize("value", ["stale", None])
def test_an_update_whose_hold_has_lapsed_overwrites_nothing(value):
    async def script(stage, kv):
        update = await after_three_conflicts(kv)
        await kv.put("k", "later")
        assert await update.write(value) is None
        assert (await update.read(), count_holds(stage)) == (b"later", 1)

    run(script)


def test_a_slow_function_takes_no_hold():
    async def script(stage, kv):
        await after_three_conflicts(kv, run_s=0.03)
        assert not count_holds(stage)

    run(script)


def test_callers_whose_functions_raise_do_not_wait_for_each_others_holds_to_lapse():
    async def script(stage, kv):
        refused_at = []

        def sell(stock):
            if stock == b"0":
                refused_at.append(stage.now)
                raise LookupError("sold out")
            return int(stock) - 1

        await kv.put("k", 10)
        await asyncio.gather(*[kv.update("k", sell) for _ in range(30)], return_exceptions=True)
        assert count_holds(stage) >= len(refused_at) == 20
        assert refused_at[-1] - refused_at[0] < 0.4  # A hold lapses after 50 ms.

    run(script)


def test_a_client_whose_round_trip_outlasts_a_hold_takes_none():
    async def script(stage, kv):
        for server in stage.cluster.servers:
            stage.world.network.slow[server.host.address, stage.here.address] = 0.06
        async with stage.connect() as distant:
            await asyncio.gather(*[distant.update("k", lambda count: int(count or 0) + 1) for _ in range(6)])
        assert not count_holds(stage)

    run(script)


def test_an_update_takes_no_more_holds_after_two_have_lapsed():
    async def script(stage, kv):
        update = await after_three_conflicts(kv)
        for _ in range(3):
            # The function is fast, but its write is delayed until a rival has written.
            with stage.cut_off():
                write = asyncio.ensure_future(update.write("late"))
                await stage.remote(lambda rival: rival.put("k", "rival"))
            assert await write is None
            await asyncio.sleep(0.1)
            await update.read()
        assert count_holds(stage) == 2

    run(script)
