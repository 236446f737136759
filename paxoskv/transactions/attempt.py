"""One attempt of a transaction: lock its keys, commit, and release them.

An attempt is identified by the name of its anchor's lock. It ends for good when that lock is removed. Until its Commit
is sent, it has changed no value, so every error is definite and it may simply be started again.
"""

from bisect import insort
from collections.abc import Callable, Collection, Mapping
from typing import Final, NamedTuple

from paxoskv.core import guard, guard_operations, receipts
from paxoskv.core.guard import Decision
from paxoskv.core.guard_operations import Acquire, Commit, GuardOperation, Release, Reserve
from paxoskv.core.operations import GET, GUARD, ID_USED, LOCKED, OK, Operation
from paxoskv.core.results import Result
from paxoskv.core.transaction import READ_BYTES_MAX
from paxoskv.transactions.probes import PLACE, UNNAMED
from paxoskv.transactions.recovery import release_of
from paxoskv.transactions.results import KEY_BUSY, OVERLOADED, is_error, is_in_doubt
from paxoskv.transactions.scheduler import Routine
from paxoskv.transactions.services import Services
from paxoskv.transactions.transaction import FoundKey, Transaction

# Keys that are locked or read at once.
_WINDOW_MAX: Final = 256
_WINDOW_MIN: Final = 8
_FIRST_READS: Final = 128
# What one round of locks may return at worst. An engine's output backlog limits only gets.
_ROUND_BYTES_MAX: Final = 256 * 1024 * 1024
_ATTEMPT_MAX: Final = 255
_RESERVE: Final = guard_operations.encode(Reserve())


class GroupNeeds(NamedTuple):
    """What a group needs from its keys besides their locks."""

    ids: Mapping[bytes, tuple[bytes, ...]]
    """The operation ids to check (X24)."""
    spare_versions: Mapping[bytes, int]
    """How many versions to reserve beyond the lock's name (X26)."""
    reports_used_ids: bool = False
    marked: Collection[bytes] = ()


_NO_NEEDS: Final = GroupNeeds({}, {})


