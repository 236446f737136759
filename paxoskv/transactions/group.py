"""Commits several transactions as one: lock the union of their keys, evaluate them in order, and commit once.

To other nodes a group is one transaction. Its members overlap in time, so any order of them is valid. A member that is
not committed here has had no effect, and returns to the queue (X27).
"""

from collections.abc import Callable, Collection
from typing import Final

from paxoskv.core import transaction as requests
from paxoskv.core.guard_operations import Receipt, Write
from paxoskv.core.operations import COMMITTED, OK, TRANSACTION, UNCHANGED, Operation
from paxoskv.core.rare_branches import RareBranch
from paxoskv.core.result_table import latest_timestamp
from paxoskv.core.results import Result
from paxoskv.core.retry import (
    ID_BYTES,
    REFUSED,
    TIMESTAMP_BYTES,
    VALUE_UNAVAILABLE,
    digest_of,
    refusal,
    without_acknowledgements,
)
from paxoskv.core.transaction import READ_BYTES_MAX
from paxoskv.transactions import checks
from paxoskv.transactions.attempt import GroupNeeds, TransactionAttempt
from paxoskv.transactions.committer import Committer, Verdict, result_of_other_copy
from paxoskv.transactions.members import Group, Member
from paxoskv.transactions.queue import Queue
from paxoskv.transactions.results import COMMIT_UNKNOWN, KEY_BUSY, NO_ROOM, UNANSWERED, is_in_doubt, result_of
from paxoskv.transactions.scheduler import Routine
from paxoskv.transactions.services import Services
from paxoskv.transactions.transaction import FoundKey, Outcome, Transaction

# Half of the outcomes that a full result table keeps, so that those of one group do not displace each other.
_RECEIPT_BYTES_MAX: Final = 8 * 1024
# The second copy of a resent id in a result table, and the entry's encoding.
_RESENT_ENTRY_BYTES: Final = 28
# A digest and a time in a result table, and their encoding.
_DIGEST_ENTRY_BYTES: Final = 14
# More than a decision needs for one write or receipt, apart from its key and value.
_ENTRY_BYTES: Final = 64
# A member whose evaluation takes longer runs alone, so that it does not keep the others' keys locked.
_EVALUATION_S: Final = 0.05

_MEETS_LOCK: Final = RareBranch("member leaves its group for a locked key", "transactions")
_MEETS_COPY: Final = RareBranch("member leaves its group for a used id", "transactions")
_CHECKS_WRITTEN_KEY: Final = RareBranch("member checks a key that its group has written", "transactions")
_SHARES_KEY: Final = RareBranch("group writes a key twice", "transactions")


