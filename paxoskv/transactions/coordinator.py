"""Runs the transactions of this node's clients, from admission to the answer."""

from collections.abc import Callable
from dataclasses import dataclass, replace

from paxoskv.core import errors
from paxoskv.core.limits import Capacity
from paxoskv.core.results import Result
from paxoskv.core.transaction import HOLD_MS_MAX, HOLD_MS_MIN, READ_BYTES_MAX
from paxoskv.transactions import checks
from paxoskv.transactions.attempt import TransactionAttempt, round_keys_max
from paxoskv.transactions.caller import Caller
from paxoskv.transactions.committer import Committer, Verdict
from paxoskv.transactions.group import GroupCommit
from paxoskv.transactions.members import Group, Member
from paxoskv.transactions.queue import Queue
from paxoskv.transactions.results import KEY_BUSY, NO_ROOM, OVERLOADED, definite, is_error, is_in_doubt, result_of
from paxoskv.transactions.scheduler import Routine, Task
from paxoskv.transactions.services import Services
from paxoskv.transactions.snapshots import read_without_locks
from paxoskv.transactions.transaction import Grouping, Outcome, Transaction, too_large


@dataclass(eq=False, slots=True)
class _Hold:
    """Locks that wait for a client's next request."""

    task: Task
    member: Member
    successor: Transaction | None = None


