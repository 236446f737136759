"""A native client connection: decodes requests and writes their results in completion order."""

import asyncio
import json
from collections.abc import Callable, Sequence
from typing import Any, Final, cast

from msgspec.structs import replace

from paxoskv.core import errors, operations
from paxoskv.core.errors import ProtocolError
from paxoskv.core.operations import Operation
from paxoskv.core.results import Result
from paxoskv.core.scan import Item, ScanOperation
from paxoskv.net.output_backlog import OutputBacklog
from paxoskv.security.session import Session
from paxoskv.server.call_runner import CallRunner
from paxoskv.server.context import NodeContext
from paxoskv.server.dispatcher import Dispatcher
from paxoskv.wire import client as wire
from paxoskv.wire import framing
from paxoskv.wire.handshake import validate

# Reading pauses at this many operations in flight.
_IN_FLIGHT_MAX: Final = 8192
# Scans have a lower limit, because a small request makes every node build a page.
_SCANS_MAX: Final = 256
UNREAD_S_MAX: Final = 30.0
"""How long a client may leave its responses unread."""
# Limit on unread responses, large enough for any well-behaved client.
_UNREAD_BYTES_MAX: Final = 1024 * 1024 * 1024
# Timeout for a partial frame. It is counted in checks, so that a pause of this node does not count.
_TRUNCATED_LOOKS_MAX: Final = 3
TRUNCATED_LOOK_S: Final = 10.0
_BAD: Final = errors.BadRequest.status
_ANSWERS_BYTES_MAX: Final = 512 * 1024
# What an argument holds besides bytes of a value, by kind.
_BESIDE_VALUE: Final = {operations.SETRANGE: operations.OFFSET_BYTES}


