"""Waits for whatever blocks a key, a lock or the first place in its queue, and removes it if it is stuck (X15).

A waiter reads the key, and then probes the blocking node every few milliseconds. When that node denies or is silent,
the waiter reads again. Usually the blocker has just finished. If it is still there, the waiter removes it.
"""

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from paxoskv.core import guard as guards
from paxoskv.core.guard import Guard
from paxoskv.core.operations import GET, Operation
from paxoskv.core.results import Result
from paxoskv.transactions.claims import Claims
from paxoskv.transactions.probes import PLACE, LockProbes
from paxoskv.transactions.recovery import STEP_S_MAX, Recovery
from paxoskv.transactions.results import KEY_BUSY, is_error
from paxoskv.transactions.scheduler import Routine, Scheduler

_PROBE_S: Final = 0.005
# No client waits for a monitor, and most locks are gone before it looks.
_MONITOR_S: Final = 0.02
_MONITOR_RETRY_S: Final = 1.0


class _Blocker(NamedTuple):
    """A lock, or the first place in the queue of an unlocked key."""

    node: int
    name: int
    """The lock's name, or PLACE."""
    ticket: int
    attempt: int


def _blocker_of(guard: Guard) -> _Blocker:
    if guard.lock is not None:
        return _Blocker(guard.lock.node, guard.lock.name, 0, guard.lock.attempt)
    return _Blocker(guard.queue[0].node, PLACE, guard.queue[0].ticket, 0)


def _is_empty(guard: Guard) -> bool:
    return guard.lock is None and not guard.queue


class Blockers:
    """The waits of one node."""

    def __init__(self, node: int, scheduler: Scheduler, claims: Claims, probes: LockProbes, recovery: Recovery) -> None:
        self._node = node
        self._scheduler = scheduler
        self._claims = claims
        self._probes = probes
        self._recovery = recovery
        self._monitored: dict[bytes, bool] = {}
        """For each monitored key, whether a guard was met since its monitor last began to read."""

    def await_turn(
        self, key: bytes, deadline: float, is_write: bool, next_keys: Sequence[bytes] = ()
    ) -> Routine[Guard | Result]:
        """Wait until the owner of the key's claim should try again. Returns the last guard seen, or an error.

        That is also the case once the node has lost its place: the refusal will queue it again (X14).

        `next_keys` are those that the caller will lock afterwards. A failed transaction may have left a lock on each,
        and to find those one by one would take a probe's timeout apiece.
        """
        last = guards.UNGUARDED

        def is_over(guard: Guard) -> bool:
            nonlocal last
            last = guard
            is_open = guard.lock is None and (is_write or guard.next_node == self._node)
            return is_open or not guard.ticket_of(self._node)

        failure = yield from self._wait(
            key, deadline, is_over, lambda: self._claims.is_called(key), _PROBE_S, next_keys
        )
        return failure or last

    def await_release(self, key: bytes, name: int, deadline: float) -> Routine[Result | None]:
        """Wait until the key no longer has this lock. Returns None, or an error."""
        return self._wait(
            key, deadline, lambda guard: guard.lock is None or guard.lock.name != name, lambda: False, _PROBE_S
        )

    def await_decision(self, anchor: bytes, name: int, deadline: float) -> Routine[Result | None]:
        """Wait until an anchor's lock is decided or gone. Returns None, or an error."""

        def is_over(guard: Guard) -> bool:
            return guard.lock is None or guard.lock.name != name or bool(guard.lock.decision)

        return self._wait(anchor, deadline, is_over, lambda: False, _PROBE_S)

    def monitor(self, key: bytes) -> None:
        """Make sure that the key's guard goes away even if nobody waits for it (X16)."""
        if key not in self._monitored:
            self._scheduler.spawn(self._monitor(key))
        self._monitored[key] = True

    def _monitor(self, key: bytes) -> Routine[None]:
        scheduler, pause_s = self._scheduler, _MONITOR_S
        while self._monitored[key]:
            yield from scheduler.sleep(pause_s)
            self._monitored[key] = False
            failure = yield from self._wait(key, scheduler.now + STEP_S_MAX, _is_empty, lambda: False, _MONITOR_S)
            # A watch relies on this monitor to bring a committed value into the key, however long an outage lasts.
            self._monitored[key] |= failure is not None
            pause_s = _MONITOR_S if failure is None else min(2 * pause_s, _MONITOR_RETRY_S)
        del self._monitored[key]

    def _wait(
        self,
        key: bytes,
        deadline: float,
        is_over: Callable[[Guard], bool],
        stop: Callable[[], bool],
        interval_s: float,
        next_keys: Sequence[bytes] = (),
    ) -> Routine[Result | None]:
        """Read the key until `is_over` holds for its guard, which it must for an empty one, or `stop` is true."""
        scheduler, suspect = self._scheduler, None
        while not stop():
            if scheduler.now >= deadline:
                return KEY_BUSY
            result = yield from scheduler.execute(Operation(GET, key, deadline=deadline))
            if is_error(result):
                return result
            guard = guards.split(result)[0]
            if is_over(guard):
                break
            blocker = _blocker_of(guard)
            if blocker != suspect:
                suspect = blocker if (yield from self._follow(key, blocker, deadline, stop, interval_s)) else None
                continue
            suspect = None
            if guard.lock is not None:
                failure = yield from self._recovery.remove_lock(key, guard.lock, deadline, next_keys)
            else:
                failure = yield from self._recovery.remove_place(key, blocker.ticket, deadline)
            if failure is not None:
                return failure
        return None

    def _follow(
        self, key: bytes, blocker: _Blocker, deadline: float, stop: Callable[[], bool], interval_s: float
    ) -> Routine[bool]:
        """Probe a blocker until the key should be read again. Returns whether it has failed to confirm its progress."""
        scheduler = self._scheduler
        while True:
            is_stopped = yield from scheduler.wait(stop, min(scheduler.now + interval_s, deadline))
            if is_stopped or scheduler.now >= deadline:
                return False
            if not (yield from self._probes.ask(blocker.node, key, blocker.name, blocker.attempt, stop, deadline)):
                return True
            if blocker.name == PLACE:
                return False  # The node may have used its place and queued again, behind this one.
