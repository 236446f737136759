"""The workload of keys with a TTL, which are checked against the true time."""

import contextlib
import math
import random
from typing import Final, Protocol

from paxoskv.client.client import Client
from paxoskv.core.errors import PaxosKVError
from paxoskv.server.peers.intervals import TOLERANCE_MS
from paxoskv.sim.system.world import World

_TTLS_S: Final = (0.2, 1.5, 4.0, 30.0, 3600.0)
_EARLY_S: Final = 1.0
# A node that has just been cut off may start a TTL at an upper bound that is this far ahead (T9).
_LATE_S: Final = TOLERANCE_MS / 1000


class ExpiringKeys(Protocol):
    """The calls of `Client` that the workload makes."""

    async def put(self, key: bytes, value: bytes, *, ttl: float) -> object: ...
    async def expire(self, key: bytes, ttl: float) -> int: ...
    async def persist(self, key: bytes) -> int: ...
    async def ttl(self, key: bytes) -> float | None: ...


class Expirer:
    """The only writer of its keys, so it knows when each must expire."""

    def __init__(self, world: World, name: str) -> None:
        self._world = world
        self._name = name
        self._expiries: dict[bytes, tuple[float, float]] = {}
        """By key: the earliest and the latest true time of its expiry."""
        self._created = 0

    async def run(self, kv: Client, rng: random.Random) -> None:
        """Create keys, change their TTLs and read them during the fault phase."""
        while not self._world.is_calm:
            await self.step(kv, rng)
            await self._world.idle(self._world.scenario.duration_s / 10 * rng.random())
        await kv.close()

    async def step(self, kv: ExpiringKeys, rng: random.Random) -> None:
        """Make one call."""
        with contextlib.suppress(PaxosKVError):
            if not self._expiries or rng.random() < 0.3:
                self._created += 1
                await self._put(kv, b"ttl/%b/%d" % (self._name.encode(), self._created), rng.choice(_TTLS_S))
            elif rng.random() < 0.3:
                await self._change_ttl(kv, rng.choice([*self._expiries]), rng.choice((*_TTLS_S, math.inf)))
            else:
                await self._read(kv, rng.choice([*self._expiries]))

    async def check_all(self, kv: Client) -> None:
        """Check every key. Raises PaxosKVError.

        Call it only once all nodes know the time. Until then they expire nothing, so only early expiry is an error.
        """
        world = self._world
        for key, (_, latest) in list(self._expiries.items()):
            began_at, left_s = world.scheduler.now, await self._read(kv, key)
            if left_s is not None and world.trusts_clocks and began_at + left_s > latest + _LATE_S:
                world.fail("expiry", f"{key!r} should expire by {latest:.3f} s, and has {left_s} s left")

    async def _put(self, kv: ExpiringKeys, key: bytes, ttl_s: float) -> None:
        began_at = self._world.scheduler.now
        await kv.put(key, b"value", ttl=ttl_s)
        self._record_ttl(key, began_at, ttl_s)

    async def _change_ttl(self, kv: ExpiringKeys, key: bytes, ttl_s: float) -> None:
        # After an unknown outcome, the key is no longer checked.
        began_at, (earliest, _) = self._world.scheduler.now, self._expiries.pop(key)
        if await (kv.persist(key) if ttl_s == math.inf else kv.expire(key, ttl_s)):
            self._record_ttl(key, began_at, ttl_s)
        else:
            self._check_absence(key, earliest)

    def _record_ttl(self, key: bytes, began_at: float, ttl_s: float) -> None:
        self._world.log(self._name, f"has given {key!r} a TTL of {ttl_s} s")
        self._expiries[key] = began_at + ttl_s, self._world.scheduler.now + ttl_s

    async def _read(self, kv: ExpiringKeys, key: bytes) -> float | None:
        earliest, _ = self._expiries[key]
        if (left_s := await kv.ttl(key)) is None:
            self._check_absence(key, earliest)
        return left_s

    def _check_absence(self, key: bytes, earliest: float) -> None:
        world = self._world
        world.marks["key expired"] += 1
        if world.trusts_clocks and world.scheduler.now < earliest - _EARLY_S:
            world.fail("expiry", f"{key!r} is gone, and should last until {earliest:.3f} s")
