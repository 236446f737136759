"""One attempt of a transaction: lock its keys, commit, and release them.

An attempt is identified by the name of its anchor's lock. It ends for good when that lock is removed. Until its Commit
is sent, it has changed no value, so every error is definite and it may simply be started again.
"""

from typing import Final

from paxoskv.core import guard, guard_operations
from paxoskv.core.guard import Decision
from paxoskv.core.guard_operations import Acquire, Commit, GuardOperation, Release
from paxoskv.core.limits import VALUE_BYTES_CEILING
from paxoskv.core.operations import GET, GUARD, LOCKED, OK, Operation
from paxoskv.core.results import Result
from paxoskv.transactions.probes import PLACE, UNNAMED
from paxoskv.transactions.results import KEY_BUSY, OVERLOADED, is_error, is_in_doubt
from paxoskv.transactions.scheduler import Routine
from paxoskv.transactions.services import Services
from paxoskv.transactions.transaction import KeyState, Transaction

READ_BYTES_MAX: Final = 2 * VALUE_BYTES_CEILING
"""Limit on the values that one transaction reads."""
# Keys that are locked or read at once.
_WINDOW_MAX: Final = 256
_WINDOW_MIN: Final = 8
_FIRST_READS: Final = 32
# What one round of locks may return at worst. An engine's output backlog limits only gets.
_ROUND_BYTES_MAX: Final = 256 * 1024 * 1024
_ATTEMPT_MAX: Final = 255