class Coordinator:
    """The transactions of one node."""

    def __init__(self, services: Services, capacity: Capacity) -> None:
        self.in_flight = 0
        keys_max = round_keys_max(services.value_bytes_max)
        self.queue = Queue(services.scheduler, services.claims, keys_max, self._run, self._answer_member)
        self._services = services
        self._scheduler = services.scheduler
        self._capacity = capacity
        self._keys = 0
        self._bytes = 0
        self._holds: dict[int, _Hold] = {}

    def begin(self, transaction: Transaction) -> None:
        """Start a transaction, or refuse it if the node has too many."""
        # Half of the engine's capacity is left for releases and single-key operations.
        if 2 * self._keys >= self._capacity.operations or self._bytes >= self._capacity.operation_bytes:
            self._scheduler.answer(transaction.operation, OVERLOADED)
            return
        self._count(transaction, 1)
        if (hold := self._holds.pop(transaction.hold, None)) is not None:
            self._scheduler.wake(hold.task)
        if hold is not None and not transaction.begins_hold:
            held = hold.member.transaction
            if transaction.keys == held.keys and (held.expects_checks or not transaction.marked_keys()):
                hold.successor = transaction
            else:
                # It needs other locks, or marks. At the end of the queue, it would find that its reads are out of date.
                self.queue.add(Member(transaction, hold.member.number))
            return
        may_skip_hold = transaction.holds_only_if_needed and not self.queue.is_in_use(transaction.keys)
        if transaction.is_read_only and (may_skip_hold or not transaction.begins_hold):
            self._scheduler.spawn(self._try_snapshot(transaction))
        else:
            self.queue.add(Member(transaction))

    def _count(self, transaction: Transaction, sign: int) -> None:
        self.in_flight += sign
        self._keys += sign * (len(transaction.keys) + len(transaction.checks))
        self._bytes += sign * transaction.size

    def _answer(self, transaction: Transaction, result: Result) -> None:
        self._count(transaction, -1)
        self._scheduler.answer(transaction.operation, result)

    def _answer_member(self, member: Member, result: Result) -> None:
        member.is_answered = True
        self._answer(member.transaction, result)

    def _try_snapshot(self, transaction: Transaction) -> Routine[None]:
        if (result := (yield from read_without_locks(self._services, transaction))) is None:
            self.queue.add(Member(transaction))
        else:
            self._services.counters["snapshots"] += 1
            self._answer(transaction, result)

    def _run(self, group: Group, release: Callable[[], None]) -> Routine[None]:
        if len(group.members) > 1:
            yield from GroupCommit(self._services, self.queue, group, self._answer_member).run(release)
        elif self._has_lost_caller(transaction := group.members[0].transaction):
            # To the client, this is a hold that has lapsed at once.
            read = replace(transaction, hold=0, begins_hold=False, expects_checks=False, grouping=Grouping.IMMEDIATE)
            self.queue.add(Member(read))
        else:
            yield from self._run_alone(group.members[0], release)

    def _run_alone(self, member: Member, release: Callable[[], None]) -> Routine[None]:
        services, transaction, number = self._services, member.transaction, member.attempts
        committer, timeout = Committer(services, transaction), KEY_BUSY
        while self._scheduler.now < transaction.operation.deadline:
            attempt = TransactionAttempt(services, transaction, number)
            number += 1
            if (failure := (yield from attempt.lock_all())) is not None:
                verdict, timeout = Verdict(None if is_in_doubt(failure) else failure), definite(failure)
            elif not transaction.begins_hold or attempt.read_bytes > READ_BYTES_MAX:
                verdict = yield from self._evaluate_and_commit(transaction, attempt, committer)
            elif (held := (yield from self._read_held(transaction, attempt))) is None:
                verdict = Verdict(None)
            elif (successor := (yield from self._hold(member, held))) is None:
                release()
                yield from attempt.abort()
                return
            else:
                transaction, committer = successor, Committer(services, successor)
                verdict = yield from self._evaluate_and_commit(transaction, attempt, committer)
            timeout = self._explain(transaction, attempt, timeout)
            if verdict.result is not None:
                self._answer(transaction, self._explain(transaction, attempt, verdict.result))
                if transaction.hold:
                    release()  # The next hold can lock its other keys meanwhile, and gains nothing by waiting.
            services.counters["aborts" if verdict.decision is None else "commits"] += 1
            yield from attempt.abort() if verdict.decision is None else attempt.finish(verdict.decision, release)
            if verdict.result is not None:
                return
        self._answer(transaction, timeout)

    def _explain(self, transaction: Transaction, attempt: TransactionAttempt, result: Result) -> Result:
        """Report a timeout after a conflict as contention. The replicas may have had almost no time to answer."""
        is_timeout = (
            result.status == errors.Unavailable.status and self._scheduler.now >= transaction.operation.deadline
        )
        return KEY_BUSY if is_timeout and attempt.has_met_conflict else result

    def _evaluate_and_commit(
        self, transaction: Transaction, attempt: TransactionAttempt, committer: Committer
    ) -> Routine[Verdict]:
        """Even an outcome without writes is committed, which shows that its reads were one snapshot (X4)."""
        outcome: Outcome | Result | None = None
        if attempt.read_bytes > READ_BYTES_MAX:
            outcome = too_large("read", READ_BYTES_MAX, transaction.remedy)
        elif transaction.checks:
            deadline = transaction.operation.deadline
            found = yield from checks.read_checked(self._services, [transaction], attempt.states, deadline)
            outcome = checks.find_failure(transaction, found, attempt.states)
        if isinstance(outcome, Result):
            return Verdict(outcome)
        if outcome is None:
            outcome = yield from self._services.evaluate(transaction, attempt.states)
        if outcome is None or outcome is NO_ROOM:
            return Verdict(result_of(outcome))
        assert not transaction.has_unlocked_checks or attempt.marked.issuperset(outcome.writes), "(X29)"
        return (yield from committer.commit(attempt, outcome))

    # Holds.

    def _has_lost_caller(self, transaction: Transaction) -> bool:
        """Whether the transaction asks for a hold that its client is not there to use."""
        caller = transaction.caller
        return transaction.begins_hold and caller is not None and caller.holds_end_at <= self._scheduler.now

    def _read_held(self, transaction: Transaction, attempt: TransactionAttempt) -> Routine[Result | None]:
        """Return the answer to the request that begins a hold, or None if the attempt has been aborted."""
        is_intact = len(transaction.keys) == 1 or (yield from attempt.is_intact())
        if isinstance(is_intact, Result):
            return is_intact
        return result_of((yield from self._services.evaluate(transaction, attempt.states))) if is_intact else None

    def _hold(self, member: Member, result: Result) -> Routine[Transaction | None]:
        """Answer the request that begins a hold, and return the one that takes it over, if that comes in time."""
        scheduler, transaction = self._scheduler, member.transaction
        name, caller = transaction.hold, transaction.caller or Caller()
        self._answer(transaction, result)
        if is_error(result) or name in self._holds:
            return None
        self._services.counters["holds"] += 1
        hold = self._holds[name] = _Hold(scheduler.current, member)
        caller.record_hold(scheduler.now)
        until = scheduler.now + min(max(transaction.hold_s, HOLD_MS_MIN / 1000), HOLD_MS_MAX / 1000)
        while self._holds.get(name) is hold:
            if scheduler.now < (ends_at := min(until, caller.holds_end_at)):
                yield ends_at
            else:
                del self._holds[name]
        return hold.successor
