"""A light load for each feature of the Python client. It runs in virtual time and on real hosts alike.

A feature is a context manager that takes a function which creates clients, and a `Stopwatch`. It yields one step of the
load, which checks its own result. Every party has a client of its own, so that none learns of a fault from another's
calls.
"""

import asyncio
import contextlib
import itertools
import json

KEYS = 4
FEATURES = {}


class Stopwatch:
    """Collects the durations that a user would notice."""

    def __init__(self):
        self.durations = []

    async def __call__(self, awaitable):
        clock = asyncio.get_running_loop().time
        began = clock()
        result = await awaitable
        self.durations.append(clock() - began)
        return result


def feature(function):
    FEATURES[function.__name__.replace("_", " ")] = contextlib.asynccontextmanager(function)
    return function


@feature
async def key_calls(connect, timed):
    async def step(number):
        key, count = f"counter/{number % KEYS}", number // KEYS + 1
        assert (await timed(kv.incr(key))).value == count
        assert (await timed(kv.get(key))).value == b"%d" % count

    async with connect() as kv:
        yield step


@feature
async def scans(connect, timed):
    """Scans are spread over the nodes by their prefix. This one goes to node 1, like the other features' calls."""

    async def scan():
        return [item async for item in kv.scan("user/")]

    async def step(number):
        assert len(await timed(scan())) == KEYS
        await writer.put(f"user/{number % KEYS}", str(number))

    async with connect() as kv, connect() as writer:
        await writer.put_many({f"user/{number}": "" for number in range(KEYS)})
        yield step


@feature
async def transactions(connect, timed):
    """Each reads and writes two documents of 1 KB."""

    async def revise(tx):
        for key in keys:
            revision = json.loads(await tx.get(key) or "[0]")[0]
            tx.put(key, json.dumps([revision + 1, "x" * 1000]))
        return revision

    async def step(number):
        assert await timed(kv.transact(revise, keys=keys)) == number

    keys = ["document/a", "document/b"]
    async with connect() as kv:
        yield step


@feature
async def watches(connect, timed):
    """The time runs from the acknowledgement of a write until its event."""

    async def receive(version):
        while (await events.next()).version < version:
            pass

    async def step(number):
        await timed(receive(await writer.put("setting/a", str(number))))

    async with connect() as writer, connect() as watcher:
        await writer.put("setting/a", "")
        async with watcher.watch(prefix="setting/") as events:
            while (await events.next()).key != b"setting/a":
                pass
            yield step


@feature
async def locks(connect, timed):
    """The time runs from the holder's call to release until the waiter, which is already queued, has the lock."""

    async def step(number):
        nonlocal waiting
        holder = pair[number % 2]
        await asyncio.gather(holder.release(), timed(waiting))
        assert pair[1 - number % 2].held
        waiting = asyncio.create_task(holder.acquire())

    async with connect() as first, connect() as second:
        pair = [kv.lock("lock", ttl=10) for kv in (first, second)]
        await pair[0].acquire()
        waiting = asyncio.create_task(pair[1].acquire())
        try:
            yield step
        finally:
            waiting.cancel()
            await asyncio.wait([waiting])


@feature
async def leases(connect, timed):
    """One key is only renewed, with a TTL that is shorter than the fault."""

    async def step(number):
        await timed(lease.put(f"worker/{number % KEYS}", str(number)))
        assert lease.holds("worker/quiet")
        assert not lease.lost

    async with connect() as kv, kv.lease(ttl=1) as lease:
        await lease.put("worker/quiet", "")
        yield step


@feature
async def first_calls(connect, timed):
    """The time includes connecting."""

    async def connect_and_write(stack):
        kv = await stack.enter_async_context(connect())
        return await kv.incr("visits")

    async def step(number):
        async with contextlib.AsyncExitStack() as stack:
            assert (await timed(connect_and_write(stack))).value == number + 1

    yield step


async def slowest_s(name, connect, begin_fault, fault_s, rest_s, warm_up_steps=20):
    """Return a feature's longest duration in the `fault_s` seconds after `await begin_fault()`."""
    timed, numbers, clock = Stopwatch(), itertools.count(), asyncio.get_running_loop().time
    async with FEATURES[name](connect, timed) as step:
        for number in itertools.islice(numbers, warm_up_steps):
            await step(number)
            await asyncio.sleep(0.01)
        timed.durations.clear()
        await begin_fault()
        end = clock() + fault_s
        while clock() < end:
            await step(next(numbers))
            await asyncio.sleep(rest_s)
    return max(timed.durations)
