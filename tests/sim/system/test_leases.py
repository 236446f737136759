"""Leases and `delete_prefix` through outages, competing writers and cancellation, in virtual time."""

import asyncio
import contextlib
import itertools
import math
import re
from pathlib import Path
from types import SimpleNamespace

import pytest

import paxoskv
from paxoskv.client.leases.store import CALLS_PER_SHARD_MAX
from paxoskv.client.nodes.connection import features
from sim.system.scripted import run

TTL = 3
both_modes = pytest.mark.parametrize("mode", ["paxos", "raft"])
with_and_without_resends = pytest.mark.parametrize("retry_writes", [True, False])


def is_idle(kv):
    return not (kv._background._tasks or kv._background._cleanups)


async def causes(lease):
    return [(loss.key, loss.cause) async for loss in losses(lease)]


async def losses(lease):
    while loss := await lease.wait_lost(0):
        yield loss


@both_modes
def test_keys_are_renewed_as_given_and_deleted_on_exit(mode):
    async def script(stage, kv):
        async with kv.lease(TTL) as lease:
            version = await lease.put("a", b"\0 raw")
            await lease.put("b", "")
            await lease.put("c", "1")
            assert await kv.get("a") == (b"\0 raw", version)
            assert (await lease.delete("c"), await lease.delete("c")) == (True, False)
            assert await lease.wait_lost(3 * TTL) is None
            assert [(key, value) async for key, value, _ in kv.scan()] == [(b"a", b"\0 raw"), (b"b", b"")]
            assert 0 < await kv.ttl("a") <= TTL
            assert (lease.holds("a"), lease.holds("c"), lease.lost) == (True, False, {})
        assert [found async for found in kv.scan()] == []
        assert (lease.holds("a"), await lease.wait_lost(), await lease.close()) == (False, None, True)
        with pytest.raises(paxoskv.BadRequest, match="closed"):
            await lease.put("a", "1")
        await asyncio.sleep(0.01)
        assert is_idle(kv)

    run(script, mode)


@both_modes
@with_and_without_resends
@pytest.mark.parametrize("nodes", [(2, 3), (1, 2, 3)])
def test_a_key_is_written_again_after_an_outage_unless_another_writer_has_it(mode, retry_writes, nodes):
    async def script(stage, kv):
        async with kv.lease(TTL) as lease:
            await lease.put("kept", "mine")
            await lease.put("taken", "mine")
            with stage.cut_off():
                with stage.killed(*nodes):
                    await asyncio.sleep(15)
                    assert sorted(await causes(lease)) == [(b"kept", "outage"), (b"taken", "outage")]
                    assert not lease.holds("kept")
                await asyncio.sleep(3)
                await stage.remote(lambda other: other.put("taken", "theirs"))
            await asyncio.sleep(3 * TTL)
            assert (lease.holds("kept"), await stage.read("kept")) == (True, b"mine")
            assert lease.lost == {b"taken": paxoskv.LeaseLoss(b"taken", "overwritten")}
        assert (await stage.read("kept"), await stage.read("taken")) == (None, b"theirs")

    run(script, mode, retry_writes=retry_writes)


@pytest.mark.parametrize(
    ("act", "cause", "left"),
    [
        (lambda kv: kv.put("k", "theirs"), "overwritten", b"theirs"),
        (lambda kv: kv.put("k", "mine"), "overwritten", b"mine"),
        (lambda kv: kv.put("k", "theirs", ttl=TTL), "overwritten", None),
        (lambda kv: kv.delete("k"), "deleted", None),
    ],
    ids=["other bytes", "same bytes", "absent later", "deleted"],
)
def test_another_writer_wins_until_the_next_put(act, cause, left):
    async def script(stage, kv):
        async with kv.lease(TTL) as lease:
            await lease.put("k", "mine")
            await act(kv)
            loss = await lease.wait_lost(TTL / 2)
            assert (loss.key, loss.cause, loss.is_final) == (b"k", cause, True)
            assert await lease.wait_lost(2 * TTL) is None
            assert ((await kv.get("k")).value, lease.lost) == (left, {b"k": loss})
            await lease.put("k", "again")
            await asyncio.sleep(2 * TTL)
            assert ((await kv.get("k")).value, lease.lost) == (b"again", {})
            await act(kv)
            before = await kv.get("k")
        assert await kv.get("k") == before

    run(script)


