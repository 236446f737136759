"""Completes gets and scans that have met a guard (X8), so that they return only committed values.

A locked key's value is in the key or, once the transaction has committed, in its anchor's decision. A read finds out
which without waiting for the coordinator.
"""

from typing import Final

from paxoskv.core import guard as guards
from paxoskv.core.guard import Guard, Lock
from paxoskv.core.operations import GET, LOCKED, OK, Operation
from paxoskv.core.rare_branches import RareBranch
from paxoskv.core.results import Result
from paxoskv.core.scan import InternalReply, PageBuilder, ScanOperation
from paxoskv.core.slots import key_slot
from paxoskv.transactions.blockers import Blockers
from paxoskv.transactions.results import UNANSWERED, is_error
from paxoskv.transactions.scheduler import Routine, Scheduler, Task


class _AnchorRead:
    """One get of an anchor for all reads that need it in an iteration. It returns the whole decision."""

    __slots__ = ("deadline", "found", "tasks")

    def __init__(self) -> None:
        self.deadline = 0.0
        self.found: tuple[Guard, Result] | None = None
        self.tasks: list[Task] = []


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
        result = yield from self.read(operation.key, operation.deadline, first, awaits_decision)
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

    def read(self, key: bytes, deadline: float, first: Result | None, awaits_decision: bool) -> Routine[Result]:
        """Return the key's committed value. With `awaits_decision`, an undecided lock is waited for (X19)."""
        while True:
            guard, result = self._split(key, first or (yield from self._get(key, deadline)))
            if guard.lock is None:
                return result
            first = None
            value = yield from self._read_through(key, guard.lock, result, deadline, awaits_decision)
            # A locked value cannot be deleted yet, and only its deletion makes it absent for all clocks (X16).
            if value is not None and (is_error(value) or not 0 != value.expires_at <= self._scheduler.wall_ms):
                return value
            if (failure := (yield from self._blockers.await_release(key, guard.lock.name, deadline))) is not None:
                return failure
            awaits_decision = False  # Any further lock was taken after this read began.

    def _read_through(
        self, key: bytes, lock: Lock, stored: Result, deadline: float, awaits_decision: bool
    ) -> Routine[Result | None]:
        """Return the committed value of a locked key, or None to wait for the lock."""
        anchor_lock = lock
        if lock.anchor:
            guard, result = yield from self._read_anchor(lock.anchor, deadline)
            if is_error(result):
                return result
            if guard.lock is None or guard.lock.name != lock.anchor_name:
                _REPEATS.hit()
                # Any new value was stored before the anchor's lock went. A later lock began during this read.
                return self._split(key, (yield from self._get(key, deadline)))[1]
            anchor_lock = guard.lock
        if not anchor_lock.decision:
            return None if awaits_decision else stored
        name, write, _ = guards.decode_decision(anchor_lock.decision).get(key, (0, None, ()))
        if write is None or name != lock.name:
            return stored
        _USES_DECISION.hit()
        if write.value is None:
            return Result(OK, None, 0)
        return Result(OK, write.value, write.version or name, write.expires_at)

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
        shared.found = guards.split((yield from self._get(anchor, shared.deadline)))
        for task in shared.tasks:
            self._scheduler.wake(task)

    def _split(self, key: bytes, result: Result) -> tuple[Guard, Result]:
        """Separate the guard from a get's result. If there is one, a watch may be waiting for it to go (X16)."""
        if result.status == LOCKED:
            self._blockers.monitor(key)
        return guards.split(result)

    def _get(self, key: bytes, deadline: float) -> Routine[Result]:
        return self._scheduler.execute(Operation(GET, key, deadline=deadline))
