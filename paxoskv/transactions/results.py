"""Helpers for the results that the layer receives and returns."""

from typing import Final

from paxoskv.core import errors
from paxoskv.core.operations import ERROR_STATUS_MIN
from paxoskv.core.results import Result
from paxoskv.transactions.transaction import Outcome


def error(kind: type[errors.PaxosKVError], reason: str) -> Result:
    """Return the result that makes a client raise this error."""
    return Result(kind.status, reason.encode(), 0)


def is_error(result: Result) -> bool:
    """Whether the operation has failed or has an unknown outcome."""
    return result.status >= ERROR_STATUS_MIN


def is_in_doubt(result: Result) -> bool:
    """Whether the result is an error after which the operation may have taken effect."""
    return result.status >= ERROR_STATUS_MIN and not errors.BY_STATUS[result.status].definite


KEY_BUSY: Final = Result(errors.Unavailable.status, errors.KEY_BUSY_REASON, 0)
OVERLOADED: Final = error(
    errors.Overloaded, "too many operations are waiting for transactions; nothing was changed, retry later"
)
COMMIT_UNKNOWN: Final = error(
    errors.OutcomeUnknown, "the transaction may or may not have happened: its commit got no answer"
)
NO_ROOM: Final = Outcome(
    errors.Overloaded.status, b"the node has no memory for the transaction's results; nothing was changed, retry later"
)
"""Unlike other outcomes, this one is never committed, so that a resend can still succeed."""


def result_of(outcome: Outcome | None) -> Result:
    """Return the client's result for an evaluation, which is None if its time ran out."""
    return KEY_BUSY if outcome is None else Result(outcome.status, outcome.value, 0)


def definite(result: Result) -> Result:
    """Return the error for a client whose operation has had no effect, whatever became of the layer's own."""
    return UNANSWERED if is_in_doubt(result) else result


UNANSWERED: Final = error(errors.Unavailable, "a key's replicas did not answer in time; nothing was changed, try again")
