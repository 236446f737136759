"""Clients that compete for a lock and a semaphore, and record when each of them believed that it was a holder.

An acquire that times out or is cancelled counts as failed, because its caller never acts as a holder. A hold ends with
a release that starts when `held` was last seen to be true, whether the holder then let go or lost the lock.
"""

import asyncio
import itertools
import random
import time
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

import paxoskv
from paxoskv.core.address import Address
from paxoskv.core.errors import LockTimeout, PaxosKVError
from paxoskv.tools.local.proxy import LinkProxy
from paxoskv.tools.verify.lock_history import LIMITS, LockHistory
from paxoskv.tools.verify.pace import Pace

_CLIENTS: Final = 6
_TTL_S: Final = 1.0
"""Shorter than most faults, so that locks are lost."""
_TIMEOUTS_S: Final = (0, 0.05, 0.3, None, None, None)
_CANCEL_PROBABILITY: Final = 0.2
_CANCEL_AFTER_S: Final = (0.001, 0.01, 0.1)
_SHORT_HOLD_S: Final = 0.02
_LONG_HOLD_S: Final = 1.5 * _TTL_S
_LONG_HOLD_PROBABILITY: Final = 0.06
_CUT_OFF_S: Final = 3 * _TTL_S
_CUT_OFF_PROBABILITY: Final = 0.08
_POLL_S: Final = 0.01
_THINK_S: Final = 0.05
_ROUND_S: Final = 20.0


class _Turn(NamedTuple):
    """The plan for one acquire, and for the hold if it succeeds. A hold also ends when the lock is lost."""

    timeout_s: float | None
    cancel_s: float | None
    hold_s: float
    link: LinkProxy | None = None
    """The holder's link, to stall during the hold."""


class Lockers:
    """Half of the clients use all nodes. The others use only one, so that a fault cuts off a holder alone."""

    def __init__(
        self, endpoints: Sequence[str], seed: int, prefix: bytes, now: Callable[[], float], history: LockHistory
    ) -> None:
        self._roaming = [paxoskv.connect(endpoints) for _ in range(_CLIENTS // 2)]
        self._pinned: dict[paxoskv.Client, LinkProxy | None] = {}
        """The clients of one node, with the proxies in front of it."""
        self._endpoints = endpoints
        self._seed = seed
        self._prefix = prefix
        self._now = now
        self._history = history
        self._held_at: dict[paxoskv.Lock, float] = {}
        """When each current holder's `held` was last seen to be true."""

    async def begin(self) -> None:
        """Contend once before the faults."""
        if not self._history.skipped:
            await self._take_turns()

    async def run(self, until: float, cuts_off_holders: bool, pace: Pace | None = None) -> None:
        """Contend until the given monotonic time. `cuts_off_holders` stalls some until they lose the lock."""
        if self._history.skipped:
            return
        for endpoint in itertools.islice(itertools.cycle(self._endpoints), _CLIENTS // 2):
            link = None
            if cuts_off_holders:
                link = LinkProxy(*Address.parse(endpoint), random.Random(self._seed))
                await link.start()
            self._pinned[paxoskv.connect(f"127.0.0.1:{link.port}" if link else endpoint, discover=False)] = link
        async with asyncio.TaskGroup() as group:
            for kind in LIMITS:
                for index, kv in enumerate([*self._roaming, *self._pinned], 1):
                    group.create_task(self._contend(kv, kind, index, until, pace or Pace()))

    async def finish(self) -> None:
        """Contend once after the faults, which must not have left anything taken for good."""
        if not self._history.skipped:
            self._history.unserved = [str(error) for error in await self._take_turns()]

    async def aclose(self) -> None:
        """Close all clients and proxies."""
        await asyncio.gather(*[kv.close() for kv in (*self._roaming, *self._pinned)])
        await asyncio.gather(*[link.stop() for link in self._pinned.values() if link])

    async def _take_turns(self) -> list[Exception]:
        """Let each client that uses all nodes take the lock and the semaphore. Return their errors."""
        async with asyncio.TaskGroup() as group:
            turns = [
                group.create_task(self._take_turn(kv, kind, index, _Turn(_ROUND_S, None, _SHORT_HOLD_S)))
                for kind in LIMITS
                for index, kv in enumerate(self._roaming, 1)
            ]
        return [error for turn in turns if (error := turn.result())]

    async def _contend(self, kv: paxoskv.Client, kind: str, index: int, until: float, pace: Pace) -> None:
        rng = random.Random(f"{self._seed} {kind} {index}")
        while await pace.wait(until) and (left_s := until - time.monotonic()) > 0:
            cancel_s = rng.uniform(0, rng.choice(_CANCEL_AFTER_S)) if rng.random() < _CANCEL_PROBABILITY else left_s
            hold_s = rng.uniform(0, _LONG_HOLD_S if rng.random() < _LONG_HOLD_PROBABILITY else _SHORT_HOLD_S)
            link = self._pinned.get(kv) if rng.random() < _CUT_OFF_PROBABILITY else None
            turn = _Turn(rng.choice(_TIMEOUTS_S), cancel_s, min(_CUT_OFF_S if link else hold_s, left_s), link)
            if await self._take_turn(kv, kind, index, turn) is None:
                self._history.counts[kind]["during_faults"] += 1
            await asyncio.sleep(rng.uniform(0, 2 * _THINK_S))

    async def _take_turn(self, kv: paxoskv.Client, kind: str, index: int, turn: _Turn) -> Exception | None:
        """Acquire, hold and release. Return the error if the acquire failed."""
        name, client, asked_at = self._prefix + kind.encode(), f"{kind}-{index}", self._now()
        if kind == "lock":
            lock = kv.lock(name, _TTL_S, timeout=turn.timeout_s)
        else:
            lock = kv.semaphore(name, LIMITS[kind], _TTL_S, timeout=turn.timeout_s)
        try:
            async with asyncio.timeout(turn.cancel_s):
                await lock.acquire()
        except (PaxosKVError, TimeoutError) as error:
            self._history.add_failure(kind, client, asked_at, self._now(), _reason_of(error))
            return error
        acquired_at = self._now()
        self._held_at[lock] = asked_at
        if turn.link is not None:
            turn.link.stall()
        try:
            # Looking at the other holders now also finds an overlap that is shorter than the time between polls.
            self._observe_holders()
            while lock.held and (left_s := acquired_at + turn.hold_s - self._now()) > 0:
                await asyncio.sleep(min(left_s, _POLL_S))
                self._observe_holders()
        finally:
            if turn.link is not None:
                turn.link.resume()
            grant, held_at = (lock.slot, lock.token), self._held_at.pop(lock)
            self._history.add_hold(kind, client, grant, asked_at, acquired_at, held_at, self._now(), not lock.held)
            await lock.release()
        return None

    def _observe_holders(self) -> None:
        now = self._now()  # Read the time first: the process may pause before it reads `held`.
        for lock in self._held_at:
            if lock.held:
                self._held_at[lock] = now


def _reason_of(error: Exception) -> str:
    if isinstance(error, LockTimeout):
        return "timed_out"
    return "failed" if isinstance(error, PaxosKVError) else "cancelled"
