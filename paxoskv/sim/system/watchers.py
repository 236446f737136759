"""The workload of watchers."""

import asyncio
import contextlib
import math
import random
from typing import Final

from paxoskv.client.client import Client
from paxoskv.client.store import Event
from paxoskv.client.watches.watch import Watch
from paxoskv.core.errors import PaxosKVError, Unavailable
from paxoskv.sim.system.world import World

# How far a watch that claims to be current may lag: the time to notice a failure, plus the delay of a slow link.
_LAG_S_MAX: Final = 7.0
_SAMPLE_S: Final = 0.25
# The longest exceeds the time for which a node remembers a watch.
_DELAYS_S: Final = (0.0, 0.05, 1.0, 60.0)
# No wrong clock makes a key with this TTL expire.
_LONG_TTL_S: Final = 1e7
_RENEWALS: Final = 8


class Watcher:
    """Watches a key or a prefix until the run ends. Waits time out or are cancelled, and watches are replaced.

    Each event enters the history as a read, and so does what `is_complete` and `is_current` claim.
    """

    def __init__(self, world: World, name: str, key: bytes, is_prefix: bool) -> None:
        self.name = name
        self._world = world
        self._key = key
        self._is_prefix = is_prefix
        self._renewals = _Renewals(world, name)
        self._watch: Watch | None = None
        self._began_at = self._checked_at = 0.0
        self._was_complete = False
        self._seen: dict[bytes, tuple[bytes | None, int]] = {}
        self._highest: dict[bytes, int] = {}

    async def run(self, kv: Client, rng: random.Random) -> None:
        """Consume events, slowly in some runs."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._sample())
            if rng.random() < 0.3:
                tasks.create_task(self._renewals.write(kv, rng))
                tasks.create_task(self._renewals.follow(kv))
            while True:
                self._began_at = self._checked_at = self._world.scheduler.now
                self._was_complete, self._seen = False, {}
                self._highest = {key: version - 1 for key, version in self._highest.items()}
                async with kv.watch(prefix=self._key) if self._is_prefix else kv.watch(self._key) as self._watch:
                    if not self._world.is_calm and rng.random() < 0.4:
                        closes_in_s = self._world.scenario.duration_s * rng.random() ** 3
                        asyncio.get_running_loop().call_later(closes_in_s, self._watch.close)
                    await self._consume(self._watch, rng)
                self._world.marks["watch closed"] += 1

    async def _consume(self, watch: Watch, rng: random.Random) -> None:
        world, delay_s = self._world, rng.choice(_DELAYS_S)
        while not watch.is_closed:
            waiting = asyncio.create_task(self._take(watch, rng))
            if not world.is_calm and rng.random() < world.scenario.cancel:
                asyncio.get_running_loop().call_later(1e-5 * 10_000 ** rng.random(), waiting.cancel)
            try:
                await asyncio.wait([waiting])
            finally:
                waiting.cancel()
            if waiting.cancelled():
                world.marks["watch wait cancelled"] += 1
            elif waiting.result():
                seconds = delay_s * rng.random()
                await (asyncio.sleep(min(seconds, 1.0)) if world.is_calm else world.idle(seconds))

    async def _take(self, watch: Watch, rng: random.Random) -> bool:
        """Wait once, in one of the possible ways. Returns whether there was an event."""
        timeout, share = 1e-4 * 30_000 ** rng.random(), rng.random()
        events: list[Event] = []
        if share < 0.3 and not watch.is_complete:
            with contextlib.suppress(Unavailable):  # It has timed out.
                events = await watch.first_state(timeout) or []
        elif event := await (watch.next(timeout) if share < 0.6 else anext(watch, None)):
            events = [event]
        for event in events:
            self._record(event)
        self._check_status()
        return bool(events)

    def _record(self, event: Event) -> None:
        world, (key, value, version) = self._world, event
        if not self._covers(key) or 0 < version <= self._highest.get(key, 0):
            world.fail("watch", f"{self.name} got {key!r} at version {version} out of order or out of range")
        if value is None and self._seen.get(key, (None if self._is_prefix else b"", 0))[0] is None:
            world.fail("watch", f"{self.name} got a delete of {key!r}, which it knew to be absent")
        self._seen[key], self._highest[key] = (value, version), max(version, self._highest.get(key, 0))
        world.marks["watch event"] += 1
        world.history.record_read(self.name, key, self._began_at, value, version)

    async def _sample(self) -> None:
        while True:
            await asyncio.sleep(_SAMPLE_S)
            self._check_status()

    def _check_status(self) -> None:
        watch, world, now = self._watch, self._world, self._world.scheduler.now
        if watch is None:
            return
        is_contradictory = watch.is_current and not (watch.is_complete and watch.is_connected)
        if is_contradictory or (self._was_complete and not watch.is_complete):
            world.fail("watch", f"the status of {self.name} contradicts itself")
        if watch.is_complete and not self._was_complete:
            self._was_complete = True
            self._record_state([key for key in world.history.keys if key not in self._seen], self._began_at)
        if watch.is_current and self._checked_at < now - _LAG_S_MAX:
            self._checked_at = now
            self._record_state(list(world.history.keys), now - _LAG_S_MAX)

    def _record_state(self, keys: list[bytes], since: float) -> None:
        for key in filter(self._covers, keys):
            self._world.history.record_read(self.name, key, since, *self._seen.get(key, (None, 0)))

    def _covers(self, key: bytes) -> bool:
        return key.startswith(self._key) if self._is_prefix else key == self._key

    def stale_keys(self, final: dict[bytes, tuple[bytes | None, int]]) -> list[bytes]:
        """Return the keys whose last event differs from this state, or else the watched one if it is not current."""
        stale = [key for key in final if self._covers(key) and self._seen.get(key, (None, 0)) != final[key]]
        if self._renewals.seen < self._renewals.written:
            stale.append(self._renewals.key)
        return stale or ([] if self._watch is not None and self._watch.is_current else [self._key])


async def run_together(watchers: list[Watcher], kv: Client, rng: random.Random) -> None:
    """Run watchers on one client, so that they share their polls."""
    async with asyncio.TaskGroup() as tasks:
        for watcher in watchers[1:]:
            tasks.create_task(watcher.run(kv, random.Random(rng.getrandbits(64))))
        await watchers[0].run(kv, rng)


class _Renewals:
    """Increments a counter and renews its TTL, and watches it with `skip_renewals`."""

    def __init__(self, world: World, name: str) -> None:
        self.key = b"renewed/" + name.encode()
        self.written = self.seen = -math.inf
        self._world = world

    async def write(self, kv: Client, rng: random.Random) -> None:
        world = self._world
        while not world.is_calm:
            with contextlib.suppress(PaxosKVError):
                if rng.random() < 0.4:
                    self.written = (await kv.incr(self.key, ttl=_LONG_TTL_S)).value
                else:
                    await kv.expire(self.key, _LONG_TTL_S)
            await world.idle(rng.expovariate(_RENEWALS / world.scenario.duration_s))

    async def follow(self, kv: Client) -> None:
        async for event in kv.watch(self.key, skip_renewals=True):
            if (count := int(event.value or 0)) <= self.seen:
                self._world.fail("watch", f"{self.key!r} was reported at {count} after {self.seen}")
            self.seen = count