def test_a_writer_that_comes_between_the_expiry_and_the_new_write_wins():
    async def script(stage, kv):
        async def put_after_another_writer(*arguments, **options):
            await stage.remote(lambda other: other.put("k", "theirs"))
            return await put(*arguments, **options)

        async with kv.lease(TTL) as lease:
            await lease.put("k", "mine")
            put, kv.put = kv.put, put_after_another_writer
            asyncio.get_running_loop().pause(2 * TTL)
            assert [(await lease.wait_lost()).cause for _ in range(2)] == ["outage", "overwritten"]
        assert await stage.read("k") == b"theirs"

    run(script)


@pytest.mark.parametrize("fault", ["pause", "clock jump"])
def test_a_key_that_expires_unnoticed_is_not_taken_for_deleted(fault):
    async def script(stage, kv):
        async with kv.lease(TTL) as lease:
            await lease.put("k", "mine")
            if fault == "pause":
                asyncio.get_running_loop().pause(2 * TTL)
                await asyncio.sleep(0.01)
                assert not lease.holds("k")
            else:
                stage.cluster.servers[0].host.wall_error_s += 3600
            assert (await lease.wait_lost(2 * TTL)).cause == "outage"
            await asyncio.sleep(TTL)
            assert (lease.holds("k"), await stage.read("k")) == (True, b"mine")

    run(script, nodes=1)


@with_and_without_resends
@pytest.mark.parametrize("exits_first", [True, False], ids=["exit", "renewal"])
@pytest.mark.parametrize("requests", [True, False], ids=["requests lost", "replies lost"])
def test_a_cut_off_process_leaves_its_successor_the_same_key_and_value(retry_writes, exits_first, requests):
    async def script(stage, kv):
        async def successor(other):
            async with other.lease(TTL) as lease:
                await lease.put("k", "address")
                return await lease.wait_lost(5 * TTL), (await other.get("k")).value

        old = kv.lease(TTL)
        await old.put("k", "address")
        with stage.cut_off(requests):
            await asyncio.sleep(TTL * 0.7)
            new = asyncio.create_task(stage.remote(successor))
            await asyncio.sleep(0.3)
        if not exits_first:
            await asyncio.sleep(3 * TTL)
            assert old.lost[b"k"].cause == "overwritten"
        await old.close()
        assert await new == (None, b"address")

    run(script, retry_writes=retry_writes)


@with_and_without_resends
def test_a_renewal_whose_reply_is_lost_does_not_lose_the_key(retry_writes):
    async def script(stage, kv):
        async with kv.lease(TTL) as lease:
            await lease.put("k", "mine")
            with stage.cut_off(requests=False):
                await asyncio.sleep(TTL * 0.6)
                for end in list(stage.world.network.connections):
                    end.cut()
            await asyncio.sleep(2 * TTL)
            assert (lease.holds("k"), await stage.read("k")) == (True, b"mine")
            # Only a resend can tell the lease that the new version is its own.
            assert await causes(lease) == ([] if retry_writes else [(b"k", "outage")])

    run(script, retry_writes=retry_writes)


def test_concurrent_calls_on_one_key_take_effect_in_order():
    async def script(stage, kv):
        async with kv.lease(TTL) as lease:
            calls = [lease.put("k", "1"), lease.put("k", "2"), lease.delete("k"), lease.put("k", "3")]
            first, second, deleted, third = await asyncio.gather(*calls)
            assert (first < second < third, deleted) == (True, True)
            await asyncio.gather(lease.put("gone", "1"), lease.delete("gone"))
            await asyncio.sleep(2 * TTL)
            assert [(key, value) async for key, value, _ in kv.scan()] == [(b"k", b"3")]
            assert (lease.holds("k"), lease.holds("gone"), lease.lost) == (True, False, {})

    run(script)


def test_a_failed_put_adds_no_key_and_an_unlimited_one_outlasts_an_outage():
    async def script(stage, kv):
        async with kv.lease(TTL) as lease:
            await lease.put("kept", "1")
            with pytest.raises(paxoskv.OutOfLimits):
                await lease.put("kept", bytes(2 << 20))
            with stage.killed(1, 2, 3):
                await asyncio.sleep(0.1)
                with pytest.raises(paxoskv.NotReached):
                    await lease.put("failed", "1", timeout=1)
                patient = asyncio.create_task(lease.put("patient", "1", timeout=math.inf))
                await asyncio.sleep(40)
            await patient
            await asyncio.sleep(2 * TTL)
            assert [(key, value) async for key, value, _ in kv.scan()] == [(b"kept", b"1"), (b"patient", b"1")]

    run(script)


