"""Delivers the results of the node's own operations."""

import asyncio

from paxoskv.core.operations import ERROR_STATUS_MIN
from paxoskv.core.results import Result
from paxoskv.frontends.refusals import error_of


class FutureTarget:
    """A reply target whose tokens are futures."""

    def completed(self, future: asyncio.Future[Result], result: Result) -> bool:
        """Resolve the future, even if the status is an error. Its waiter calls `raise_if_error`."""
        if not future.cancelled():
            future.set_result(result)
        return False

    def flush(self) -> None:
        """Do nothing: results are not buffered."""


def raise_if_error(result: Result) -> Result:
    """Return the result, or raise its error.

    An exception stored in the future would form a reference cycle through its traceback and the waiter's frame.
    """
    if result.status >= ERROR_STATUS_MIN:
        raise error_of(result)
    return result
