"""Tasks that share a lock, semaphore or election object cannot end each other's acquisition by accident."""

import asyncio
import contextlib
import contextvars
from functools import partial
from unittest.mock import AsyncMock, create_autospec

import pytest
from harness.mutants import Mutant, planted

import paxoskv
from sim.system import scripted

pytestmark = pytest.mark.interpreted
DAY = 86_400
CALLERS = "paxoskv.client.locks.callers:"


def run(script, mode="paxos"):
    scripted.run(lambda stage, kv: script(kv), mode, 3, 0)


def share(kv, kind):
    """Return an object's methods to acquire, with a timeout of 1 s, and to release."""
    if kind == "election":
        election = kv.election("l", DAY)
        return partial(election.campaign, timeout=1), election.resign
    lock = kv.lock("l", DAY, timeout=1) if kind == "lock" else kv.semaphore("l", 1, DAY, timeout=1)
    return lock.acquire, lock.release


async def in_another_task(call):
    async def main():
        return await call()

    return await asyncio.create_task(main())


async def in_unrelated_task(call):
    async def main():
        return await call()

    return await asyncio.create_task(main(), context=contextvars.Context())


async def is_taken(kv):
    await asyncio.sleep(0.1)
    return (await kv.get("l")).value is not None


async def cancelled(call):
    async with asyncio.timeout(0.2):
        await call


WAITS = {
    "plain": lambda call: call,
    "cancelled": cancelled,
    "in wait_for": partial(asyncio.wait_for, timeout=0.2),
    "never started": partial(asyncio.wait_for, timeout=0),
    "shielded": asyncio.shield,
}


async def fail_and_release(kv, kind="lock"):
    acquire, release = share(kv, kind)
    for name, wait in WAITS.items():
        for is_refused in (True, False):
            await (in_another_task(acquire) if is_refused else kv.put("l", "taken"))
            with pytest.raises((paxoskv.BadRequest, paxoskv.LockTimeout, TimeoutError)):
                await wait(acquire())
            if not is_refused:
                await kv.delete("l")
                await in_unrelated_task(acquire)
            assert not await asyncio.wait_for(release(), 10)
            assert await is_taken(kv), f"the holder lost its lock: {name}"
            await release()
            assert not await is_taken(kv), f"a deliberate release did nothing: {name}"


@pytest.mark.parametrize(("kind", "mode"), [("lock", "paxos"), ("semaphore", "raft"), ("election", "paxos")])
def test_the_release_after_a_failed_acquire_leaves_another_tasks_lock_alone(kind, mode, caplog):
    run(partial(fail_and_release, kind=kind), mode)
    assert "was not released" in caplog.text


@pytest.mark.parametrize("kind", ["lock", "election"])
def test_the_release_after_a_failed_acquire_leaves_another_tasks_wait_alone(kind):
    async def script(kv):
        acquire, release = share(kv, kind)

        async def use():
            try:
                await acquire()
                return "acquired"
            except paxoskv.BadRequest, paxoskv.LockTimeout:
                return "failed"
            finally:
                await release()

        async with kv.lock("l"):
            uses = asyncio.gather(use(), use())
            await asyncio.sleep(0.2)
        assert sorted(await uses) == ["acquired", "failed"]

    run(script)


async def release_own(kv):
    for kind in ("lock", "election"):
        acquire, release = share(kv, kind)
        await asyncio.wait_for(acquire(), 10)
        with pytest.raises(paxoskv.BadRequest):
            await acquire()
        await release()
        assert not await is_taken(kv), "the holder's own release did nothing"

        # A success makes up for an earlier failure, so this task may again release for another.
        await acquire()
        await in_another_task(release)
        await in_unrelated_task(acquire)
        await release()
        assert not await is_taken(kv), "a deliberate release did nothing"


def test_a_refused_holder_releases_its_own_lock_and_any_task_may_release_on_purpose():
    run(release_own)


async def release_under_a_block(kv):
    lock, steps = kv.lock("l", DAY), []

    async def hold():
        async with lock:
            await asyncio.sleep(5)
            steps.append("worked without the lock")

    holder = asyncio.create_task(hold())
    await asyncio.sleep(1)
    assert await lock.release()
    async with lock:
        [outcome] = await asyncio.gather(holder, return_exceptions=True)
        assert await is_taken(kv), "the first block released the second one's lock"
    assert not steps, "the block went on"
    assert isinstance(outcome, paxoskv.LockLost)
    assert "released it" in str(outcome)
    assert not holder.cancelling()


def test_a_block_whose_lock_another_task_releases_is_cancelled_and_raises():
    run(release_under_a_block)


async def reacquire_in_a_block(kv):
    async with kv.lock("l", DAY) as lock:
        assert await asyncio.wait_for(lock.release(), 10)
    async with lock:
        await lock.release()
        await lock.acquire()
    assert not await is_taken(kv), "the block kept its second acquisition"


