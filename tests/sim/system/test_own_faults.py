"""The client names the application's own stalls and dropped handles, and the holder of a lock."""

import asyncio
import gc
import math

import pytest

import paxoskv
from sim.system.scripted import run

STALL = "did not run for at least"


async def hold_lock(stage, kv):
    async with kv.lock("lock", 1):
        await asyncio.sleep(5)


async def hold_lease(stage, kv):
    lease = kv.lease(1)
    try:
        await lease.put("member", "up")
        raise paxoskv.Unavailable(str(await lease.wait_lost(5)))
    finally:
        await lease.close(timeout=0.01)


async def later(call):
    await asyncio.sleep(0.09)
    await call()


CALLS = {
    "lock": hold_lock,
    "lease": hold_lease,
    "connect": lambda stage, kv: later(lambda: stage.connect(timeout=1)),
    "get": lambda stage, kv: later(lambda: kv.get("key", timeout=1)),
    "put": lambda stage, kv: later(lambda: kv.put("key", "value", timeout=1)),
    "acquire": lambda stage, kv: later(lambda: kv.lock("lock").acquire(timeout=1)),
    "watch": lambda stage, kv: later(lambda: kv.watch("key").first_state(timeout=1)),
}


@pytest.mark.parametrize("is_stalled", [True, False])
@pytest.mark.parametrize("call", CALLS)
def test_an_error_mentions_a_stall_of_the_process_only_if_there_was_one(call, is_stalled):
    async def script(stage, kv):
        task = asyncio.create_task(CALLS[call](stage, kv))
        await asyncio.sleep(0.08)
        with stage.cut_off():
            await asyncio.sleep(0.02)
            if is_stalled:
                asyncio.get_running_loop().pause(3)
            with pytest.raises(paxoskv.PaxosKVError) as caught:
                await task
        assert (STALL in str(caught.value)) == is_stalled, caught.value

    run(script)


def test_a_stall_that_the_lock_has_survived_is_not_blamed_for_a_later_outage():
    async def script(stage, kv):
        await (lock := kv.lock("lock", 1)).acquire()
        asyncio.get_running_loop().pause(0.6)
        await asyncio.sleep(1.5)
        with stage.cut_off():
            assert await lock.wait_lost(2)
        assert STALL not in str(lock.loss)

    run(script)


async def take(kv, kind):
    """Return a handle that renews the key `name`, and the call that ends it."""
    if kind in ("lease", "view"):
        lease = kv.lease(1) if kind == "lease" else kv.view("").lease(1)
        await lease.put("name", b"value")
        return lease.close
    if kind == "election":
        await (election := kv.election("name", 1)).campaign()
        return election.resign
    await (lock := kv.lock("name", 1) if kind == "lock" else kv.semaphore("name", 1, 1)).acquire()
    return lock.release


@pytest.mark.parametrize("kind", ["lock", "semaphore", "election", "lease", "view"])
def test_a_dropped_handle_is_logged_once_and_still_renewed(kind, caplog):
    async def script(stage, kv):
        await (await take(kv, kind))()
        async with stage.connect() as other:
            end = await take(other, kind)
        del end
        await asyncio.sleep(2)
        gc.collect()
        assert "dropped" not in caplog.text, "a handle that was ended, or whose client has closed, is no mistake"
        await take(kv, kind)
        await asyncio.sleep(3)
        assert caplog.text.count("'name' was dropped") == 1
        assert await kv.get("name")

    run(script)


def test_every_waiter_that_gives_up_names_the_holder():
    async def script(stage, kv):
        async def wait(timeout):
            with pytest.raises(paxoskv.LockTimeout, match="its holder is 'here pid 1'") as caught:
                await kv.lock("lock", timeout=60).acquire(timeout=timeout)
            return "ahead" in str(caught.value), round(stage.now - began)

        async with kv.lock("lock"):
            await asyncio.sleep(1)
            began, first = stage.now, asyncio.create_task(wait(3))
            await asyncio.sleep(0.1)
            assert await asyncio.gather(first, wait(1), wait(0)) == [(False, 3), (True, 1), (False, 0)]

    run(script)


def test_the_timeout_of_acquire_replaces_that_of_the_lock_for_one_call():
    async def script(stage, kv):
        await kv.put("lock", "taken", ttl=2)
        lock = kv.lock("lock", timeout=0)
        with pytest.raises(paxoskv.BadRequest):
            await lock.acquire(timeout=-1)
        with pytest.raises(paxoskv.LockTimeout, match=r"after 0\.5 s"):
            await lock.acquire(timeout=0.5)
        with pytest.raises(paxoskv.LockTimeout, match="after 0 s"):
            await lock.acquire()
        assert await lock.acquire(timeout=math.inf)
        assert await lock.release()

    run(script)