@both_modes
@pytest.mark.parametrize("updates", [1, 12])
def test_updates_that_time_out_do_not_lose_the_key(mode, updates):
    async def script(stage, kv):
        lease = kv.lease(60)
        await lease.put("k", "old")
        with stage.cut_off(requests=False):
            for number in range(updates):
                with pytest.raises(paxoskv.Unavailable if number else paxoskv.OutcomeUnknown):
                    await lease.put("k", str(number), timeout=0.5)
        assert await lease.wait_lost(25) is None
        assert (lease.holds("k"), await stage.read("k")) == (True, b"0")
        assert (await lease.close(), await stage.read("k")) == (True, None)

    run(script, mode)


@contextlib.contextmanager
def replies_cut_at_the_next_put(stage, kv):
    with contextlib.ExitStack() as faults:

        def cut_and_put(*arguments, **options):
            del kv.put
            faults.enter_context(stage.cut_off(requests=False))
            return kv.put(*arguments, **options)

        kv.put = cut_and_put
        yield


@with_and_without_resends
@pytest.mark.parametrize("failure", ["first put", "takeover", "update and delete"])
def test_close_says_whether_a_failed_call_has_left_a_key(retry_writes, failure):
    async def script(stage, kv):
        lease = kv.lease(60)
        if failure != "first put":
            await (kv if failure == "takeover" else lease).put("k", "old")
        with replies_cut_at_the_next_put(stage, kv):
            with pytest.raises(paxoskv.OutcomeUnknown):
                await lease.put("k", "new")
            await asyncio.sleep(1)
        with contextlib.suppress(paxoskv.OutcomeUnknown):
            await lease.delete("k")
        await asyncio.sleep(1)
        assert (await lease.close(), await stage.read("k")) == ((True, None) if retry_writes else (False, b"new"))

    run(script, retry_writes=retry_writes)


def test_close_does_not_rule_out_a_write_that_a_paused_node_still_holds():
    async def script(stage, kv):
        def pause_and_put(*arguments, **options):
            del kv.put
            stage.cluster.servers[0].process.loop.pause(8)
            return kv.put(*arguments, **options)

        lease, kv.put = kv.lease(30), pause_and_put
        await lease.put("k", "v", timeout=7)
        assert (await lease.close(), await kv.get("k")) == (False, (None, 0))

    run(script, retry_writes=False, prefer=0)


def test_a_renewal_leaves_a_paused_node_that_takes_no_operation_ids():
    async def script(stage, kv):
        async with kv.lease(TTL) as lease:
            await lease.put("k", "mine")
            await asyncio.sleep(TTL / 3 - 0.01)
            stage.cluster.servers[0].process.loop.pause(3 * TTL)
            assert await lease.wait_lost(2 * TTL) is None

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            "paxoskv.client.nodes.connection.features", SimpleNamespace(**vars(features) | {"RETRYABLE_WRITES": ""})
        )
        run(script, prefer=0)


def test_the_announce_example_yields_to_a_newer_instance_and_returns_after_it():
    guide, example = (Path(__file__).parents[3] / "docs/guides/coordinate.md").read_text(), {}
    exec(next(each for each in re.findall(r"```python\n(.*?)```", guide, re.DOTALL) if "def announce" in each), example)

    async def script(stage, kv):
        old = asyncio.create_task(example["announce"](kv, "web", "old", TTL))
        for _ in range(2):
            await asyncio.sleep(TTL)
            assert await stage.read("services/web") == b"old"
            new = asyncio.create_task(example["announce"](kv, "web", "new", TTL))
            for _ in range(3 * TTL):
                await asyncio.sleep(1)
                assert await stage.read("services/web") == b"new"
            new.cancel()
        old.cancel()
        await asyncio.wait([old, new])

    run(script)


