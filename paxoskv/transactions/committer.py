"""Commits a transaction at most once, however many attempts and copies it has (X10 to X12).

The Commit is a retryable write on the anchor, so the anchor's result table decides between the copies. A Commit that
finds its lock gone stores ABORTED under its id, and every copy then continues with the same next id.
"""

from typing import Final, NamedTuple

from paxoskv.core import guard
from paxoskv.core import transaction as requests
from paxoskv.core.guard import Decision
from paxoskv.core.guard_operations import Change, Commit
from paxoskv.core.operations import ABORTED, COMMITTED, CONDITION_FAILED, OK, UNCHANGED
from paxoskv.core.rare_branches import RareBranch
from paxoskv.core.results import Result
from paxoskv.core.retry import ID_BYTES, ID_REUSED, REFUSED, TIMESTAMP_MAX, VALUE_UNAVAILABLE, as_resend, next_id
from paxoskv.transactions.attempt import TransactionAttempt
from paxoskv.transactions.results import COMMIT_UNKNOWN, is_error, is_in_doubt
from paxoskv.transactions.scheduler import Routine
from paxoskv.transactions.services import Services
from paxoskv.transactions.transaction import Outcome, Transaction, too_large

_FINDS_LOCK_GONE: Final = RareBranch("commit finds its lock gone", "transactions")
_FINDS_OTHER_COPY: Final = RareBranch("commit finds the outcome of another copy", "transactions")
_FINDS_RECEIPT: Final = RareBranch("commit finds the outcome of a group's member", "transactions")
_REPEATS: Final = RareBranch("commit in doubt is repeated", "transactions")
_RESENDS_MAX: Final = 3


class Verdict(NamedTuple):
    """How an attempt has ended."""

    result: Result | None
    """The client's result, or None to make another attempt."""
    decision: Decision | None = None
    """Set if this attempt has committed."""


class Committer:
    """The operation id of one copy of a transaction, across its attempts."""

    def __init__(self, services: Services, transaction: Transaction) -> None:
        self._services = services
        self._transaction = transaction
        self._is_clients = bool(transaction.operation.retry) and not transaction.is_read_only
        """The client may resend the transaction, so even an outcome without writes must be stored."""
        self._retry = transaction.operation.retry if self._is_clients else b""
        self._timestamp = 0
        """After a refusal, the timestamp for this node's next id (R14). Its own clock may be ahead or behind."""

    def commit(self, attempt: TransactionAttempt, outcome: Outcome) -> Routine[Verdict]:
        """Try to make an attempt's outcome the transaction's."""
        services, anchor = self._services, self._transaction.keys[0]
        outcome, decision, request = self._prepare(attempt, outcome)
        own = Verdict(Result(outcome.status, outcome.value, 0), decision)
        if not self._is_clients:
            # The id only lets this node find out what became of its Commit.
            timestamp = self._timestamp or services.scheduler.wall_ms
            first_copy = services.ids.issue(timestamp) if outcome.writes or decision else b""
            self._retry = services.settled.attach(anchor, first_copy)
        resends = 0
        while True:
            if outcome.writes and len(attempt.states) > 1:
                services.reports.record(attempt.states, max([write.version for write in outcome.writes.values()]))
            retry = as_resend(self._retry) if resends else self._retry
            result = yield from attempt.commit(request, retry, self._transaction.operation.deadline)
            if result.status in (COMMITTED, UNCHANGED, VALUE_UNAVAILABLE):
                if result.version != request.name:
                    return Verdict(result_of_other_copy(self._transaction, result))
                if retry and not resends and not self._is_clients:
                    services.settled.add([(anchor, retry[:ID_BYTES])], services.scheduler.now)
                services.probes.announce_turn(result.expires_at, anchor)
                return own
            if result.status == ABORTED:
                _FINDS_LOCK_GONE.hit()
                self._retry, resends = next_id(self._retry), 0
                if result.version == request.name:
                    return Verdict(None)
                # Another attempt has used up the id. This one may still hold its locks.
            elif not is_error(result):
                return Verdict(ID_REUSED)
            elif not retry:
                return Verdict(None if is_in_doubt(result) else result)
            elif is_in_doubt(result) and resends < _RESENDS_MAX and self._has_time():
                resends += 1
                _REPEATS.hit()
            elif resends or is_in_doubt(result):
                return Verdict(
                    COMMIT_UNKNOWN
                )  # Whatever became of this Commit, an earlier one may have executed (X12).
            elif result.status == REFUSED and not self._is_clients:
                self._timestamp = min(max(result.expires_at, result.version + 1), TIMESTAMP_MAX)
                return Verdict(None)
            else:
                return Verdict(result)

    def _has_time(self) -> bool:
        return self._services.scheduler.now < self._transaction.operation.deadline

    def _prepare(self, attempt: TransactionAttempt, outcome: Outcome) -> tuple[Outcome, Decision, Commit]:
        """Return the outcome, or an error in place of one that is too large, with its decision and its Commit."""
        anchor, limit = self._transaction.keys[0], requests.bytes_max(self._services.value_bytes_max)
        states, receipts = attempt.states, outcome.receipts or {}
        decision = {
            key: Change(states[key].next_version, write) for key, write in outcome.writes.items() if key != anchor
        }
        for key, stored_there in receipts.items():
            decision[key] = Change(
                states[key].next_version, decision[key].write if key in decision else None, stored_there
            )
        encoded, write = guard.encode_decision(decision), outcome.writes.get(anchor)
        if len(encoded) + len(b"" if write is None else write.value or b"") > limit:
            return self._prepare(attempt, too_large("write", limit, self._transaction.remedy))
        stored = self._transaction.stored_form(outcome) if self._is_clients else b""
        return outcome, decision, Commit(attempt.name, write, encoded, stored)


def result_of_other_copy(transaction: Transaction, result: Result) -> Result:
    """Return the client's result, given what another copy of the transaction has stored (X10)."""
    (_FINDS_OTHER_COPY if result.version else _FINDS_RECEIPT).hit()
    digest, stored = transaction.digest, result.value
    assert type(stored) is bytes
    if result.status == VALUE_UNAVAILABLE:
        if stored[0] not in (COMMITTED, UNCHANGED):
            return ID_REUSED
        # The client may issue a transaction that has changed nothing again.
        return Result(VALUE_UNAVAILABLE, bytes((OK if stored[0] == COMMITTED else CONDITION_FAILED,)), 0)
    if len(stored) <= len(digest) or not stored.startswith(digest):
        return ID_REUSED
    return Result(stored[len(digest)], stored[len(digest) + 1 :], 0)
