"""Completes gets and scans that have met a guard (X8), so that they return only committed values.

A locked key's value is in the key or, once the transaction has committed, in its anchor's decision. A read finds out
which without waiting for the coordinator, unless the lock is marked (X29).
"""

from collections.abc import Collection, Sequence
from enum import Enum
from typing import Final

from paxoskv.core import guard as guards
from paxoskv.core.guard import Guard, Lock
from paxoskv.core.operations import GET, LOCKED, OK, Operation
from paxoskv.core.rare_branches import RareBranch
from paxoskv.core.results import Result
from paxoskv.core.scan import InternalReply, PageBuilder, ScanOperation
from paxoskv.core.slots import key_slot
from paxoskv.core.stamps import Stamp, StampedGet
from paxoskv.transactions.blockers import Blockers
from paxoskv.transactions.results import UNANSWERED, is_error
from paxoskv.transactions.scheduler import NEVER, Routine, Scheduler, Task


class _AnchorRead:
    """One get of an anchor for all reads that need it in an iteration. It returns the whole decision."""

    __slots__ = ("deadline", "found", "tasks")

    def __init__(self) -> None:
        self.deadline = 0.0
        self.found: tuple[Guard, Result] | None = None
        self.tasks: list[Task] = []


class _Undecided(Enum):
    """What a read does if its key's lock is not decided yet."""

    IGNORE = 0
    WAIT = 1
    GIVE_UP = 2


# A healthy transaction is decided within a few rounds, long before a probe would tell. So a waiting read first polls
# the anchor, with these pauses in between.
_POLL_PAUSES_S: Final[tuple[float, ...]] = (0.0, 0.0, 0.0, 0.0005, 0.001, 0.002)
# How long a check tries to read the anchor of another transaction's lock.
_ANCHOR_S_MIN: Final = 0.025
_ANCHOR_ROUNDS: Final = 16
_DELETED: Final = Result(OK, None, 0)
"""The result for a key that a decision deletes."""

_AWAITS_DECISION: Final = RareBranch("read waits for a decision", "transactions")
_GIVES_UP: Final = RareBranch("check meets an undecided marked lock", "transactions")
_USES_DECISION: Final = RareBranch("read returns a value from a decision", "transactions")
_REPEATS: Final = RareBranch("read repeats after the anchor is released", "transactions")