class GroupCommit:
    """One attempt of a group."""

    def __init__(
        self, services: Services, queue: Queue, group: Group, answer: Callable[[Member, Result], None]
    ) -> None:
        self._services = services
        self._scheduler = services.scheduler
        self._queue = queue
        self._group = group
        self._answer = answer
        self._members = dict.fromkeys(group.members)
        """Those that this group has neither answered nor returned."""
        self._results: dict[Member, Result] = {}
        """The outcomes of the members whose effects the Commit carries."""

    def run(self, release: Callable[[], None]) -> Routine[None]:
        """Answer each member or return it to the queue, and remove the group's locks.

        `release` lets the next group start. After a commit that waits for a round, in which the clients that have just
        been answered can send their next transactions. Otherwise they would split into two groups that take turns.
        """
        services, group = self._services, self._group
        timer = self._scheduler.spawn(self._time_out())
        needs, whole = self._collect_needs(), self._combine()
        attempt = TransactionAttempt(services, whole, max([member.attempts for member in group.members]), needs)
        verdict = Verdict(None)
        if (yield from self._lock(attempt)):
            failed = yield from self._check(attempt, whole.operation.deadline)
            outcome = yield from self._evaluate(attempt, failed)
            if self._results:
                verdict = yield from Committer(services, whole).commit(attempt, outcome)
                self._conclude(verdict)
        for member in list(self._members):
            self._return(member)
        self._scheduler.wake(timer)
        if verdict.decision is None:
            services.counters["aborts"] += not attempt.refused
            release()
            yield from attempt.abort()
        else:
            services.counters["groups"] += 1
            services.counters["finishing_groups"] += 1
            yield from attempt.finish(verdict.decision, release)
            services.counters["finishing_groups"] -= 1

    def _collect_needs(self) -> GroupNeeds:
        ids: dict[bytes, tuple[bytes, ...]] = {}
        writers: dict[bytes, int] = {}
        latest = latest_timestamp(self._scheduler.wall_ms)
        for member in self._group.members:
            transaction = member.transaction
            if retry := _id_of(transaction):
                # The Commit of a lone transaction refuses an id from the future (R13).
                if retry[:TIMESTAMP_BYTES] > latest:
                    self._return(member, is_alone=True)
                    continue
                anchor = transaction.keys[0]
                ids[anchor] = (*ids.get(anchor, ()), without_acknowledgements(retry))
            for key in transaction.writes:
                writers[key] = writers.get(key, 0) + 1
        spare_versions = {key: count - 1 for key, count in writers.items() if count > 1}
        # All members take effect when the checks begin. A key that another member needs may still end up unlocked.
        is_early = any([member.transaction.has_unlocked_checks for member in self._members])
        return GroupNeeds(ids, spare_versions, self._queue.groups_resends, writers if is_early else ())

    def _combine(self) -> Transaction:
        """Return the group as one transaction without an id. It lasts as long as any member."""
        members, keys = [each.transaction for each in self._group.members], tuple(sorted(self._group.keys))
        operation = Operation(TRANSACTION, keys[0], deadline=max([each.operation.deadline for each in members]))
        reads = {key for each in members for key in each.reads}
        return Transaction(
            operation, keys, reads, lambda states, finish: None, all([each.is_read_only for each in members])
        )

    def _lock(self, attempt: TransactionAttempt) -> Routine[bool]:
        """Take the locks, and return the members that cannot use them. Returns whether any can."""
        failure = yield from attempt.lock_all() if self._group.waits else attempt.try_lock_all()
        is_too_large = attempt.read_bytes > READ_BYTES_MAX or not self._services.may_retain(attempt.read_bytes)
        for member in list(self._members):
            keys = member.transaction.keys
            if failure is not None or is_too_large:
                # Any one of the members may be the cause. Alone, each gets only its own errors.
                member.attempts += 1
                self._return(member, is_alone=failure is None or not is_in_doubt(failure))
            elif not (attempt.states and attempt.refused.isdisjoint(keys)):
                _MEETS_LOCK.hit()
                member.is_contended = True
                self._return(member)
        self._remove_duplicates(attempt)
        return bool(self._members)

    def _remove_duplicates(self, attempt: TransactionAttempt) -> None:
        """Keep only the members whose ids are unused, and one copy of each (X24)."""
        kept: set[tuple[bytes, bytes]] = set()
        for member in [each for each in self._members if _id_of(each.transaction)]:
            anchor, copy = member.transaction.keys[0], without_acknowledgements(_id_of(member.transaction))
            if copy in (used := attempt.used_ids.get(anchor, {})):
                _MEETS_COPY.hit()
                self._finish_duplicate(member, used[copy])
            elif (anchor, copy[:ID_BYTES]) in kept:
                self._return(member)  # The next group will find the other copy's receipt.
            else:
                kept.add((anchor, copy[:ID_BYTES]))

    def _finish_duplicate(self, member: Member, found: Result | None) -> None:
        """Answer a member with what its anchor's result table has for it."""
        if found is not None and found.status in (COMMITTED, UNCHANGED, VALUE_UNAVAILABLE):
            self._finish(member, result_of_other_copy(member.transaction, found))
        elif found is not None and found.status == REFUSED:
            self._finish(member, refusal(self._scheduler.wall_ms, found.version))
        else:
            self._return(member, is_alone=True)  # Its own Commit will tell (X10).

    def _check(self, attempt: TransactionAttempt, deadline: float) -> Routine[set[Member]]:
        """Check the keys of all members at once (X28), and return the members whose checks have failed."""
        failed: set[Member] = set()
        if checking := [member for member in self._members if member.transaction.checks]:
            transactions = [member.transaction for member in checking]
            found = yield from checks.read_checked(self._services, transactions, attempt.states, deadline)
            for member in [each for each in checking if each in self._members]:
                failure = checks.find_failure(member.transaction, found, attempt.states)
                if isinstance(failure, Result):
                    self._finish(member, failure)
                elif failure is not None:
                    failed.add(member)
        return failed

    def _evaluate(self, attempt: TransactionAttempt, failed: set[Member]) -> Routine[Outcome]:
        """Evaluate the members in order. Those whose outcomes come later are evaluated at the same time."""
        services = self._services
        draft = _Draft(attempt, requests.bytes_max(services.value_bytes_max))
        running: dict[Member, list[Outcome]] = {}
        running_keys: set[bytes] = set()
        for member in list(self._members):
            if member in failed or draft.has_written_any(member.transaction.checks):
                self._include(member, checks.FAILED_CHECK, draft)
            elif not running_keys.isdisjoint(member.transaction.keys):
                self._return(member)
            elif outcomes := services.start_evaluation(member.transaction, draft.states_for(member.transaction)):
                self._include(member, outcomes[0], draft)
            else:
                running[member] = outcomes
                running_keys.update(member.transaction.keys)
        until = self._scheduler.now + _EVALUATION_S
        for outcomes in running.values():
            yield from services.await_evaluation(outcomes, until)
        for member, outcomes in running.items():
            if member in self._members and outcomes:
                self._include(member, outcomes[0], draft)
            elif member in self._members:
                self._return(member, is_alone=True)
        assert not attempt.marked or attempt.marked.issuperset(draft.writes), "(X29)"
        return Outcome(OK, b"", draft.writes, draft.receipts)

    def _include(self, member: Member, outcome: Outcome, draft: _Draft) -> None:
        """Make a member the next in the group's serial order. Others may have been included during its evaluation."""
        if draft.has_written_any(member.transaction.checks):  # X31
            _CHECKS_WRITTEN_KEY.hit()
            outcome = checks.FAILED_CHECK
        if outcome is NO_ROOM:
            self._finish(member, result_of(outcome))
        elif draft.add(member.transaction, outcome):
            self._results[member] = Result(outcome.status, outcome.value, 0)
        else:
            self._return(member, is_alone=not self._results)

    def _conclude(self, verdict: Verdict) -> None:
        """Answer the members unless the Commit has certainly failed."""
        assert verdict.decision is None or verdict.result == Result(OK, b"", 0), "(X27) the draft keeps to the limits"
        for member, result in self._results.items():
            if member not in self._members:
                continue
            if verdict.decision is not None:
                self._services.counters["commits"] += 1
                self._services.counters["grouped"] += 1
                self._finish(member, result)
            elif verdict.result is not None and is_in_doubt(verdict.result) and not member.transaction.is_read_only:
                self._finish(member, verdict.result)
            else:
                member.attempts += 1

    def _time_out(self) -> Routine[None]:
        """Answer each member at its own deadline, while the group goes on."""
        scheduler, members = self._scheduler, self._members
        while members:
            deadline = min([member.transaction.operation.deadline for member in members])
            yield from scheduler.wait(lambda: not members, deadline)
            for member in [each for each in members if each.transaction.operation.deadline <= scheduler.now]:
                if member in self._results and not member.transaction.is_read_only:
                    self._finish(member, COMMIT_UNKNOWN)  # Later members may have read its writes, so they stay.
                else:
                    self._finish(member, KEY_BUSY if self._group.waits else UNANSWERED)

    def _finish(self, member: Member, result: Result) -> None:
        del self._members[member]
        self._answer(member, result)

    def _return(self, member: Member, is_alone: bool = False) -> None:
        del self._members[member]
        member.may_share &= not is_alone
        self._queue.add(member)