class ClientConnection(asyncio.Protocol):
    """One connection that uses the native protocol."""

    def __init__(
        self, context: NodeContext, dispatcher: Dispatcher, on_closed: Callable[["ClientConnection"], None]
    ) -> None:
        self._context = context
        self._dispatcher = dispatcher
        self._on_closed = on_closed
        self._frames = framing.FrameBuffer(context.config.limits.frame_bytes_max)
        self._transport: asyncio.Transport | None = None
        self._peername = "?"
        self._in_flight = 0
        self._scans = 0
        """Number of scans in flight."""
        self._writable = True
        self._unread: OutputBacklog | None = None
        self._reading = True
        self._answers: list[wire.Answer] = []
        self._client_hello: wire.ClientHello | None = None
        self._node_hello: wire.NodeHello | None = None
        self._version = 0
        self._session = Session()
        self._calls = CallRunner(context, dispatcher, self._session, self._write)
        self._look_timer: asyncio.TimerHandle | None = None
        self._quiet_looks = 0
        """Checks since the last bytes of a partial frame arrived."""
        self._is_counted = False
        """Whether `PartialRequests` counts this connection."""

    # asyncio callbacks.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        peername = transport.get_extra_info("peername")
        self._peername = f"{peername[0]}:{peername[1]}" if peername else "?"
        self._transport.set_write_buffer_limits(high=1024 * 1024)
        self._unread = OutputBacklog(self._transport, UNREAD_S_MAX, self._abort, self._dispatcher.unread)

    def connection_lost(self, exc: Exception | None) -> None:
        self._on_closed(self)
        self._transport = None
        self._calls.shut_down()
        if self._look_timer is not None:
            self._look_timer.cancel()
        if self._frames:
            self._dispatcher.log_refusal(f"the connection of {self._peername} ended in the middle of a frame")
        self._drop_unfinished()
        if self._unread is not None:
            self._unread.rest()
            self._unread = None  # Break the reference cycle.

    def pause_writing(self) -> None:
        self._writable = False
        self._throttle()
        assert self._unread is not None
        self._unread.watch()

    def _abort(self) -> None:
        if self._transport is None:
            return
        self._context.log.warning(
            "client closed", client=self._peername, reason="it sends requests and does not read the answers"
        )
        self._transport.abort()

    def resume_writing(self) -> None:
        self._writable = True
        assert self._unread is not None
        self._unread.rest()
        self._throttle()

    def data_received(self, data: bytes) -> None:
        try:
            for body in self._frames.feed(data):
                if body[:2] == wire.REQUESTS_BEGIN or (other := framing.unpack(body))[0] == wire.REQUESTS:
                    self._submit(wire.parse_requests(body))
                else:
                    self._receive(other)
        except ProtocolError as error:
            self._goodbye(str(error))
        if self._frames:
            self._quiet_looks = 0
            if self._look_timer is None:
                self._look_later()
            self._is_counted = self._dispatcher.unfinished.holds(self._give_up, len(self._frames))
        elif self._is_counted:
            self._drop_unfinished()

    # Request handling.

    def _drop_unfinished(self) -> None:
        self._frames.clear()
        self._is_counted = self._dispatcher.unfinished.holds(self._give_up, 0)

    def _give_up(self) -> None:
        self._goodbye(self._dispatcher.unfinished.reason)

    def _look_later(self) -> None:
        self._look_timer = asyncio.get_running_loop().call_later(TRUNCATED_LOOK_S, self._look)

    def _look(self) -> None:
        """Close the connection if a partial frame, which can hold megabytes, has stalled."""
        self._look_timer = None
        if not self._frames:
            return
        self._quiet_looks = self._quiet_looks + 1 if self._reading else 0
        if self._quiet_looks < _TRUNCATED_LOOKS_MAX:
            self._look_later()
        else:
            self._goodbye("it began a frame, and the rest does not come")

    def _receive(self, body: tuple[Any, ...]) -> None:
        kind = body[0]
        if kind == wire.SCAN:
            self._scan(validate(body[1:], wire.ScanRequest, "SCAN"))
        elif kind == wire.CALL:
            self._calls.start(validate(body[1:], wire.CallRequest, "CALL"))
        elif kind == wire.CANCEL and len(body) == 2 and type(body[1]) is int:
            self._calls.cancel(body[1])
        elif kind == wire.PING and len(body) == 2 and type(body[1]) is int:
            self._write(framing.pack((wire.PING, body[1], self._dispatcher.wall_ms())))
        elif kind == wire.HELLO:
            self._handshake(wire.parse_hello(body))
        elif kind == wire.STATUS and len(body) == 2 and type(body[1]) is int:
            self._write(framing.pack((wire.STATUS, body[1], json.dumps(self._dispatcher.status()))))
        elif kind == wire.FAULT and len(body) == 4 and type(body[1]) is int:
            self._write(framing.pack((wire.FAULT, body[1], self._dispatcher.admin.inject_fault(body[2], body[3]))))
        elif kind == wire.COMMAND:
            command = validate(body[1:], wire.Command, "COMMAND")
            error = self._dispatcher.admin.command(command.name, command.argument)
            self._write(framing.pack((wire.COMMAND, command.id, error)))
        else:
            raise ProtocolError(f"unknown kind of frame: {framing.shown(kind)}")

    def _handshake(self, hello: wire.ClientHello) -> None:
        self._version = hello.negotiate_version()
        self._client_hello = hello
        self._session.cluster_id = self._session.cluster_id or hello.cluster_id
        self._send_hello(self._dispatcher.hello_for(hello))
        if self._dispatcher.leader_hint:
            self.send_leader_hint()

    def _send_hello(self, hello: wire.NodeHello) -> None:
        self._node_hello = hello
        self._write(wire.pack_node_hello(replace(hello, wall_ms=self._dispatcher.wall_ms()), self._version))

    def refresh_hello(self) -> None:
        """Send HELLO again if the cluster id or the features have changed since the last one."""
        if self._client_hello is not None and self._version > wire.LEGACY_VERSION:
            hello = self._dispatcher.hello_for(self._client_hello)
            if hello != self._node_hello:
                self._send_hello(hello)

    def send_leader_hint(self) -> None:
        """Tell the client the best node for writes."""
        if self._client_hello is not None:
            self._write(framing.pack((wire.WRITES_TO, self._dispatcher.leader_hint)))

    def leave(self) -> None:
        """Have the client send nothing more, and close the connection when it has all answers."""
        if self._client_hello is not None:
            self._write(framing.pack((wire.LEAVING,)))
            self._calls.shut_down()
        else:
            self.close()

    def _submit(self, requests: list[wire.Request]) -> None:
        dispatcher = self._dispatcher
        key_max, value_max = dispatcher.key_bytes_max, dispatcher.value_bytes_max
        rejection = dispatcher.rejection(self._session.cluster_id)
        now, wall_ms = dispatcher.now(), dispatcher.wall_ms()
        accepted = []
        for request in requests:
            identifier, key = request.id, request.key
            argument, condition = request.argument, request.condition
            if not key or len(key) > key_max:
                self.answer(identifier, _BAD, f"a key has 1 to {key_max} bytes, this one {len(key)}".encode(), 0)
            elif (type(argument) is bytes and len(argument) > value_max + _BESIDE_VALUE.get(request.kind, 0)) or (
                type(condition) is bytes and len(condition) > value_max
            ):
                self.answer(identifier, _BAD, f"a value has at most {value_max} bytes".encode(), 0)
            elif rejection is not None:
                self.answer(identifier, rejection.status, rejection.value, 0)
            else:
                # Fix the expiry now, by this node's clock, because the operation may be forwarded.
                expiry = request.expiry if request.lifetime_ms is None else wall_ms + request.lifetime_ms
                deadline = now + request.timeout_ms / 1000
                accepted.append(
                    Operation(
                        request.kind, key, argument, condition, deadline, (self, identifier), expiry, request.retry
                    )
                )
        if accepted:
            self._in_flight += len(accepted)
            dispatcher.submit(accepted)
            self._throttle()
        if self._answers:
            self.flush()

    def _scan(self, request: wire.ScanRequest) -> None:
        rejection = self._dispatcher.rejection(self._session.cluster_id)
        if rejection is not None:
            self._write_page(request.id, rejection.status, cast(bytes, rejection.value))
            return
        try:
            start = self._page_start(request)
        except ValueError as error:
            self._write_page(request.id, _BAD, str(error).encode())
            return
        if self._scans >= _SCANS_MAX:
            text = f"{_SCANS_MAX} scans of this connection are under way; try again"
            self._write_page(request.id, errors.Overloaded.status, text.encode())
            return
        deadline = self._dispatcher.now() + request.timeout_ms / 1000
        operation = ScanOperation(start, request.end, request.keys_only, deadline, limit=request.limit)
        operation.reply = (PageReply(self, operation, request.start), request.id)
        self._scans += 1
        self._in_flight += 1
        self._dispatcher.scan(operation)
        self._throttle()

    def _page_start(self, request: wire.ScanRequest) -> bytes:
        """Validate a scan and return the first key of the page. Raises ValueError."""
        config = self._context.config
        bound_max = config.limits.key_bytes_max + 1
        if not 0 < request.timeout_ms <= wire.TIMEOUT_MS_MAX:
            raise ValueError(f"a timeout is 1 to {wire.TIMEOUT_MS_MAX} ms")
        if request.limit is not None and request.limit < 1:
            raise ValueError("the limit of a scan is 1 or above")
        if max(len(request.start), len(request.end or b"")) > bound_max:
            raise ValueError(f"a bound of a scan has at most {bound_max} bytes")
        if request.cursor is None:
            return request.start
        start = wire.parse_cursor(config.cluster, config.mode, request.start, request.end, request.cursor)
        if len(start) > bound_max:
            # No node issues such a cursor, and it might not fit into a peer frame.
            raise ValueError("this cursor goes on behind the longest key; begin the scan again")
        return start

    def paged(self, identifier: int, operation: ScanOperation, start: bytes, status: int, reason: Any) -> None:
        """Write the answer of a scan that was in flight."""
        self._in_flight -= 1
        self._scans -= 1
        cursor = None
        if operation.following is not None:
            config = self._context.config
            cursor = wire.make_cursor(config.cluster, config.mode, start, operation.end, operation.following)
        self._write_page(identifier, status, reason or b"", operation.items, cursor)
        if not self._reading:
            self._throttle()

    def _write_page(
        self, identifier: int, status: int, reason: bytes, items: Sequence[Item] = (), cursor: bytes | None = None
    ) -> None:
        self._write(framing.pack((wire.PAGE, identifier, status, reason, items, cursor)))

    def completed(self, identifier: int, result: Result) -> bool:
        """Queue the answer of an operation that was in flight. True when it is the first since the last flush."""
        self._in_flight -= 1
        expires_at = result.expires_at
        left_ms = max(expires_at - self._dispatcher.wall_ms(), 0) if expires_at else 0
        self._answers.append(wire.Answer(identifier, result.status, result.value, result.version, expires_at, left_ms))
        return len(self._answers) == 1

    def answer(self, identifier: int, status: int, value: Any, version: int) -> None:
        """Queue the answer of a request that never was in flight."""
        self._answers.append(wire.Answer(identifier, status, value, version))

    def flush(self) -> None:
        """Write this iteration's results, in one frame if they fit."""
        answers = self._answers
        self._answers = []
        if self._transport is None:
            return
        size = start = 0
        for index, answer in enumerate(answers):
            value = answer.value
            if type(value) is bytes:
                size += len(value)
                if size > _ANSWERS_BYTES_MAX and index > start:
                    if self._transport.is_closing():
                        return
                    self._write(wire.pack_answers(answers[start:index]))
                    size, start = len(value), index
        self._write(wire.pack_answers(answers[start:] if start else answers))
        if not self._reading:
            self._throttle()

    def _write(self, frame: bytes) -> None:
        transport = self._transport
        if transport is None or transport.is_closing():
            return
        assert self._unread is not None
        self._unread.written_bytes += len(frame)
        transport.write(frame)
        if not self._writable and transport.get_write_buffer_size() > _UNREAD_BYTES_MAX:
            self._abort()

    def _throttle(self) -> None:
        """Read from the connection only while it keeps up with its own answers."""
        transport = self._transport
        if transport is None or transport.is_closing():
            return
        reading = self._writable and self._in_flight < _IN_FLIGHT_MAX
        if reading != self._reading:
            self._reading = reading
            if reading:
                transport.resume_reading()
            else:
                transport.pause_reading()

    def _goodbye(self, reason: str) -> None:
        self._context.log.warning("client closed", client=self._peername, reason=reason)
        self._write(framing.pack((wire.GOODBYE, reason)))
        self._drop_unfinished()
        self.close()

    def close(self) -> None:
        """Send what is written, then close."""
        if self._transport is not None:
            self._transport.close()


class PageReply:
    """The reply target of a scan."""

    def __init__(self, connection: ClientConnection, operation: ScanOperation, start: bytes) -> None:
        self.connection = connection
        self._operation = operation
        self._start = start

    def completed(self, identifier: int, result: Result) -> bool:
        """Write the page; nothing is left to flush."""
        self._operation.reply = None  # Break the cycle that would keep the page in memory.
        self.connection.paged(identifier, self._operation, self._start, result.status, result.value)
        return False

    def flush(self) -> None:
        """Do nothing: pages are not buffered."""
