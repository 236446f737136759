"""Uses every feature of the asyncio client, and without `async` and `await` every feature of the blocking one.

The environment names a cluster with TLS, and a user whose rights cover `app/`. Only paxoskv-client is installed.
"""

import contextlib
import os
from dataclasses import dataclass
from datetime import timedelta

import paxoskv
from paxoskv import JsonCodec, MsgpackCodec, TextCodec

# No wait or key may run out on a busy machine, and no period may end during the test.
LONG_S = 60
PERIOD = timedelta(days=100 * 365)


@dataclass
class Point:
    x: int


@contextlib.contextmanager
def raises(kind):
    try:
        yield
    except kind:
        return
    raise AssertionError(f"{kind.__name__} was not raised")


async def use_everything(connect):
    calls = []
    url = "paxoskv://" + os.environ["PAXOSKV_ENDPOINTS"]
    async with connect(url, timeout=LONG_S, on_call=calls.append) as kv:
        # A view without a prefix or a codec takes the same arguments as the client, and gives the same values.
        for store in (kv, kv.view("")):
            for use in (use_keys, use_bulk_calls, use_transactions, use_watches, use_locks, use_leases, use_jobs):
                await use(store)
                await store.delete_prefix("app/")
        await use_client_only_operations(kv)
        await use_codecs(kv)
        assert len(await kv.status()) == 3
        with raises(paxoskv.PermissionDenied):
            await kv.put("other", "v")
    assert {"get", "put", "scan", "transaction"} <= {call.operation for call in calls}

    kv = await connect(timeout=LONG_S)
    await kv.delete_prefix("app/")
    await kv.close()
    with raises(paxoskv.ClientClosed):
        await kv.get("app/k")
    with raises(paxoskv.AuthenticationFailed):
        await connect(user="app", password="wrong", timeout=LONG_S)


async def use_keys(store):
    version = await store.put("app/k", "1")
    assert await store.get("app/k") == (b"1", version)
    with raises(paxoskv.ConditionFailed):
        await store.put("app/k", "2", if_version=0)
    assert (await store.incr("app/k", 2)).value == 3
    assert (await store.update("app/k", lambda old: old + b"0")).value == b"30"
    await store.expire("app/k", LONG_S)
    assert 0 < await store.ttl("app/k") < LONG_S + 1
    await store.persist("app/k")
    assert await store.ttl("app/k") == float("inf")
    assert await store.delete("app/k")


async def use_bulk_calls(store):
    keys = ["app/a", "app/b", "app/c"]
    versions = await store.put_many(dict.fromkeys(keys, "v"))
    assert await store.get_many(keys) == await store.snapshot(keys) == [(b"v", version) for version in versions]
    assert [found.version async for found in store.scan("app/")] == versions
    assert await store.delete_many(keys[:1]) == [True]
    assert await store.delete_prefix("app/") == 2


async def use_transactions(store):
    async def move(tx):
        tx.put("app/moved", await tx.get("app/a"))
        tx.delete("app/a")

    await store.put_many({"app/b": "v", "app/c": "v", "app/d": "v"}, ttl=LONG_S)
    writes = store.atomic().check("app/absent", exists=False).put("app/a", "v").incr("app/n")
    await writes.delete("app/b").persist("app/c").expire("app/d", 100 * LONG_S).commit()
    await store.transact(move)
    entries = await store.snapshot(["app/a", "app/b", "app/moved", "app/n"])
    assert [entry.value for entry in entries] == [None, None, b"v", b"1"]
    assert await store.ttl("app/c") > await store.ttl("app/d") > LONG_S + 1


async def use_watches(store):
    await store.put("app/a", "1")
    async with store.watch(prefix="app/") as watch:
        assert [event.value for event in await watch.first_state(LONG_S)] == [b"1"]
        assert (watch.is_complete, watch.is_closed, watch.error) == (True, False, None)
        await store.put("app/b", "2")
        assert (await watch.next(LONG_S)).value == b"2"
        watch.close()
        assert (watch.is_closed, watch.is_connected, watch.is_current) == (True, False, False)
    watch = store.watch("app/a")
    assert (await anext(watch)).value == b"1"
    await watch.aclose()


async def use_locks(store):
    for lock in (store.lock("app/lock", LONG_S), store.semaphore("app/permits", 2, LONG_S)):
        assert await lock.acquire() == lock.token > 0
        assert (lock.held, lock.loss, lock.slot < 2) == (True, None, True)
        assert not await lock.wait_lost(0.01)
        await store.atomic().check_lock(lock).put("app/fenced", "v").commit()
        assert await lock.release()
    async with store.lock("app/lock", LONG_S):
        with raises(paxoskv.LockTimeout):
            await store.lock("app/lock").acquire(timeout=0)

    election = store.election("app/leader", LONG_S)
    await election.campaign("me")
    assert (election.is_leader, await election.leader()) == (True, b"me")
    leaders = election.observe()
    assert await anext(leaders) == b"me"
    await election.resign()
    assert await anext(leaders) is None
    await leaders.aclose()


async def use_leases(store):
    lease = store.lease(LONG_S)
    await lease.put("app/a", "v")
    await lease.put("app/b", "v")
    await store.atomic().check_lease(lease, "app/a").put("app/fenced", "v").commit()
    assert await lease.delete("app/b")
    assert (lease.holds("app/a"), lease.holds("app/b"), lease.lost) == (True, False, {})
    assert await lease.wait_lost(0.01) is None
    assert await lease.close()
    assert not await store.get("app/a")

    async with store.lease(2) as lease:
        await lease.put("app/a", "v")
        await store.put("app/a", "another writer")
        while not (loss := await lease.wait_lost(LONG_S)).is_final:  # A busy machine may first miss a renewal.
            await store.get("app/a")
        assert loss.cause == "overwritten"


async def use_jobs(store):
    tokens = []

    async def job(lock):
        tokens.append(lock.token)

    assert await store.last_run("app/job") is None
    assert [await store.once_per("app/job", PERIOD, job, ttl=LONG_S) for _ in range(2)] == [True, False]
    assert (len(tokens), (await store.last_run("app/job")).result) == (1, "succeeded")


async def use_client_only_operations(kv):
    await kv.cas("app/k", None, "a")
    await kv.append("app/k", "b")
    assert (await kv.swap("app/k", "c")).old == b"ab"
    assert await kv.delete("app/k", if_value="c")
    await kv.atomic().cas("app/a", None, "1").append("app/b", "2").swap("app/c", "3").commit()
    results = await kv.atomic().get("app/a").get("app/b").get("app/c").commit()
    assert [result.value for result in results] == [b"1", b"2", b"3"]


async def use_codecs(kv):
    for codec, value in [(JsonCodec(Point), Point(1)), (MsgpackCodec(Point), Point(2)), (TextCodec(), "é")]:
        view = kv.view("app/").view("typed/", codec)
        await view.put("k", value)
        assert (await kv.get(view.key("k"))).value == codec.encode(value)
        assert (await view.get("k")).value == codec.decode(codec.encode(value)) == value
        assert [key async for key in view.scan_keys()] == ["k"]

        async def read(tx, view=view):
            return await view.within(tx).get("k")

        assert await kv.transact(read) == value
