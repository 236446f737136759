"""The retry policy for every request. A write is sent again only if it definitely had no effect.

    Result of an attempt        Read or scan     Write
    never left this process     next node        next node
    retryable refusal           next node        next node
    no reply, outcome unknown   next node        raise OutcomeUnknown
    any other error             raise            raise

When every node has been tried, the call backs off exponentially and starts over, until its deadline.
"""

import asyncio
from typing import Any, Final

from paxoskv.client import answers
from paxoskv.client.answers import Answered
from paxoskv.client.connection import LOST, UNSENT
from paxoskv.client.link import HedgedRead, Link
from paxoskv.client.requests import Get, Request, ScanPage, Write, attempt_timeout
from paxoskv.client.routing import Router
from paxoskv.core import operations
from paxoskv.core.errors import PaxosKVError, Unavailable

_BACKOFF_S_MIN: Final = 0.02
_BACKOFF_S_MAX: Final = 0.5
# A refused write is not retried with less time than this left.
_ATTEMPT_S_MIN: Final = 0.2


class Call:
    """The attempts of one request."""

    __slots__ = ("_backoff", "_deadline", "_error", "_loop", "_request", "_router", "_stall", "_timeout", "_tried")

    def __init__(self, router: Router, loop: asyncio.AbstractEventLoop, request: Request, timeout: float) -> None:
        self._router = router
        self._loop = loop
        self._request = request
        self._timeout = timeout
        self._deadline = loop.time() + timeout
        self._backoff = _BACKOFF_S_MIN
        self._tried: set[Link] = set()
        self._error: PaxosKVError | None = None
        """The latest definite failure, raised if time runs out."""
        self._stall: PaxosKVError | None = None
        """Set if a write was held back from an unresponsive node. Raised only if there is no `_error`."""

    async def run(self) -> tuple[Any, ...]:
        """Return the first successful reply, or raise the error that ends the call."""
        router, request = self._router, self._request
        is_read = type(request) is not Write
        while True:
            router.check_open()
            link = router.pick(request.key, self._tried, is_read)
            if link is None:
                if (late := await self._wait_for_node()) is not None:
                    return late
                continue
            request.check_limits(link)
            left = self._deadline - self._loop.time()
            error = self._error or self._stall
            if left <= 0:
                raise error or Unavailable(f"not sent within {self._timeout:g} s, so it did not happen")
            if not is_read and link.is_unresponsive:
                await self._hold_write(link, left)
            elif not link.has_room:
                await self._wait_for_room(link, left)
            elif error is not None and not is_read and left < min(_ATTEMPT_S_MIN, self._timeout / 4):
                # A last-moment attempt would turn a definite failure into an unknown outcome.
                raise error
            else:
                router.has_sent = True
                reply = await request.send(link, left, self._timeout)
                if 0 <= reply[0] < operations.CONDITION_FAILED:
                    return reply
                self._error = self._classify(reply, link.address)
                if not self._error.retryable:
                    raise self._error
                self._tried.add(link)

    def _classify(self, reply: tuple[Any, ...], address: str) -> PaxosKVError:
        request = self._request
        status, value = reply[:2]
        if status == UNSENT:
            return Unavailable(f"{address}: {answers.text_of(value)}; it was not sent")
        if status == LOST:
            reason = answers.text_of(value)
            if isinstance(request, Write):
                return answers.unknown_outcome(request.kind, address, reason)
            return Unavailable(
                f"no node answered {request.name} within {self._timeout:g} s; last tried {address}: {reason}"
            )
        error = answers.error_of(status, value, 0 if isinstance(request, ScanPage) else reply[2], address)
        return error if error.definite or isinstance(request, Write) else Unavailable(str(error))

    async def _wait_for_node(self) -> Answered | None:
        """Wait until another attempt is worthwhile. Returns a late reply to a get if one arrives first."""
        if not self._tried:
            if not await self._router.wait_for_handshake(self._deadline):
                raise self._error or self._router.unreachable(self._timeout)
            return None
        assert self._error is not None
        request, left, backoff = self._request, self._deadline - self._loop.time(), self._next_backoff()
        pending: set[Link] = set()
        if isinstance(request, Get):
            # Asking a node that is still working on this read would only add to its load.
            pending = {link for link in self._tried if request.hedge.is_pending_on(link.connection)}
            if pending == self._tried and left > 0:
                return await self._wait_for_late_reply(request.hedge, min(left, backoff))
        if backoff >= left:
            raise self._error
        self._tried = pending
        await self._router.back_off(backoff)
        return None

    async def _wait_for_late_reply(self, hedge: HedgedRead, seconds: float) -> Answered | None:
        reply = await hedge.wait(seconds)
        if reply[0] >= operations.CONDITION_FAILED:
            raise self._classify(reply, hedge.answered_by)
        return reply if reply[0] >= 0 else None

    async def _hold_write(self, link: Link, left: float) -> None:
        """Keep a write back from an unresponsive node, so that a timeout remains a definite failure."""
        self._stall = self._stall or Unavailable(
            f"{link.address}: the node is unresponsive, so this call was never sent"
        )
        backoff = self._next_backoff()
        await self._router.wait_for_response(min(left, backoff) if self._tried else left)
        self._tried.clear()

    async def _wait_for_room(self, link: Link, left: float) -> None:
        try:
            await link.wait_for_room(attempt_timeout(left))
        except Unavailable as error:
            self._error = error
            self._tried.add(link)

    def _next_backoff(self) -> float:
        backoff = self._backoff
        self._backoff = min(2 * backoff, _BACKOFF_S_MAX)
        return backoff
