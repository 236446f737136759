"""Converts between errors and the results that carry them."""

from typing import Final

from paxoskv.core import errors
from paxoskv.core.results import Result


def refusal(error: type[errors.PaxosKVError], reason: str) -> Result:
    """Return the result that makes a client raise `error`."""
    return Result(error.status, reason.encode(), 0)


def error_of(result: Result) -> errors.PaxosKVError:
    """Return the exception for a result with an error status."""
    reason = result.value.decode(errors="replace") if isinstance(result.value, bytes) else ""
    return errors.from_reason(errors.BY_STATUS[result.status], result.value, reason)


STOPPING: Final = refusal(errors.ShuttingDown, "the node is stopping; use another one")
