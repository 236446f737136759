"""Removes locks: a coordinator's own, and those of a transaction whose coordinator seems to have failed.

Every step names its lock, so any number of nodes may do this at once, and at any time.
"""

from collections.abc import Mapping, Sequence
from typing import Final

from paxoskv.core import guard, guard_operations
from paxoskv.core.guard import Decision, Lock
from paxoskv.core.guard_operations import Evict, GuardOperation, Release
from paxoskv.core.operations import GET, GUARD, LOCKED, OK, Operation
from paxoskv.core.rare_branches import RareBranch
from paxoskv.core.results import Result
from paxoskv.transactions.probes import LockProbes
from paxoskv.transactions.results import KEY_BUSY, definite, is_error, is_in_doubt
from paxoskv.transactions.scheduler import Routine, Scheduler, Task

STEP_S_MAX: Final = 3.0
"""The timeout of an operation that no client waits for."""
_FINISHES: Final = RareBranch("recovery finishes a decided transaction", "transactions")
_FINISHES_GROUP: Final = RareBranch("recovery finishes a group", "transactions")
_SENDS_MAX: Final = 3
_READS_MAX: Final = 256


class _Resolution:
    """A recovery in progress. All of this node's tasks that meet one transaction's locks share it."""

    __slots__ = ("error", "is_done", "resolver", "tasks")

    resolver: Task

    def __init__(self) -> None:
        self.is_done = False
        self.error: Result | None = None
        self.tasks: list[Task] = []


class Recovery:
    """Each routine returns None on success, and otherwise an error for a client that was waiting for the key."""

    def __init__(self, scheduler: Scheduler, probes: LockProbes, counters: dict[str, int]) -> None:
        self._scheduler = scheduler
        self._probes = probes
        self._counters = counters
        self._running: dict[tuple[bytes, int], _Resolution] = {}

    def remove_lock(
        self, key: bytes, lock: Lock, deadline: float, next_keys: Sequence[bytes] = ()
    ) -> Routine[Result | None]:
        """Abort or finish the lock's transaction, and then remove the lock (X5), and any that it has on `next_keys`."""
        anchor, name = (lock.anchor, lock.anchor_name) if lock.anchor else (key, lock.name)
        if (failure := (yield from self._await_resolution(anchor, name, deadline))) is not None:
            return failure
        # The anchor's lock is gone, so a lock that is still there will never have a value (X7).
        releases: dict[bytes, GuardOperation] = {key: Release(lock.name)} if lock.anchor else {}
        for start in range(0, len(next_keys), _READS_MAX):
            gets = [Operation(GET, each, deadline=deadline) for each in next_keys[start : start + _READS_MAX]]
            for get, result in zip(gets, (yield from self._scheduler.execute_all(gets, False)), strict=True):
                other = guard.split(result)[0].lock
                if other is not None and (other.anchor, other.anchor_name) == (anchor, name):
                    releases[get.key] = Release(other.name)
        return (yield from self.submit_all(releases, deadline))

    def remove_place(self, key: bytes, ticket: int, deadline: float) -> Routine[Result | None]:
        """Remove a node from the key's queue."""
        self._counters["evictions"] += 1
        return (yield from self.submit_all({key: Evict(ticket)}, deadline))

    def _await_resolution(self, anchor: bytes, name: int, deadline: float) -> Routine[Result | None]:
        scheduler = self._scheduler
        resolution = self._running.get((anchor, name))
        if resolution is None:
            self._counters["recoveries"] += 1
            resolution = self._running[anchor, name] = _Resolution()
            resolution.resolver = scheduler.spawn(self._resolve_for(resolution, anchor, name))
        resolution.tasks.append(scheduler.current)
        is_done = yield from scheduler.wait_behind((resolution.resolver,), lambda: resolution.is_done, deadline)
        return resolution.error if is_done else KEY_BUSY

    def _resolve_for(self, resolution: _Resolution, anchor: bytes, name: int) -> Routine[None]:
        resolution.error = yield from self.resolve(anchor, name)
        resolution.is_done = True
        del self._running[anchor, name]
        for task in resolution.tasks:
            self._scheduler.wake(task)

    def resolve(self, anchor: bytes, name: int) -> Routine[Result | None]:
        """Remove an anchor's lock. That aborts an undecided transaction; a decided one is finished first."""
        result = (yield from self._execute_all({anchor: Release(name)}, 0.0))[anchor]
        if result.status != LOCKED:
            return self._conclude(anchor, result)
        _FINISHES.hit()
        assert type(result.value) is bytes
        decision = guard.decode_decision(result.value)
        if any([change.receipts for change in decision.values()]):
            _FINISHES_GROUP.hit()
        others = {key: release_of(key, each.name, decision) for key, each in decision.items() if key != anchor}
        failure = yield from self.submit_all(others)
        return failure or (yield from self.submit_all({anchor: release_of(anchor, name, decision, is_finished=True)}))

    def submit_all(self, requests: Mapping[bytes, GuardOperation], deadline: float = 0.0) -> Routine[Result | None]:
        """Run one Release or Evict for each key. Success means that every one has a definite answer (X7)."""
        failure = None
        for key, result in (yield from self._execute_all(requests, deadline)).items():
            failure = self._conclude(key, result) or failure
        return failure

    def _execute_all(self, requests: Mapping[bytes, GuardOperation], deadline: float) -> Routine[dict[bytes, Result]]:
        """Return each key's result. The requests are idempotent, so those whose result is lost are sent again."""
        scheduler, keys = self._scheduler, list(requests)
        deadline = deadline or scheduler.now + STEP_S_MAX
        results: dict[bytes, Result] = {}
        for _ in range(_SENDS_MAX):
            operations = [Operation(GUARD, key, guard_operations.encode(requests[key]), None, deadline) for key in keys]
            results.update(zip(keys, (yield from scheduler.execute_all(operations)), strict=True))
            keys = [key for key in keys if is_in_doubt(results[key])]
            if not keys or scheduler.now >= deadline:
                break
        return results

    def _conclude(self, key: bytes, result: Result) -> Result | None:
        if is_error(result):
            return definite(result)
        if result.status != OK:
            return KEY_BUSY  # A decided lock has this name too, which takes a disk that has lost the first one.
        self._probes.announce_turn(result.expires_at, key)
        return None


def release_of(key: bytes, name: int, decision: Decision, is_finished: bool = False) -> Release:
    """Return the operation that removes a key's lock, and gives the key what the decision has for it."""
    change = decision.get(key)
    return (
        Release(name, None, is_finished)
        if change is None
        else Release(name, change.write, is_finished, change.receipts)
    )
