"""A write whose operation id comes from an application, as an `Idempotency-Key` does through a gateway.

The application may send other copies through any node or gateway, before or after this call. So this client never
knows that it has the only copy, and three of its habits would be wrong (R20):

- It must not *settle* the id. That removes the stored result, and a later copy would execute again.
- It must not *reissue* the write under a new id, which a later copy would not find.
- It must not send a copy that is marked as the first, which skips a watermark (R4). The given id is marked as resent.
"""

import asyncio

from paxoskv.client.nodes.connection import Connection
from paxoskv.client.nodes.link import Link
from paxoskv.client.nodes.routing import Router
from paxoskv.client.requests.attempt import Attempt
from paxoskv.client.requests.kinds import Request
from paxoskv.client.requests.retry import Reply, RetryingRequest
from paxoskv.core import features, retry
from paxoskv.core.operations import OK
from paxoskv.core.results import Result


class _Decided(Exception):
    """Ends the call with a node's answer about the id."""


class GivenIdRequest(RetryingRequest):
    """`run` also returns the error replies that concern the id, so that the caller can answer as a node would."""

    returns_failures = True

    def __init__(
        self, router: Router, loop: asyncio.AbstractEventLoop, request: Request, timeout: float, given: bytes
    ) -> None:
        """`given` is an `Operation.retry` that is marked as resent, and may have a digest."""
        assert given == retry.as_resend(given)
        assert not request.is_read
        super().__init__(router, loop, request, timeout)
        self._given = given

    async def run(self, link: Link | None = None) -> Reply:
        try:
            return await super().run(link)
        except _Decided as decided:
            return decided.args

    def _next_copy(self, connection: Connection, now: float) -> bytes:
        if self._first:
            self._write_copies().resend()
        self._first = self._given
        assert connection.hello is not None
        # A node drops the digest until that feature is enabled (R18).
        takes_digests = features.WRITE_DIGESTS in connection.hello.capabilities
        return self._given if takes_digests else self._given[: retry.HEADER_BYTES]

    def _may_settle(self) -> bool:
        return False

    def _can_carry(self, link: Link) -> bool:
        return super()._can_carry(link) and link.connection is not None and link.connection.takes_ids

    def _on_failure(self, attempt: Attempt, now: float) -> None:
        if self._is_decisive(Result(*attempt.reply[:4])):
            self._doubt = self._error = None
            raise _Decided(*attempt.reply)
        super()._on_failure(attempt, now)

    def _is_decisive(self, result: Result) -> bool:
        """Whether an error reply ends the call, although another copy may be waiting at a frozen node."""
        if result.status == retry.VALUE_UNAVAILABLE:
            # The one execution has changed nothing. If it has written, the base class waits a moment for its results.
            return result.value != bytes((OK,))
        if result.status == retry.REFUSED:
            # Watermarks only rise, so an evicted id is refused for good. The caller reports an unknown outcome. An id
            # from the future is a definite error only if no other copy can execute when its time has come.
            is_evicted = result.version >= retry.timestamp_of(self._given)
            return is_evicted or not (self._attempts or self._doubt)
        # The id has another write's result, so no copy of this write has executed or ever will (R3, R4).
        return result in (retry.DIGEST_MISMATCH, retry.ID_REUSED)