class Reads:
    """The reads of one node."""

    def __init__(self, scheduler: Scheduler, blockers: Blockers, page_bytes: int) -> None:
        self.in_flight = 0
        self._scheduler = scheduler
        self._blockers = blockers
        self._page_bytes = page_bytes
        self._unsent: dict[bytes, _AnchorRead] = {}

    def start(self, operation: Operation, first: Result | None, awaits_decision: bool = False) -> None:
        """Answer a get. `first` is the engine's result for it, if it has one."""
        self.in_flight += 1
        self._scheduler.spawn(self._answer(operation, first, awaits_decision))

    def _answer(self, operation: Operation, first: Result | None, awaits_decision: bool) -> Routine[None]:
        result = yield from self.read(operation, first, awaits_decision)
        self.in_flight -= 1
        if type(operation.reply) is InternalReply:
            operation.reply.answered(operation, result)
        else:
            self._scheduler.answer(operation, result)

    def complete_page(self, operation: ScanOperation) -> None:
        """Read the page's guarded keys, and build it again with their values."""
        known = [(item.key, (item.value or b"", item.version, item.expires_at)) for item in operation.items]
        keys = sorted([*known, *[(key, None) for key in operation.guarded]], key=lambda each: each[0])
        operation.done = False
        PageBuilder(
            operation,
            keys,
            operation.following,
            self._page_bytes,
            lambda get: self.start(get, None, operation.awaits_decisions),
            self._scheduler.answer,
            # If a key cannot be read, its anchor's shard is to blame. A watch then leaves out as little as it can.
            shard_of=lambda key: 1 << key_slot(key),
        ).advance()

    def read(self, get: Operation, first: Result | None, awaits_decision: bool) -> Routine[Result]:
        """Return the key's committed value, and set the stamp of a `StampedGet`.

        It waits for the decision of a marked lock (X29), and with `awaits_decision` for that of any lock (X19).
        """
        has_waited = False
        while True:
            guard, result = self._split(get.key, first or (yield from self._get(get)))
            if (lock := guard.lock) is None:
                return result
            # After a wait, any further lock was taken after this read began.
            waits = (awaits_decision or lock.is_marked) and not has_waited
            value = yield from self._read_through(get, lock, result, _Undecided.WAIT if waits else _Undecided.IGNORE)
            assert value is not None
            # A pinned stamp must come from the key. In Raft mode, the Release would make the decision's look changed.
            needs_pin = value is _DELETED and isinstance(get, StampedGet) and get.pins and not has_waited
            if is_error(value) or not (needs_pin or self._has_expired(value)):
                return value
            if (failure := (yield from self._blockers.await_release(get.key, lock.name, get.deadline))) is not None:
                return failure
            first, has_waited = None, True

    def read_for_checks(self, gets: Sequence[StampedGet], locked: Collection[bytes]) -> Routine[list[Result | None]]:
        """Return the keys' committed versions, or None for those that a get would have to wait for (X30).

        The caller's own locks are on the keys in `locked`, whose stored versions therefore count.
        """
        scheduler, task = self._scheduler, self._scheduler.current
        results: list[Result | None] = []
        unfinished: set[int] = set()

        def finish(position: int, lock: Lock, stored: Result) -> Routine[None]:
            undecided = _Undecided.GIVE_UP if lock.is_marked else _Undecided.IGNORE
            # The lock's anchor may be in a failed shard that the other members of the caller's group do not need.
            get, patience_s = gets[position], max(_ANCHOR_S_MIN, _ANCHOR_ROUNDS * scheduler.latency_s)
            get.deadline = min(get.deadline, scheduler.now + patience_s)
            value = yield from self._read_through(get, lock, stored, undecided)
            is_known = value is not None and not is_error(value) and not self._has_expired(value)
            results[position] = guards.without_value(value) if value is not None and is_known else None
            unfinished.remove(position)
            scheduler.wake(task)

        firsts = yield from scheduler.execute_all(gets, False)
        for get, first in zip(gets, firsts, strict=True):
            guard, result = guards.split(first) if get.key in locked else self._split(get.key, first)
            if guard.lock is not None and get.key not in locked:
                unfinished.add(len(results))
                scheduler.spawn(finish(len(results), guard.lock, result))
            results.append(result)
        task.busy_since = scheduler.now  # They wait only for the engine, so a stall must show in probes (X15).
        yield from scheduler.wait(lambda: not unfinished, NEVER)
        task.busy_since = NEVER
        return results

    def _has_expired(self, value: Result) -> bool:
        # A locked value cannot be deleted yet, and only its deletion makes it absent for all clocks (X16).
        return not is_error(value) and 0 != value.expires_at <= self._scheduler.wall_ms

    def _read_through(
        self, get: Operation, lock: Lock, stored: Result, undecided: _Undecided
    ) -> Routine[Result | None]:
        """Return the committed value of a locked key, or None after giving up."""
        key, anchor, anchor_name = get.key, lock.anchor or get.key, lock.anchor_name if lock.anchor else lock.name
        guard, result = (yield from self._read_anchor(anchor, get.deadline)) if lock.anchor else (Guard(lock), stored)
        if undecided is not _Undecided.IGNORE and _is_undecided(guard, anchor_name):
            if undecided is _Undecided.GIVE_UP:
                _GIVES_UP.hit()
                return None
            guard, result = yield from self._await_decision(anchor, anchor_name, get.deadline)
            if not lock.anchor:
                # That was a read of the key itself, and lacks only the stamp of an absent one.
                if result.version or is_error(result) or not isinstance(get, StampedGet):
                    return result
                guard = guards.UNGUARDED
        if is_error(result):
            return result
        if guard.lock is None or guard.lock.name != anchor_name:
            _REPEATS.hit()
            # Any new value was stored before the anchor's lock went. A later lock began during this read.
            return self._split(key, (yield from self._get(get)))[1]
        name, write, _ = guards.decode_decision(guard.lock.decision).get(key, (0, None, ()))
        if write is None or name != lock.name:
            return stored
        _USES_DECISION.hit()
        version = write.version or name
        if write.value is not None:
            return Result(OK, write.value, version, write.expires_at)
        if isinstance(get, StampedGet) and get.stamp is not None:
            # It must be exact: an earlier read under the same lock may have a `future` above this version.
            get.stamp = Stamp(get.stamp.epoch, version, version, True)
        return _DELETED

    def _await_decision(self, anchor: bytes, name: int, deadline: float) -> Routine[tuple[Guard, Result]]:
        """Return a read of the anchor that has found its lock decided or gone, or that has failed."""
        _AWAITS_DECISION.hit()
        for pause_s in _POLL_PAUSES_S:
            yield from self._scheduler.sleep(pause_s)
            found = yield from self._read_anchor(anchor, deadline)
            if not _is_undecided(found[0], name):
                return found
        if (failure := (yield from self._blockers.await_decision(anchor, name, deadline))) is not None:
            return guards.UNGUARDED, failure
        return (yield from self._read_anchor(anchor, deadline))

    def _read_anchor(self, anchor: bytes, deadline: float) -> Routine[tuple[Guard, Result]]:
        scheduler = self._scheduler
        shared = self._unsent.get(anchor)
        if shared is None:
            shared = self._unsent[anchor] = _AnchorRead()
            scheduler.spawn(self._run_anchor_read(anchor, shared))
        shared.deadline = max(shared.deadline, deadline)
        shared.tasks.append(scheduler.current)
        yield from scheduler.wait(lambda: shared.found, deadline)
        return shared.found or (guards.UNGUARDED, UNANSWERED)

    def _run_anchor_read(self, anchor: bytes, shared: _AnchorRead) -> Routine[None]:
        del self._unsent[anchor]  # A read that joined from now on could miss a Commit that preceded it (X8).
        shared.found = guards.split(
            (yield from self._scheduler.execute(Operation(GET, anchor, deadline=shared.deadline)))
        )
        for task in shared.tasks:
            self._scheduler.wake(task)

    def _split(self, key: bytes, result: Result) -> tuple[Guard, Result]:
        """Separate the guard from a get's result. If there is one, a watch may be waiting for it to go (X16)."""
        if result.status == LOCKED:
            self._blockers.monitor(key)
        return guards.split(result)

    def _get(self, get: Operation) -> Routine[Result]:
        """Send a copy of a get to the engine. The original gets its stamp."""
        if not isinstance(get, StampedGet):
            return (yield from self._scheduler.execute(Operation(GET, get.key, deadline=get.deadline)))
        copy = StampedGet(get.key, get.deadline, get.pins)
        result = yield from self._scheduler.execute(copy)
        get.stamp = copy.stamp
        return result


def _is_undecided(guard: Guard, name: int) -> bool:
    return guard.lock is not None and guard.lock.name == name and not guard.lock.decision