def test_a_block_may_release_its_own_lock_and_acquire_it_again():
    run(reacquire_in_a_block)


async def use_helpers_in_a_block(kv):
    async with kv.lock("l", DAY) as lock:
        await in_another_task(lock.release)
        await in_another_task(lock.acquire)
    assert not await is_taken(kv), "the block kept its helper's acquisition"

    async def outlive_the_block():
        await lock.acquire()
        await asyncio.sleep(1)
        return await lock.release()

    async with lock:
        await lock.release()
        worker = asyncio.create_task(outlive_the_block())
        await asyncio.sleep(0.5)
    assert await worker, "the block freed the lock of a running task"


def test_a_blocks_helpers_may_release_its_lock_and_acquire_it_again():
    run(use_helpers_in_a_block)


@pytest.mark.parametrize("kind", ["lock", "election"])
def test_a_caller_releases_what_a_task_has_acquired_that_it_started_after_its_failure(kind):
    async def script(kv):
        acquire, release = share(kv, kind)
        await kv.put("l", "taken")
        with pytest.raises(paxoskv.LockTimeout):
            await acquire()
        await kv.delete("l")
        await in_another_task(acquire)
        await release()
        assert not await is_taken(kv)

    run(script)


@pytest.mark.parametrize("loss", ["delete", "release"])
def test_a_block_learns_of_the_loss_of_a_lock_that_its_helper_has_acquired(loss):
    async def script(kv):
        steps = []
        with pytest.raises(paxoskv.LockLost):  # noqa: PT012
            async with kv.lock("l", 2) as lock:
                await lock.release()
                await in_another_task(lock.acquire)
                await (kv.delete("l") if loss == "delete" else in_unrelated_task(lock.release))
                await asyncio.sleep(5)
                steps.append("worked without the lock")
        assert not steps

    run(script)


def test_a_failed_caller_does_not_free_the_lock_of_a_running_task_that_it_has_started():
    async def script(kv):
        async def work():
            await lock.acquire()
            await asyncio.sleep(2)
            return await lock.release()

        lock = kv.lock("l", DAY, timeout=1)
        await kv.put("l", "taken")
        with pytest.raises(paxoskv.LockTimeout):
            await lock.acquire()
        await kv.delete("l")
        worker = asyncio.create_task(work())
        await asyncio.sleep(1)
        assert (await lock.release(), await worker) == (False, True)

    run(script)


async def fail_inside_a_block(kv):
    async def use():
        with contextlib.suppress(paxoskv.BadRequest):
            try:
                await lock.acquire()
            finally:
                await lock.release()

    async with kv.lock("l", DAY) as lock:
        await use()
        await in_another_task(use)
        assert lock.held, "the block lost its lock"
    assert not await is_taken(kv)


def test_a_failed_acquire_inside_a_block_does_not_free_the_blocks_lock():
    run(fail_inside_a_block)


def test_a_block_may_end_in_another_task_or_begin_without_entering():
    async def script(kv):
        lock, stack = kv.lock("l", DAY), contextlib.AsyncExitStack()
        await in_another_task(partial(stack.enter_async_context, lock))
        await stack.aclose()
        assert not await is_taken(kv)
        await in_another_task(partial(stack.enter_async_context, lock))
        assert await lock.release()
        await stack.aclose()
        async with stack:
            await lock.acquire()
            stack.push_async_exit(lock)
        assert not await is_taken(kv)

    run(script)


def test_mocks_of_the_methods_can_be_awaited():
    lock, election = create_autospec(paxoskv.Lock, instance=True), create_autospec(paxoskv.Election, instance=True)
    assert all(isinstance(each, AsyncMock) for each in (lock.acquire, lock.release, election.campaign, election.resign))


@pytest.mark.parametrize(
    ("where", "old", "new", "script", "symptom"),
    [
        ("choose_release", "(blocks or not is_own)", "False", fail_and_release, "assert not True"),
        ("choose_release", "(blocks or not is_own)", "True", release_own, "own release did nothing"),
        ("choose_release", "(blocks or not is_own)", "not is_own", fail_inside_a_block, "lost its lock"),
        ("choose_release", "_failed.pop(caller, None)", "_failed.get(caller)", fail_and_release, "deliberate release"),
        ("record_success", "self._failed.pop(caller, None)", "pass", release_own, "deliberate release"),
        ("choose_release", "is_by_other=not (", "is_by_other=False and (", release_under_a_block, "went on"),
        ("record_success", "block.attempt = attempt", "pass", reacquire_in_a_block, "second acquisition"),
        ("_adopt_from_helper", " and latest.has_caller_ended", "", use_helpers_in_a_block, "running task"),
    ],
)
def test_a_broken_rule_for_callers_is_caught(where, old, new, script, symptom):
    mutant = Mutant(new, "callers", f"{CALLERS}Callers.{where}", old, new)
    with planted(mutant), pytest.raises(AssertionError, match=symptom):
        run(script)
