"""Delivers the results of the node's own operations."""

import asyncio

from paxoskv.core.operations import ERROR_STATUS_MIN
from paxoskv.core.results import Result
from paxoskv.server.clients.request_policy import error_of


class FutureTarget:
    """A reply target whose tokens are futures."""

    def completed(self, future: "asyncio.Future[Result]", result: Result) -> bool:
        """Resolve the future, with an exception if the status is an error."""
        if future.cancelled():
            return False
        if result.status >= ERROR_STATUS_MIN:
            future.set_exception(error_of(result))
        else:
            future.set_result(result)
        return False

    def flush(self) -> None:
        """Do nothing: results are not buffered."""
