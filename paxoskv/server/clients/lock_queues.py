"""The queues that this node keeps for locks, without I/O (docs/internals/locks.md).

A queue only tells one waiter that it may try for the lock. Exclusion rests on the lock's key, so a queue can be lost,
duplicated or wrong at no cost but order and time. It is therefore kept in memory, and waiters have to keep asking.
"""

import bisect
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from operator import attrgetter
from typing import Final

from paxoskv.wire.lock_queue import DEPARTED_MAX, FIRST_ASKS_S, POLL_S, Ask, Place

WAITERS_MAX: Final = 100_000
GRACE_S: Final = 0.5
"""A waiter is dropped when its next request is this late. It regains its place by asking again."""
_CHECK_S: Final = 1.0
"""How often a first waiter with a held request must show that it is alive, if others wait behind it."""
_DEPARTED_LOCKS_MAX: Final = 1024
"""Departures matter for a fraction of a second, so only those of the latest locks are kept."""

_ORDER: Final = attrgetter("ticket", "id")


@dataclass(slots=True)
class _Waiter:
    id: bytes
    ticket: int
    serial: int = 0
    via: int = 0
    """The node to which the waiter's client is connected."""
    asked_at: float = 0.0
    expires_at: float = 0.0


class LockQueues:
    """`send` delivers a place to the node with this id, which may be this node."""

    def __init__(self, send: Callable[[int, Place], None]) -> None:
        self._send = send
        self._queues: dict[bytes, list[_Waiter]] = {}
        self._waiters: dict[tuple[bytes, bytes], _Waiter] = {}

    def __len__(self) -> int:
        """Return the number of waiters."""
        return len(self._waiters)

    def on_ask(self, via: int, ask: Ask, now: float, wall_ms: int) -> None:
        """Add, refresh or remove a waiter, and answer it unless it leaves."""
        for departed in ask.departed:
            if (gone := self._waiters.get((ask.name, departed))) is not None:
                self._remove(ask.name, [gone], now)
        waiter = self._waiters.get((ask.name, ask.waiter))
        if waiter is not None and ask.serial < waiter.serial:
            # A challenge has the serial 0. It needs the true place, since the answer to the waiter's poll may be lost.
            is_first = not ask.serial and self._queues[ask.name][0] is waiter
            self._send(via, Place(ask.waiter, ask.serial, waiter.ticket, is_first))
        elif ask.leaves:
            if waiter is not None:
                self._remove(ask.name, [waiter], now)
            elif queue := self._queues.get(ask.name):
                # A holder has released the lock, so it now matters whether the first waiter is alive.
                self._tell(ask.name, queue[0], now, is_roll_call=True)
        elif waiter is None and len(self) >= WAITERS_MAX:
            self._send(via, Place(ask.waiter, ask.serial, ask.ticket, is_first=True))  # It competes without a place.
        else:
            waiter = waiter or self._add(ask, wall_ms)
            waiter.serial, waiter.via, waiter.asked_at = ask.serial, via, now
            waiter.expires_at = now + POLL_S + GRACE_S
            self._tell(ask.name, waiter, now, is_blocked=ask.is_first and ask.waits)

    def tick(self, now: float) -> None:
        """Drop the waiters that have stopped asking."""
        for name, queue in list(self._queues.items()):
            was_first_silent = queue[0].expires_at <= now
            if silent := [waiter for waiter in queue if waiter.expires_at <= now]:
                self._remove(name, silent, now)
            if was_first_silent:
                # The same failure may have silenced many. Finding them together keeps their delays from adding up.
                for waiter in queue:
                    self._tell(name, waiter, now, is_roll_call=True)
            elif len(queue) > 1 and queue[0].asked_at + _CHECK_S <= now:
                self._tell(name, queue[0], now, is_roll_call=True)

    def _add(self, ask: Ask, wall_ms: int) -> _Waiter:
        queue = self._queues.setdefault(ask.name, [])
        waiter = _Waiter(ask.waiter, ask.ticket or max(1000 * wall_ms, queue[-1].ticket + 1 if queue else 1))
        self._waiters[ask.name, ask.waiter] = waiter
        bisect.insort(queue, waiter, key=_ORDER)
        return waiter

    def _remove(self, name: bytes, waiters: list[_Waiter], now: float) -> None:
        queue = self._queues[name]
        first = queue[0]
        for waiter in waiters:
            del self._waiters[name, waiter.id]
            del queue[bisect.bisect_left(queue, _ORDER(waiter), key=_ORDER)]
        if not queue:
            del self._queues[name]
        elif queue[0] is not first:
            self._tell(name, queue[0], now)

    def _tell(
        self, name: bytes, waiter: _Waiter, now: float, *, is_roll_call: bool = False, is_blocked: bool = False
    ) -> None:
        """Send a waiter its place. Unless it has nothing to do, it must ask again soon."""
        is_first = self._queues[name][0] is waiter
        if is_roll_call or (is_first and not is_blocked):
            waiter.expires_at = min(waiter.expires_at, now + FIRST_ASKS_S * is_first + GRACE_S)
        self._send(waiter.via, Place(waiter.id, waiter.serial, waiter.ticket, is_first, is_roll_call))


class StandbyQueues(LockQueues):
    """Copies of queues that other nodes keep. Their first waiters check that those nodes have not fallen behind."""

    def __init__(self, send: Callable[[int, Place], None]) -> None:
        super().__init__(send)
        self.departed: OrderedDict[bytes, tuple[bytes, ...]] = OrderedDict()
        """By lock: the latest waiters to have left. This outlasts the queue, which waiters join only after a delay."""

    def on_ask(self, via: int, ask: Ask, now: float, wall_ms: int) -> None:
        """Also follow a change of ticket: a waiter estimates its ticket until the real queue has answered."""
        waiter = self._waiters.get((ask.name, ask.waiter))
        if waiter is not None and not ask.leaves and waiter.ticket != ask.ticket:
            self._remove(ask.name, [waiter], now)
        super().on_ask(via, ask, now, wall_ms)

    def record_departure(self, name: bytes, waiter: bytes) -> None:
        """Remember a waiter that has left for good. One whose request was only cut off may still wait."""
        self.departed[name] = (*self.departed.pop(name, ()), waiter)[-DEPARTED_MAX:]
        if len(self.departed) > _DEPARTED_LOCKS_MAX:
            self.departed.popitem(last=False)