def _id_of(transaction: Transaction) -> bytes:
    """Return the `Operation.retry` under which the outcome must be stored, if any."""
    return b"" if transaction.is_read_only else transaction.operation.retry


def _table_bytes(receipt: Receipt) -> int:
    """Return a receipt's share of _RECEIPT_BYTES_MAX.

    The receipt of a resend counts twice. That leaves room in the table for a repeated Release (X25), and for the groups
    of two other nodes. If those filled the table, the resends that wait for them would be refused (R4).
    """
    size = ID_BYTES + len(receipt.outcome) + (_DIGEST_ENTRY_BYTES if digest_of(receipt.retry) else 0)
    return 2 * (size + _RESENT_ENTRY_BYTES) if receipt.retry[ID_BYTES] else size


class _Draft:
    """The state of a group's keys after the members that it has taken so far."""

    def __init__(self, attempt: TransactionAttempt, bytes_max: int) -> None:
        self.writes: dict[bytes, Write] = {}
        self.receipts: dict[bytes, tuple[Receipt, ...]] = {}
        self._states = dict(attempt.states)
        """A `next_version` of 0 means that the key's versions are used up."""
        self._reserved = {key: iter(versions) for key, versions in attempt.reserved.items()}
        self._room = bytes_max

    def states_for(self, transaction: Transaction) -> dict[bytes, FoundKey]:
        """Return the input of a member's evaluation."""
        return {key: self._states[key] for key in transaction.keys}

    def has_written_any(self, keys: Collection[bytes]) -> bool:
        """Whether a member has written one of the keys."""
        return bool(keys) and not self.writes.keys().isdisjoint(keys)

    def add(self, transaction: Transaction, outcome: Outcome) -> bool:
        """Apply a member's outcome. Returns False, having changed nothing, if the group cannot take it."""
        states, anchor, size = self._states, transaction.keys[0], 0
        for key, write in outcome.writes.items():
            if not states[key].next_version:
                return False
            size += len(write.value or b"") + _ENTRY_BYTES + len(key)
            if key in self.writes:
                size -= len(self.writes[key].value or b"") + _ENTRY_BYTES + len(key)
        receipts = self.receipts.get(anchor, ())
        if retry := _id_of(transaction):
            receipt = Receipt(retry, bool(outcome.writes), transaction.stored_form(outcome))
            receipts += (receipt,)
            size += len(retry) + len(receipt.outcome) + _ENTRY_BYTES + len(anchor)
            if len(receipts) > 1 and sum(map(_table_bytes, receipts)) > _RECEIPT_BYTES_MAX:
                return False
        if size > self._room:
            return False
        self._room -= size
        if receipts:
            self.receipts[anchor] = receipts
        for key, write in outcome.writes.items():
            self._write(key, write)
        return True

    def _write(self, key: bytes, write: Write) -> None:
        """Give the first write the name of the key's lock as its version, and each later one a reserved one (X26)."""
        version = self._states[key].next_version
        if key in self.writes:
            _SHARES_KEY.hit()
            write = Write(write.value, write.expires_at, version)
        self.writes[key] = write
        following = next(self._reserved[key], 0) if key in self._reserved else 0
        if write.value is None:
            self._states[key] = FoundKey(None, 0, 0, following)
        else:
            self._states[key] = FoundKey(write.value, version, write.expires_at, following)
