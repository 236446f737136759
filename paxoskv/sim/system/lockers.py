"""The workload of lock holders."""

import asyncio
import random
from typing import Final, cast

from paxoskv.client.client import Client
from paxoskv.client.coordination.lock import Lock
from paxoskv.core.errors import LockLost, PaxosKVError
from paxoskv.sim.system.loop import ProcessLoop
from paxoskv.sim.system.world import World

LOCK_KEY: Final = b"lock"
LOCK_TTL_S_MAX: Final = 3.0


class Lockers:
    """Contenders for one lock. No two may believe at once that they hold it, and tokens must rise."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._holder: tuple[str, Lock] | None = None
        self.last_token = 0
        """The highest fencing token so far."""

    async def run(self, name: str, kv: Client, rng: random.Random) -> None:
        """Take the lock repeatedly during the fault phase."""
        world = self._world
        while not world.is_calm:
            lock = kv.lock(LOCK_KEY, rng.choice((LOCK_TTL_S_MAX / 2, LOCK_TTL_S_MAX)), timeout=rng.choice((0, 1, 3)))
            patience_s = 1e-4 * 10_000 ** rng.random() if rng.random() < world.scenario.cancel else None
            earlier_token = self.last_token
            try:
                async with asyncio.timeout(patience_s), lock:
                    self.record_acquisition(name, lock, earlier_token)
                    world.lock_holder = cast(ProcessLoop, asyncio.get_running_loop())
                    if rng.random() < world.scenario.ambush:
                        world.lock_holder.pause(2 * LOCK_TTL_S_MAX * rng.random())
                    await asyncio.sleep(rng.choice((0.01, 0.3, 2.5)) * rng.random())
            except LockLost:
                world.marks["lock lost"] += 1
            except (PaxosKVError, TimeoutError):
                world.marks["lock not acquired"] += 1
            await world.idle(world.scenario.duration_s / 6 * rng.random())
        await kv.close()

    def record_acquisition(self, name: str, lock: Lock, earlier_token: int) -> None:
        """Check a new holder. `earlier_token` is `last_token` from before it began to acquire."""
        world = self._world
        world.marks["lock acquired"] += 1
        world.log(name, f"holds the lock with token {lock.token}")
        if lock.token <= earlier_token:
            world.fail("lock", f"{name} got token {lock.token}, after token {earlier_token}")
        self.last_token = max(self.last_token, lock.token)
        # Each holder's `held` reads the clock of its own machine.
        if lock.held and world.trusts_clocks:
            if self._holder is not None and self._holder[1].held:
                world.fail("lock", f"{name} has acquired the lock while {self._holder[0]} still holds it")
            self._holder = name, lock
