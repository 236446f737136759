"""Runs the transactions of this node's clients, from admission to the answer."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from paxoskv.core import errors, guard
from paxoskv.core.limits import Capacity
from paxoskv.core.operations import GET, Operation
from paxoskv.core.results import Result
from paxoskv.transactions.attempt import READ_BYTES_MAX, Attempt, read_window
from paxoskv.transactions.committer import Committer, Verdict
from paxoskv.transactions.reads import Reads
from paxoskv.transactions.results import KEY_BUSY, OVERLOADED, definite, is_error, is_in_doubt
from paxoskv.transactions.scheduler import NEVER, Routine, Task
from paxoskv.transactions.services import Services
from paxoskv.transactions.transaction import KeyState, Outcome, Transaction, too_large

HOLD_S: Final = 0.05
"""How long a node keeps keys locked for a client's next request (X17)."""


@dataclass(eq=False, slots=True)
class _Hold:
    """Locks that wait for a client's next request."""

    task: Task
    successor: Transaction | None = None


class Coordinator:
    """The transactions of one node."""

    def __init__(self, services: Services, reads: Reads, capacity: Capacity) -> None:
        self.in_flight = 0
        self._services = services
        self._scheduler = services.scheduler
        self._reads = reads
        self._capacity = capacity
        self._keys = 0
        self._bytes = 0
        self._holds: dict[tuple[int, tuple[bytes, ...]], _Hold] = {}

    def begin(self, transaction: Transaction) -> None:
        """Start a transaction, or refuse it if the node has too many."""
        # Half of the engine's capacity is left for releases and single-key operations.
        if 2 * self._keys >= self._capacity.operations or self._bytes >= self._capacity.operation_bytes:
            self._scheduler.answer(transaction.operation, OVERLOADED)
            return
        self._count(transaction, 1)
        hold = self._holds.pop((transaction.hold, transaction.keys), None) if transaction.hold else None
        if hold is not None:
            hold.successor = None if transaction.begins_hold else transaction
            self._scheduler.wake(hold.task)
        if hold is None or transaction.begins_hold:
            self._scheduler.spawn(self._run(transaction))

    def _count(self, transaction: Transaction, sign: int) -> None:
        self.in_flight += sign
        self._keys += sign * len(transaction.keys)
        self._bytes += sign * transaction.size

    def _answer(self, transaction: Transaction, result: Result) -> None:
        self._count(transaction, -1)
        self._scheduler.answer(transaction.operation, result)

    def _run(self, transaction: Transaction) -> Routine[None]:
        services = self._services
        is_snapshot = transaction.is_read_only and (transaction.holds_only_if_needed or not transaction.begins_hold)
        if is_snapshot and (result := (yield from self._read_without_locks(transaction))) is not None:
            services.counters["snapshots"] += 1
            self._answer(transaction, result)
            return
        committer, number, timeout = Committer(services, transaction), 0, KEY_BUSY
        while self._scheduler.now < transaction.operation.deadline:
            attempt = Attempt(services, transaction, number)
            number += 1
            if (failure := (yield from attempt.lock_all())) is not None:
                verdict, timeout = Verdict(None if is_in_doubt(failure) else failure), definite(failure)
            elif not transaction.begins_hold or attempt.read_bytes > READ_BYTES_MAX:
                verdict = yield from self._evaluate_and_commit(transaction, attempt, committer)
            elif (held := (yield from self._read_held(transaction, attempt))) is None:
                verdict = Verdict(None)
            elif (successor := (yield from self._hold(transaction, held))) is None:
                yield from attempt.abort()
                return
            else:
                transaction, committer = successor, Committer(services, successor)
                verdict = yield from self._evaluate_and_commit(transaction, attempt, committer)
            timeout = self._explain(transaction, attempt, timeout)
            if verdict.result is not None:
                self._answer(transaction, self._explain(transaction, attempt, verdict.result))
            services.counters["aborts" if verdict.decision is None else "commits"] += 1
            yield from attempt.abort() if verdict.decision is None else attempt.finish(verdict.decision)
            if verdict.result is not None:
                return
        self._answer(transaction, timeout)

    def _explain(self, transaction: Transaction, attempt: Attempt, result: Result) -> Result:
        """Report a timeout after a conflict as contention. The replicas may have had almost no time to answer."""
        is_timeout = (
            result.status == errors.Unavailable.status and self._scheduler.now >= transaction.operation.deadline
        )
        return KEY_BUSY if is_timeout and attempt.has_met_conflict else result

    def _evaluate_and_commit(
        self, transaction: Transaction, attempt: Attempt, committer: Committer
    ) -> Routine[Verdict]:
        """Even an outcome without writes is committed, which shows that its reads were one snapshot (X4)."""
        if attempt.read_bytes > READ_BYTES_MAX:
            outcome: Outcome | None = too_large("read", READ_BYTES_MAX, transaction.remedy)
        else:
            outcome = yield from self._evaluate(transaction, attempt.states)
        return Verdict(KEY_BUSY) if outcome is None else (yield from committer.commit(attempt, outcome))

    def _evaluate(self, transaction: Transaction, states: Mapping[bytes, KeyState]) -> Routine[Outcome | None]:
        """Return the outcome, or None at the deadline."""
        scheduler, task = self._scheduler, self._scheduler.current
        outcomes: list[Outcome] = []

        def finish(outcome: Outcome) -> None:
            outcomes.append(outcome)
            if task.busy_since != NEVER:
                scheduler.wake(task)
                self._services.wake_driver()

        transaction.evaluate(dict(states), finish)
        if not outcomes:
            task.busy_since = scheduler.now
            yield from scheduler.wait(lambda: outcomes, transaction.operation.deadline)
            task.busy_since = NEVER
        return outcomes[0] if outcomes else None

    # Holds.

    def _read_held(self, transaction: Transaction, attempt: Attempt) -> Routine[Result | None]:
        """Return the answer to the request that begins a hold, or None if the attempt has been aborted."""
        is_intact = yield from attempt.is_intact()
        if isinstance(is_intact, Result):
            return is_intact
        return _result_of((yield from self._evaluate(transaction, attempt.states))) if is_intact else None

    def _hold(self, transaction: Transaction, result: Result) -> Routine[Transaction | None]:
        """Answer the request that begins a hold, and return the one that takes it over, if that comes in time."""
        self._answer(transaction, result)
        name = (transaction.hold, transaction.keys)
        if is_error(result) or name in self._holds:
            return None
        self._services.counters["holds"] += 1
        hold = self._holds[name] = _Hold(self._scheduler.current)
        if not (
            yield from self._scheduler.wait(lambda: self._holds.get(name) is not hold, self._scheduler.now + HOLD_S)
        ):
            del self._holds[name]
        return hold.successor

    # Snapshots.

    def _read_without_locks(self, transaction: Transaction) -> Routine[Result | None]:
        """Evaluate a read-only transaction on keys that are quiet. Returns None if it needs locks (X9)."""
        keys, deadline = transaction.keys, transaction.operation.deadline
        if len(keys) == 1:
            found: list[Result] | None = [(yield from self._reads.read(keys[0], deadline, None, False))]
        else:
            found = yield from self._read_quiet(keys, deadline)
            if found is not None and not is_error(found[-1]):
                versions = _versions(found)
                found = None  # Only one pass's values are counted as retained.
                found = yield from self._read_quiet(keys, deadline)
                # Versions never repeat, so every key had this value at a moment between the two passes.
                if found is not None and not is_error(found[-1]) and _versions(found) != versions:
                    found = None
        if found is None:
            return None
        if is_error(found[-1]):
            return definite(found[-1])
        states = {}
        for key, result in zip(keys, found, strict=True):
            assert not isinstance(result.value, int)
            states[key] = KeyState(result.value, result.version, result.expires_at, 0)
        return _result_of((yield from self._evaluate(transaction, states)))

    def _read_quiet(self, keys: tuple[bytes, ...], deadline: float) -> Routine[list[Result] | None]:
        """Read all keys, ending with an error if there is one. Returns None if a key is locked, absent or too much.

        An absent key has no version, so it may have existed between two reads.
        """
        found: list[Result] = []
        size = 0
        while (start := len(found)) < len(keys):
            gets = [Operation(GET, key, deadline=deadline) for key in keys[start : start + read_window(start, size)]]
            for each in (yield from self._scheduler.execute_all(gets)):
                seen, result = guard.split(each)
                found.append(result)
                if is_error(result):
                    return found
                if seen.lock is not None or type(result.value) is not bytes:
                    return None
                size += len(result.value)
            if size > READ_BYTES_MAX:
                return None
            if not self._services.may_retain(size):
                return [OVERLOADED]
        return found


def _versions(results: list[Result]) -> list[int]:
    return [result.version for result in results]


def _result_of(outcome: Outcome | None) -> Result:
    return KEY_BUSY if outcome is None else Result(outcome.status, outcome.value, 0)
