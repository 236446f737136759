"""Runs the calls of one native connection, each as a task."""

import asyncio
import functools
import traceback
from collections.abc import Callable
from typing import Final

import msgspec

from paxoskv.core import errors, operations
from paxoskv.frontends.access import Session
from paxoskv.frontends.refusals import error_of
from paxoskv.runtime.pauses import ABANDONED, Sender
from paxoskv.server.clients.calls import Access
from paxoskv.server.context import NodeContext
from paxoskv.server.dispatcher import Dispatcher
from paxoskv.wire import client as wire
from paxoskv.wire import framing

CALLS_MAX: Final = 20_000
"""Calls in flight per connection. Most are idle long polls."""
CALL_TIMEOUT_S: Final = 5.0
"""An administrative request carries no timeout. It counts as abandoned after a pause of this length."""
_REQUEST_BYTES_MAX: Final = 64 * 1024 * 1024


class CallRunner:
    """Every call gets exactly one REPLY, unless the client cancels it or disconnects."""

    def __init__(
        self,
        context: NodeContext,
        dispatcher: Dispatcher,
        session: Session,
        sender: Sender,
        write: Callable[[bytes], None],
    ) -> None:
        self._context = context
        self._dispatcher = dispatcher
        self._session = session
        self._sender = sender
        self._write = write
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._admin_calls: set[int] = set()
        """The running calls that may already have changed something."""
        self._request_bytes = 0

    def start(self, request: wire.CallRequest) -> None:
        """Start a call, or refuse it if the connection is at its limit."""
        if request.id in self._tasks:
            raise errors.ProtocolError(f"call id {request.id} is already in use")
        if len(self._tasks) >= CALLS_MAX or self._request_bytes > _REQUEST_BYTES_MAX:
            self._dispatcher.resources.count_request("call", errors.Overloaded.status)
            self._fail(request.id, errors.Overloaded("this connection has too many calls in flight; try again"))
            return
        self._request_bytes += len(request.payload)
        task = self._tasks[request.id] = self._context.spawn(self._run(request, self._sender.stamp))
        task.add_done_callback(functools.partial(self._release, request))

    def cancel(self, identifier: int) -> None:
        """Cancel a call, if it is still running."""
        if (task := self._tasks.pop(identifier, None)) is not None:
            task.cancel()

    def shut_down(self) -> None:
        """Cancel all calls, so that long polls do not delay a shutdown."""
        for identifier in list(self._tasks):
            self.cancel(identifier)
            if identifier in self._admin_calls:
                self._fail(identifier, errors.OutcomeUnknown("the node stopped during the request"))
            else:
                self._fail(identifier, errors.ShuttingDown("the node is stopping; use another one"))

    def _release(self, request: wire.CallRequest, _task: object) -> None:
        self._request_bytes -= len(request.payload)
        self._admin_calls.discard(request.id)

    async def _run(self, request: wire.CallRequest, stamp: float) -> None:
        try:
            self._write(framing.pack((wire.REPLY, request.id, operations.OK, await self._invoke(request, stamp))))
        except errors.PaxosKVError as error:
            self._fail(request.id, error)
        except Exception:  # A bug in a handler must not let one request stop the node.
            self._context.log.error("call failed", call=request.name, traceback=traceback.format_exc())
            self._fail(request.id, errors.OutcomeUnknown("internal error; see the node's log"))
        self._tasks.pop(request.id, None)

    async def _invoke(self, request: wire.CallRequest, stamp: float) -> bytes:
        call = self._dispatcher.admit_call(request.name, request.payload, self._session)
        try:
            argument = msgspec.msgpack.decode(request.payload, type=call.request_type)
        except framing.MALFORMED as error:
            raise errors.BadRequest(f"malformed request for call {request.name!r}: {error}") from None
        if call.access is Access.ADMIN:
            if self._sender.has_abandoned(stamp, CALL_TIMEOUT_S):
                raise error_of(ABANDONED)
            self._admin_calls.add(request.id)
        return framing.encode(await call.handler(self._session, argument))

    def _fail(self, identifier: int, error: errors.PaxosKVError) -> None:
        status = error.status or (errors.Unavailable if error.retryable else errors.BadRequest).status
        self._write(framing.pack((wire.REPLY, identifier, status, str(error).encode(errors="replace"))))