def round_keys_max(value_bytes_max: int) -> int:
    """Return how many keys may be locked and read in one round, whatever their values."""
    return min(_WINDOW_MAX, _ROUND_BYTES_MAX // value_bytes_max)


def read_window(count: int, read_bytes: int) -> int:
    """Return how many keys to read next, after `count` keys with this many bytes, so as not to far exceed the limit."""
    if count < _FIRST_READS:
        return _FIRST_READS
    return min((READ_BYTES_MAX - read_bytes) * count // (read_bytes + 1) + 1, _WINDOW_MAX)


class TransactionAttempt:
    """The locks of one attempt. The task that creates it must end it with `finish` or `abort`."""

    def __init__(
        self, services: Services, transaction: Transaction, number: int, needs: GroupNeeds = _NO_NEEDS
    ) -> None:
        self.states: dict[bytes, FoundKey] = {}
        """The locked keys. Between the rounds of `lock_all` they are a prefix of the transaction's keys."""
        self.reserved: dict[bytes, list[int]] = {}
        """The ascending versions that were reserved under a key's lock."""
        self.used_ids: dict[bytes, Mapping[bytes, Result | None]] = {}
        """By key: the ids that must not commit here. Their results are None without `reports_used_ids`."""
        self.refused: set[bytes] = set()
        """The keys that `try_lock_all` has asked for in vain."""
        self.read_bytes = 0
        self.has_sent_commit = False
        self.has_met_conflict = False
        self.marked = frozenset(needs.marked or transaction.marked_keys())
        self._services = services
        self._transaction = transaction
        self._needs = needs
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
        """Lock every key, even one that it only reads (X3). Returns an error, or None.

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
                    window = min(window, round_keys_max(services.value_bytes_max), read_window(start, self.read_bytes))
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

    def try_lock_all(self) -> Routine[None]:
        """Lock the keys that are free, in two rounds. It never waits for a lock, so it need not keep to their order."""
        claims, keys = self._services.claims, self._transaction.keys
        if not self._transaction.is_read_only:
            yield from self._services.reports.await_delay()
        for wanted in (keys[:1], keys[1:]):
            claimed = [key for key in wanted if claims.try_claim(key)]
            yield from self._acquire(claimed, False)
            for key in claimed:
                if key in self.states:
                    self._claimed.append(key)
                else:
                    claims.release(key)
            self.refused.update([key for key in wanted if key not in self.states])
            if not self.states:
                return

    def _lock_claimed(self, start: int) -> Routine[Result | None]:
        """Lock the claimed keys from `start` on. After a refusal, keep only the locks below it, and its claim."""
        services, keys = self._services, self._claimed[start:]
        work = services.probes.work
        services.claims.forget_call(keys[0])
        work[keys[0], PLACE] = self._task
        failure = yield from self._acquire(keys, True)
        del work[keys[0], PLACE]
        if failure is None and len(self.states) < len(self._claimed):
            refused = next(position for position, key in enumerate(keys) if key not in self.states)
            failure = yield from self._release(start + refused + 1, {})
        return failure

    def _acquire(self, keys: list[bytes], waits: bool) -> Routine[Result | None]:
        """Run one round of Acquires, and return any error. With `waits`, a refusal of the first key queues the node."""
        services, (ids, spare_versions, reports, _) = self._services, self._needs
        work = services.probes.work
        anchor, anchor_name = (self._anchor, self.name) if self.states else (b"", 0)
        reads, deadline = self._transaction.reads, self._transaction.operation.deadline
        operations: list[Operation] = []
        for key in keys:
            queues, is_marked = waits and not operations, key in self.marked
            request = Acquire(
                anchor, anchor_name, self._task.attempt, key in reads, queues, ids.get(key, ()), reports, is_marked
            )
            operations.append(Operation(GUARD, key, guard_operations.encode(request), None, deadline))
            work[key, UNNAMED] = self._task
        reserving = [key for key in keys for _ in range(spare_versions.get(key, 0))] if spare_versions else []
        operations += [Operation(GUARD, key, _RESERVE, None, deadline) for key in reserving]
        results = yield from services.scheduler.execute_all(operations)
        failure, is_refused = None, False
        for key, result in zip(keys, results, strict=False):
            del work[key, UNNAMED]
            if result.status in (OK, ID_USED):
                self._record_lock(key, result)
            elif result.status == LOCKED:
                is_refused = self.has_met_conflict = True
            else:
                failure = result
                if is_in_doubt(result):
                    services.blockers.monitor(key)
        for key, result in zip(reserving, results[len(keys) :], strict=True):
            # A step before the lock could precede another writer's, and so could not be used after it (X26).
            if result.status == OK and key in self.states and result.version > self.states[key].next_version:
                insort(self.reserved.setdefault(key, []), result.version)
        services.counters["conflicts"] += is_refused and failure is None
        return failure

    def _record_lock(self, key: bytes, result: Result) -> None:
        if result.status == ID_USED and self._needs.reports_used_ids:
            result, self.used_ids[key] = receipts.split_report(result)
        elif result.status == ID_USED:
            self.used_ids[key] = dict.fromkeys(self._needs.ids[key])
        name, value = guard.granted(result)
        self.states[key] = FoundKey(value, result.version, result.expires_at, name)
        self.read_bytes += len(value or b"")
        self._services.probes.work[key, name] = self._task

    def _await_turn(self, key: bytes) -> Routine[Result | None]:
        services = self._services
        services.probes.work[key, PLACE] = self._task
        next_keys = self._transaction.keys[len(self.states) + 1 :]
        found = yield from services.blockers.await_turn(key, self._transaction.operation.deadline, False, next_keys)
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

    def finish(self, decision: Decision, on_free: Callable[[], None]) -> Routine[None]:
        """Release the keys of a committed attempt, with their new values. `on_free` comes before the last round."""
        if not decision:
            self._forget_lock(self._anchor)  # The Commit has released it.
            self._services.claims.release(self._claimed.pop(0))
            yield from self._release(0, decision)
        elif (yield from self._release(1, decision)) is None:
            on_free()
            yield from self._release_anchor(release_of(self._anchor, self.name, decision, is_finished=True))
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
                requests[key] = release_of(key, state.next_version, decision)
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
        self.reserved.pop(key, None)
        self.read_bytes -= len(state.value or b"")
        del self._services.probes.work[key, state.next_version]