@pytest.mark.parametrize("node", [0, 1, 2])
def test_a_put_that_is_stuck_at_a_paused_node_does_not_hold_up_the_renewals(node):
    async def script(stage, kv):
        async with kv.lease(TTL) as lease:
            await lease.put("k", "old")
            await asyncio.sleep(0.9)
            stage.cluster.servers[node].process.loop.pause(20)
            await asyncio.gather(lease.put("k", "new", timeout=0.5), return_exceptions=True)
            assert await lease.wait_lost(10) is None

    run(script, retry_writes=False)


def test_an_exit_during_an_outage_is_bounded_and_the_client_finishes_it():
    async def script(stage, kv):
        lease = kv.lease(60)
        await lease.put("k", "mine")
        with stage.killed(2, 3):
            async with asyncio.timeout(5.1):
                assert not await lease.close()
        await asyncio.sleep(10)
        assert (await stage.read("k"), is_idle(kv)) == (None, True)

    run(script)


def test_closing_the_client_ends_an_exit_that_is_stuck():
    async def script(stage, kv):
        lease = kv.lease(60)
        await lease.put("k", "mine")
        with stage.cut_off():
            closing = asyncio.create_task(lease.close())
            await asyncio.sleep(0.1)
            async with asyncio.timeout(1):
                await kv.close()
                assert not await closing
            await asyncio.sleep(0.01)
            assert lease._set.tasks() == []

    run(script)


def test_closing_the_client_leaves_the_keys_for_their_ttl():
    async def script(stage, kv):
        async with stage.connect() as own:
            lease = own.lease(TTL)
            await lease.put("k", "mine")
            waiter = asyncio.create_task(lease.wait_lost())
            await asyncio.sleep(0.1)
            async with asyncio.timeout(0.1):
                await own.close()
        with pytest.raises(paxoskv.ClientClosed):
            await waiter
        assert isinstance(lease.lost[b"k"].error, paxoskv.ClientClosed)
        assert (await lease.close(), (await kv.get("k")).value, is_idle(own)) == (False, b"mine", True)
        await asyncio.sleep(TTL)
        assert (await kv.get("k")).value is None

    run(script)


def test_a_shard_without_a_quorum_holds_up_no_other_key():
    async def script(stage, kv):
        keys = [b"%d" % number for number in range(3 * CALLS_PER_SHARD_MAX)]
        async with kv.lease(TTL) as lease:
            await asyncio.gather(*[lease.put(key, "v") for key in keys])
            replicas = kv._router.replicas
            down = {key for key in keys if replicas(key).new == (2,)}
            assert CALLS_PER_SHARD_MAX < len(down) < len(keys)
            with stage.killed(2):
                await asyncio.sleep(2 * TTL)
                assert set(lease.lost) == {key for key, _ in await causes(lease)} == down
            await asyncio.sleep(2 * TTL)
            assert lease.lost == {}
        assert [found async for found in kv.scan()] == []

    run(script, nodes=2, replicas=1)


async def cancel_after(steps, call):
    """Cancel the call after this many iterations of the loop. Returns whether it was still running."""
    task = asyncio.create_task(call)
    for _ in range(steps):
        await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait([task])
    if not task.cancelled():
        task.result()
    return task.cancelled()


async def put_new(kv, lease, steps):
    was_cancelled = await cancel_after(steps, lease.put("k", "new"))
    return was_cancelled, [None] if was_cancelled else [b"new"]


async def take_over(kv, lease, steps):
    await kv.put("k", "theirs")
    was_cancelled = await cancel_after(steps, lease.put("k", "new"))
    return was_cancelled, [None, b"theirs"] if was_cancelled else [b"new"]


async def take_back(kv, lease, steps):
    await lease.put("k", "old")
    await kv.delete("k")
    await lease.wait_lost()
    was_cancelled, allowed = await put_new(kv, lease, steps)
    await asyncio.sleep(0.05)
    assert [loss.cause for loss in lease.lost.values()] == ["deleted"] * was_cancelled
    return was_cancelled, allowed


async def replace_value(kv, lease, steps):
    await lease.put("k", "old")
    return await cancel_after(steps, lease.put("k", "new")), [b"old", b"new"]


async def delete(kv, lease, steps):
    await lease.put("k", "old")
    return await cancel_after(steps, lease.delete("k")), [None] if steps else [b"old"]


async def close(kv, lease, steps):
    await lease.put("k", "old")
    return await cancel_after(steps, lease.close()), [None] if steps else [b"old"]


async def wait_lost(kv, lease, steps):
    await lease.put("k", "old")
    return await cancel_after(steps, lease.wait_lost(0.001)), [b"old"]


