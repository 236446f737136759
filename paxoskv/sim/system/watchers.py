"""The workload of watchers."""

import asyncio
import random

from paxoskv.client.client import Client
from paxoskv.sim.system.world import World


class Watcher:
    """Watches a key or a prefix until the run ends. Each event enters the history as a read."""

    def __init__(self, world: World, name: str, key: bytes, is_prefix: bool) -> None:
        self.name = name
        self._world = world
        self._key = key
        self._is_prefix = is_prefix
        self._seen: dict[bytes, tuple[bytes | None, int]] = {}
        self._highest: dict[bytes, int] = {}

    async def run(self, kv: Client, rng: random.Random) -> None:
        """Consume events, slowly in some runs."""
        world, began_at = self._world, self._world.scheduler.now
        delay_s = rng.choice((0.0, 0.05, 1.0))
        async for key, value, version in kv.watch(prefix=self._key) if self._is_prefix else kv.watch(self._key):
            if not self._covers(key) or 0 < version <= self._highest.get(key, 0):
                world.fail("watch", f"{self.name} got {key!r} at version {version} out of order or out of range")
            self._seen[key], self._highest[key] = (value, version), max(version, self._highest.get(key, 0))
            world.marks["watch event"] += 1
            world.history.record_read(self.name, key, began_at, value, version)
            await asyncio.sleep(delay_s * rng.random())

    def _covers(self, key: bytes) -> bool:
        return key.startswith(self._key) if self._is_prefix else key == self._key

    def stale_keys(self, final: dict[bytes, tuple[bytes | None, int]]) -> list[bytes]:
        """Return the watched keys whose last event differs from this state."""
        return [key for key in final if self._covers(key) and self._seen.get(key, (None, 0)) != final[key]]