def read_window(count: int, read_bytes: int) -> int:
    """Return how many keys to read next, after `count` keys with this many bytes, so as not to far exceed the limit."""
    if count < _FIRST_READS:
        return _FIRST_READS
    return min((READ_BYTES_MAX - read_bytes) * count // (read_bytes + 1) + 1, _WINDOW_MAX)


class Attempt:
    """The locks of one attempt. The task that creates it must end it with `finish` or `abort`."""

    def __init__(self, services: Services, transaction: Transaction, number: int) -> None:
        self.states: dict[bytes, KeyState] = {}
        """The locked keys. Between rounds they are a prefix of the transaction's keys."""
        self.read_bytes = 0
        self.has_sent_commit = False
        self.has_met_conflict = False
        self._services = services
        self._transaction = transaction
        self._anchor = transaction.keys[0]
        self._claimed: list[bytes] = []
        self._task = services.scheduler.current
        self._task.attempt = min(number, _ATTEMPT_MAX)
        services.scheduler.retain(0)

    @property
    def name(self) -> int:
        """The name of the anchor's lock."""
        return self.states[self._anchor].next_version

    # Rounds 1 and 2.

    def lock_all(self) -> Routine[Result | None]:
        """Lock every key, even those that are only read (X3). Returns an error, or None.

        It also returns None once the values exceed READ_BYTES_MAX. The attempt waits only for a key above all that it
        holds, so there is no deadlock (X13).
        """
        services, keys, claimed = self._services, self._transaction.keys, self._claimed
        deadline, window = self._transaction.operation.deadline, _WINDOW_MAX
        while len(self.states) < len(keys) and self.read_bytes <= READ_BYTES_MAX:
            start = len(self.states)
            if len(claimed) == start:
                self.has_met_conflict |= keys[start] in services.claims.by_key
                if not (yield from services.claims.claim(keys[start], deadline)):
                    return KEY_BUSY
                claimed.append(keys[start])
            if start:
                if self._transaction.reads:
                    fitting = _ROUND_BYTES_MAX // services.value_bytes_max
                    window = min(window, fitting, read_window(start, self.read_bytes))
                for key in keys[start + 1 : start + window]:
                    if not services.claims.try_claim(key):
                        break
                    claimed.append(key)
            elif not self._transaction.is_read_only:
                yield from services.reports.await_delay()
            if (failure := (yield from self._lock_claimed(start))) is not None:
                return failure
            if not services.may_retain(self.read_bytes):
                return OVERLOADED
            if len(self.states) == len(claimed):
                window = min(2 * window, _WINDOW_MAX)
                continue
            window = max(len(self.states) - start, _WINDOW_MIN)
            # Only the first key of a round has queued this node. After another, the next round will.
            if len(self.states) == start and (failure := (yield from self._await_turn(keys[start]))) is not None:
                return failure
        return None

    def _lock_claimed(self, start: int) -> Routine[Result | None]:
        """Lock the claimed keys from `start` on. After a refusal, keep only the locks below it, and its claim."""
        services, keys = self._services, self._claimed[start:]
        work = services.probes.work
        anchor, anchor_name = (self._anchor, self.name) if start else (b"", 0)
        reads, deadline = self._transaction.reads, self._transaction.operation.deadline
        operations: list[Operation] = []
        for key in keys:
            request = Acquire(anchor, anchor_name, self._task.attempt, key in reads, not operations)
            operations.append(Operation(GUARD, key, guard_operations.encode(request), None, deadline))
            work[key, UNNAMED] = self._task
        services.claims.forget_call(keys[0])
        work[keys[0], PLACE] = self._task
        results = yield from services.scheduler.execute_all(operations)
        del work[keys[0], PLACE]
        failure, refused = None, len(keys)
        for position, (key, result) in enumerate(zip(keys, results, strict=True)):
            del work[key, UNNAMED]
            if result.status == OK:
                name, value = guard.granted(result)
                self.states[key] = KeyState(value, result.version, result.expires_at, name)
                self.read_bytes += len(value or b"")
                work[key, name] = self._task
            elif result.status == LOCKED:
                refused, self.has_met_conflict = min(refused, position), True
            else:
                failure = result
                if is_in_doubt(result):
                    services.blockers.monitor(key)
        if failure is None and refused < len(keys):
            services.counters["conflicts"] += 1
            failure = yield from self._release(start + refused + 1, {})
        return failure

    def _await_turn(self, key: bytes) -> Routine[Result | None]:
        services = self._services
        services.probes.work[key, PLACE] = self._task
        found = yield from services.blockers.await_turn(key, self._transaction.operation.deadline, False)
        del services.probes.work[key, PLACE]
        if isinstance(found, Result):
            services.blockers.monitor(key)  # The node may still have a place.
            return found
        return None

    def is_intact(self) -> Routine[bool | Result]:
        """Return whether all locks are still held (X4), or an error."""
        get = Operation(GET, self._anchor, deadline=self._transaction.operation.deadline)
        found, result = guard.split((yield from self._services.scheduler.execute(get)))
        return result if is_error(result) else found.lock is not None and found.lock.name == self.name

    # Round 3.

    def commit(self, request: Commit, retry: bytes, deadline: float) -> Routine[Result]:
        """Send one copy of the Commit."""
        self.has_sent_commit = True
        operation = Operation(GUARD, self._anchor, guard_operations.encode(request), None, deadline, retry=retry)
        return self._services.scheduler.execute(operation)

    # Rounds 4 and 5.

    def finish(self, decision: Decision) -> Routine[None]:
        """Release the keys of a committed attempt, with their new values."""
        if not decision:
            self._forget_lock(self._anchor)  # The Commit has released it.
            self._services.claims.release(self._claimed.pop(0))
            yield from self._release(0, decision)
        elif (yield from self._release(1, decision)) is None:
            yield from self._release_anchor(Release(self.name, is_finished=True))
        else:
            self._abandon()  # The decision must stay until every key has its value (X7).

    def abort(self) -> Routine[None]:
        """Release the keys of an attempt that is not known to have committed."""
        # A Commit in flight could still succeed, so the anchor goes first (X5).
        if self.has_sent_commit and (yield from self._services.recovery.resolve(self._anchor, self.name)) is not None:
            self._abandon()
        else:
            yield from self._release(0, {})

    def _release(self, start: int, decision: Decision) -> Routine[Result | None]:
        """Give up the locks and claims from position `start` on. Returns an error if a lock may be left."""
        services, keys = self._services, self._claimed[start:]
        requests: dict[bytes, GuardOperation] = {}
        for key in keys:
            if (state := self.states.get(key)) is not None:
                requests[key] = Release(state.next_version, decision[key][1] if key in decision else None)
        failure = yield from services.recovery.submit_all(requests)
        for key in keys:
            if key in requests:
                self._forget_lock(key)
                if failure is not None:
                    services.blockers.monitor(key)
            services.claims.release(key)
        del self._claimed[start:]
        return failure

    def _release_anchor(self, request: Release) -> Routine[None]:
        # The next claimant's operation will be evaluated after this one, so it need not wait for the result.
        self._services.claims.release(self._claimed.pop())
        if (yield from self._services.recovery.submit_all({self._anchor: request})) is not None:
            self._services.blockers.monitor(self._anchor)
        self._forget_lock(self._anchor)

    def _abandon(self) -> None:
        """Leave the remaining locks to recovery."""
        for key in self._claimed:
            if key in self.states:
                self._forget_lock(key)
                self._services.blockers.monitor(key)
            self._services.claims.release(key)
        self._claimed.clear()

    def _forget_lock(self, key: bytes) -> None:
        state = self.states.pop(key)
        self.read_bytes -= len(state.value or b"")
        del self._services.probes.work[key, state.next_version]