async def whole_block(kv, lease, steps):
    async def block():
        async with lease:
            await asyncio.gather(lease.put("k", "1"), lease.put("k", "2"))

    return await cancel_after(steps, block()), [None]


@pytest.mark.parametrize("case", [put_new, take_over, take_back, replace_value, delete, close, wait_lost, whole_block])
def test_a_call_may_be_cancelled_at_every_await(case):
    async def script(stage, kv):
        asyncio.get_running_loop()._batch_s = 0.0004  # A round trip then takes a few iterations, not hundreds.
        for steps in itertools.count():
            lease = kv.lease(60)
            was_cancelled, allowed = await case(kv, lease, steps)
            await asyncio.sleep(0.05)
            value = (await kv.get("k")).value
            assert value in allowed, steps
            assert lease.holds("k") == (value not in (None, b"theirs")), steps
            assert await lease.close()
            assert await kv.delete("k") == (value == b"theirs"), steps
            assert is_idle(kv), steps
            if not was_cancelled:
                break
        assert steps > 2

    run(script, nodes=1)


def test_a_put_sends_no_write_once_it_is_cancelled():
    async def script(stage, kv):
        def cancel_on_reply(call):
            async def wrapper(*arguments, **options):
                try:
                    return await call(*arguments, **options)
                finally:
                    putting.cancel()

            return wrapper

        async with kv.lease(TTL) as lease:
            await lease.put("kept", "mine")
            await kv.put_many({"kept": "theirs", "new": "theirs"})
            kv.get, kv.put = cancel_on_reply(kv.get), cancel_on_reply(kv.put)
            for key in ("kept", "new"):
                await asyncio.wait([putting := asyncio.create_task(lease.put(key, "mine"))])
                await asyncio.sleep(0.1)
                assert (putting.cancelled(), await stage.read(key)) == (True, b"theirs")

    run(script)


def test_cancelling_the_tasks_of_a_lease_is_reported_and_a_put_starts_them_again():
    async def script(stage, kv):
        lease = kv.lease(TTL)
        await lease.put("k", "mine")
        for task in [*kv._background._tasks, *lease._set.tasks()]:
            task.cancel()
        loss = await lease.wait_lost(TTL)
        assert (loss, lease.lost) == (paxoskv.LeaseLoss(b"k", "stopped"), {b"k": loss})
        await lease.put("k", "again")
        assert (await lease.wait_lost(2 * TTL), await stage.read("k")) == (None, b"again")
        waiter = asyncio.create_task(lease.wait_lost(TTL))
        await asyncio.sleep(0.1)
        await kv.close()
        with pytest.raises(paxoskv.ClientClosed):
            await waiter

    run(script)


def test_a_cancelled_exit_deletes_the_keys_although_the_client_closes_at_once():
    async def script(stage, kv):
        async with stage.connect() as own:
            lease = own.lease(60)
            await lease.put("k", "mine")
            assert await cancel_after(1, lease.close())
        assert (await kv.get("k")).value is None

    run(script)


def test_a_shutdown_that_cancels_all_tasks_of_the_lease_still_deletes_its_keys():
    async def script(stage, kv):
        async with kv.lease(60) as lease:
            await lease.put("k", "mine")
            for task in [*kv._background._tasks, *lease._set.tasks()]:
                task.cancel()
        assert (await kv.get("k")).value is None

    run(script)


def test_delete_prefix_reports_its_count_when_a_shard_fails():
    async def script(stage, kv):
        await kv.put_many({b"p/%04d" % number: b"v" for number in range(1500)})
        deleting = asyncio.create_task(kv.delete_prefix("p/", timeout=1))
        while (await kv.get("p/0100")).value:
            pass
        with stage.killed(2):
            with pytest.raises(paxoskv.PartlyDeleted, match="stopped after deleting") as caught:
                await deleting
            with pytest.raises(paxoskv.Unavailable):
                await kv.delete_prefix("p/", timeout=1)
        await asyncio.sleep(3)
        assert isinstance(caught.value.__cause__, paxoskv.PaxosKVError)
        left = len([found async for found in kv.scan()])
        assert 0 < caught.value.deleted <= 1500 - left < 1500
        assert await kv.delete_prefix("p/") == left

    run(script, nodes=2, replicas=1)
