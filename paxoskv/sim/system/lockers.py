"""The workloads of locks, semaphores and elections."""

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator, Sequence
from typing import Final, cast

from paxoskv.client.client import Client
from paxoskv.client.locks.lock import Lock
from paxoskv.core.errors import LockLost, PaxosKVError, Unavailable
from paxoskv.sim.system.loop import ProcessLoop
from paxoskv.sim.system.world import World, new_client

LOCK_KEY: Final = b"lock"
LOCK_TTL_S_MAX: Final = 3.0

_QUEUE_KEY: Final = b"lock-queue"
# Longer than any run, so that only the client can free the lock.
_LONG_TTL_S: Final = 86_400.0
_ARRIVAL_S: Final = 0.05
_QUEUE_S: Final = 20.0


def _draw_patience(rng: random.Random, share: float) -> float | None:
    """Return when to cancel a call, from the first awaits to well into the wait."""
    return 1e-4 * 10_000 ** rng.random() if rng.random() < share else None


class Lockers:
    """Contenders for one lock or semaphore. No two may believe at once that they hold a slot, and its tokens rise."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.limit = world.new_rng("lock limit").choice((1, 1, 1, 2))
        self._holders: dict[int, tuple[str, Lock]] = {}
        self.last_tokens = [0] * self.limit
        """The highest fencing token of each slot so far."""

    async def run(self, name: str, kv: Client, rng: random.Random) -> None:
        """Take the lock repeatedly during the fault phase."""
        world = self._world
        while not world.is_calm:
            earlier_tokens = list(self.last_tokens)
            try:
                async with (
                    asyncio.timeout(_draw_patience(rng, world.scenario.cancel)),
                    self._draw_lock(kv, rng) as lock,
                ):
                    self.record_acquisition(name, lock, earlier_tokens)
                    world.lock_holder = cast(ProcessLoop, asyncio.get_running_loop())
                    if rng.random() < world.scenario.ambush:
                        world.lock_holder.pause(2 * LOCK_TTL_S_MAX * rng.random())
                    await asyncio.sleep(rng.choice((0.01, 0.3, 2.5)) * rng.random())
            except LockLost:
                world.marks["lock lost"] += 1
            except PaxosKVError, TimeoutError:
                world.marks["lock not acquired"] += 1
            await world.idle(world.scenario.duration_s / 6 * rng.random())
        await kv.close()

    def _draw_lock(self, kv: Client, rng: random.Random) -> contextlib.AbstractAsyncContextManager[Lock]:
        """A lock and an election both compete for slot 0 of the semaphore."""
        ttl, timeout = rng.choice((LOCK_TTL_S_MAX / 2, LOCK_TTL_S_MAX)), rng.choice((0, 1, 3))
        kind = rng.random()
        if kind < 0.2:
            return _term(kv, ttl, timeout)
        return kv.semaphore(LOCK_KEY, 1 if kind < 0.4 else self.limit, ttl, timeout=timeout)

    def record_acquisition(self, name: str, lock: Lock, earlier_tokens: Sequence[int]) -> None:
        """Check a new holder. `earlier_tokens` is `last_tokens` from before it began to acquire."""
        world, slot = self._world, lock.slot
        world.marks["lock acquired"] += 1
        world.marks["semaphore slot acquired"] += slot > 0
        world.log(name, f"holds slot {slot} of the lock with token {lock.token}")
        if lock.token <= earlier_tokens[slot]:
            world.fail("lock", f"{name} got token {lock.token}, after token {earlier_tokens[slot]}")
        self.last_tokens[slot] = max(self.last_tokens[slot], lock.token)
        # Each holder's `held` reads the clock of its own machine.
        if lock.held and world.trusts_clocks:
            if slot in self._holders and self._holders[slot][1].held:
                world.fail("lock", f"{name} has acquired the lock while {self._holders[slot][0]} still holds it")
            self._holders[slot] = name, lock


@contextlib.asynccontextmanager
async def _term(kv: Client, ttl: float, timeout: float) -> AsyncIterator[Lock]:
    election = kv.election(LOCK_KEY, ttl)
    term = await election.campaign(b"leader", timeout=timeout)
    try:
        yield term
    finally:
        await election.resign()


class Quitter:
    """The only user of a semaphore with a long TTL. It cancels most calls, and must leave no slot taken."""

    KEYS: Final = (b"quitter", b"quitter#1")

    def __init__(self, world: World) -> None:
        self._world = world
        self.is_done = False

    async def run(self, kv: Client, rng: random.Random) -> None:
        """Take and give up the semaphore during the fault phase. Then keep the client open for its clean-up."""
        world, limit = self._world, rng.choice((1, len(self.KEYS)))
        while not world.is_calm:
            lock = kv.semaphore(self.KEYS[0], limit, _LONG_TTL_S, timeout=rng.choice((0, 0.2, 3)))
            with contextlib.suppress(PaxosKVError, TimeoutError):
                async with asyncio.timeout(_draw_patience(rng, 0.7)), lock:
                    await asyncio.sleep(0.01 * rng.random())
            await world.idle(world.scenario.duration_s / 10 * rng.random())
        self.is_done = True
        await asyncio.Event().wait()

    async def check_free(self, kv: Client) -> None:
        """Raise Unavailable if a slot is taken."""
        for key in self.KEYS:
            if not self.is_done or (await kv.get(key)).value is not None:
                raise Unavailable(f"{key!r} is still taken, although its only user has given up")


async def check_order(endpoints: Sequence[str], kv: Client) -> None:
    """Raise Unavailable unless waiters are served in order of arrival, although each reaches only one node."""
    served: list[int] = []

    async def wait(number: int, client: Client) -> None:
        async with client.lock(_QUEUE_KEY, timeout=_QUEUE_S):
            served.append(number)

    async with contextlib.AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(new_client([each], discover=False)) for each in endpoints]
        waiters = []
        async with kv.lock(_QUEUE_KEY, timeout=_QUEUE_S):
            for number in range(len(clients) + 2):
                waiters.append(asyncio.ensure_future(wait(number, clients[number % len(clients)])))
                stack.callback(waiters[-1].cancel)
                await asyncio.sleep(_ARRIVAL_S)
        for outcome in await asyncio.gather(*waiters, return_exceptions=True):
            if outcome is not None:
                raise outcome
    if served != sorted(served):
        raise Unavailable(f"the waiters were served in the order {served}")
