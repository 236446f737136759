"""The workload of writes that are conditional on a held lock."""

import asyncio
import contextlib
import itertools
import random
from typing import Final

from paxoskv.client.client import Client
from paxoskv.client.locks.lock import Lock
from paxoskv.client.transactions.workspace import Transaction
from paxoskv.core.errors import LockNotHeld, PaxosKVError
from paxoskv.sim.system.world import World

_LOCK: Final = b"fenced/lock"
# A run uses one of these, so that the anchor is either the log or the lock.
_LOGS: Final = (b"fenced/a", b"fenced/z")
KEYS: Final = (_LOCK, *_LOGS)
_TTLS_S: Final = (0.15, 3.0, 3.0)
_TENURES: Final = 3
_CALL_S: Final = 1.0


async def write_fenced(world: World, kv: Client, rng: random.Random) -> None:
    """Take the lock and append its fencing token to a log, during the fault phase.

    Half of the time, the lock is broken first, as by an operator. Its holder then still believes that it has it.
    """
    period_s = world.scenario.duration_s / _TENURES
    while not world.is_calm:
        await world.idle(period_s * rng.random())
        with contextlib.suppress(PaxosKVError):
            if rng.random() < 0.5:
                await kv.delete(_LOCK, timeout=_CALL_S)
            async with kv.lock(_LOCK, rng.choice(_TTLS_S), timeout=0) as lock:
                await _append(world, kv, lock, rng)
                await world.idle(period_s * rng.random())
                await _append(world, kv, lock, rng)
    await kv.close()


async def _append(world: World, kv: Client, lock: Lock, rng: random.Random) -> None:
    key, entry = _log_of(world), b"%d " % lock.token

    async def function(tx: Transaction) -> None:
        await asyncio.sleep(0.01 * rng.random())
        tx.put(key, (await tx.get(key) or b"") + entry)

    try:
        if rng.random() < 0.6:
            await kv.atomic().check_lock(lock).append(key, entry).commit(timeout=_CALL_S)
        else:
            await kv.transact(function, lock=lock, timeout=_CALL_S)
    except LockNotHeld:
        world.marks["fenced write refused"] += 1
        raise
    world.marks["fenced write committed"] += 1
    world.log("fencer", f"has written token {lock.token} to {key!r}")


async def check_fenced(world: World, kv: Client) -> None:
    """Require that no holder has written after a later one. This depends on no clock. Raises PaxosKVError."""
    key = _log_of(world)
    for earlier, later in itertools.pairwise(map(int, ((await kv.get(key)).value or b"").split())):
        if later < earlier:
            world.fail("lock", f"the holder with token {later} has written {key!r} after the one with {earlier}")


def _log_of(world: World) -> bytes:
    return _LOGS[world.scenario.seed % len(_LOGS)]
