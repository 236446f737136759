"""The transport side of a Redis connection: reading, writing, flow control and shutdown.

Input is parsed only when the `Intake` has no queued commands and the client is reading its replies. Until then it
is buffered, up to a generous limit: client libraries send a whole pipeline before they read, and resend it if the
send blocks for too long.
"""

import asyncio
from typing import Final

from paxoskv.core.address import Address, unmap
from paxoskv.core.results import Result
from paxoskv.frontends.backend import Host
from paxoskv.frontends.login_gate import LoginGate
from paxoskv.frontends.redis.backlog import Arrival, Backlog
from paxoskv.frontends.redis.intake import Intake
from paxoskv.frontends.redis.parser import COMMAND_BYTES_MAX, Parser, RespError
from paxoskv.frontends.redis.pipeline import Pipeline, Waiter
from paxoskv.frontends.redis.session import Session, Sessions
from paxoskv.runtime.client_socket import ClientSocket
from paxoskv.runtime.partial_requests import SMALL_BYTES
from paxoskv.runtime.pauses import Sender
from paxoskv.wire.net.sockets import has_hung_up

BACKLOG_S_MAX: Final = 60.0
"""A client that reads none of its output backlog for this long is disconnected."""
_UNPARSED_BYTES_MAX: Final = 64 * 1024 * 1024
"""Limit on the buffered input of one connection."""
_ALL_UNPARSED_BYTES_MAX: Final = 256 * 1024 * 1024
"""Limit on the buffered input of all connections together."""
_PARSE_CHUNK_BYTES: Final = 256 * 1024
_IDLE_S: Final = 1.0
"""At shutdown, a client that has been idle for this long is assumed to have no request in transit."""


class RedisConnection(asyncio.Protocol):
    """Drives an `Intake` and its `Pipeline` from a socket."""

    def __init__(self, host: Host, sessions: Sessions) -> None:
        self._host = host
        self._sessions = sessions
        self._session = Session(host, sessions, address="", local_address="")
        self._session.access = host.access.open_session("")
        self._sender = Sender(host.resources.pauses)
        self._pipeline = Pipeline(self._session, self, self._sender)
        self._intake = Intake(self._session, self, self._pipeline)
        self._parser = Parser(COMMAND_BYTES_MAX)
        self._socket = ClientSocket()
        self._gate = LoginGate(self._session.access, self._socket)
        self._unparsed = Backlog()
        self._parsed_bytes_per_command = 0
        """The average size of the commands that were last parsed."""
        self._holds_partial_request = False
        """Whether the parser's memory counts against the node's limit on partial requests."""
        self._half_closed = False
        self._flush_due = False
        self._resume_scheduled = False
        self._leaving: _LingeringClose | None = None
        """Set while a stopping node waits for this connection's unfinished commands."""
        self._is_draining = False
        """Whether the commands received so far still run, and further input is discarded."""

    # Called by asyncio.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._socket.attach(transport, self._host.resources.output_budget, BACKLOG_S_MAX, self._socket.abort)
        self._session.access.attach(transport)
        self._session.address = _address(transport.get_extra_info("peername"))
        self._session.local_address = _address(transport.get_extra_info("sockname"))
        self._session.pending = self._pipeline.pending
        self._sender.transport = transport
        self._sessions.add(self._session)
        self._sessions.connections[self] = None

    def data_received(self, data: bytes) -> None:
        if self._intake.ended or self._is_draining:
            return
        self._gate.record_input(len(data), self._refuse_anonymous)
        self._sender.record_read(len(data))
        arrival = Arrival(self._host.now(), self._sender.stamp, self._pipeline.stalls.epoch)
        if self._has_waiting_input() or not self._socket.is_writable:
            self._unparsed.append(data, arrival)
            self._sessions.unparsed_bytes += len(data)
            self._throttle()
        else:
            self._parse(data)
            self._intake.arrival = self._intake.last_arrival = arrival
            if self._parser.is_between_commands() and (stamp := self._sender.last_stamp()) != arrival.stamp:
                self._intake.last_arrival = Arrival(arrival.time, stamp, arrival.epoch)
            self._advance()

    def eof_received(self) -> bool:
        """Keep a half-closed connection open until all its commands are answered."""
        self._half_closed = True
        return self._pipeline.pending() > 0 or self._has_waiting_input()

    def connection_lost(self, exc: Exception | None) -> None:
        self._socket.detach()
        self._sender.transport = None
        self._gate.cancel()
        self._intake.close()
        self._pipeline.close()
        self._sessions.fair_queue.backlogged.discard(self)
        self._sessions.unparsed_bytes -= self._unparsed.size
        self._unparsed.clear()
        self._host.resources.partial_requests.record(self._parser.discard, 0)
        self._sessions.remove(self._session)
        self._sessions.connections.pop(self, None)
        # Break reference cycles, so that buffers are freed without the garbage collector.
        self._session.pending = int
        self._try_leave()

    def pause_writing(self) -> None:
        self._socket.set_writable(False)
        self._throttle()

    def resume_writing(self) -> None:
        self._socket.set_writable(True)
        self._throttle()
        self._advance()

    # Called by the host.

    def completed(self, waiter: Waiter, result: Result) -> bool:
        """Record an operation's result. Return True for the first result since `flush`, which the host must call."""
        self._pipeline.record_result(waiter, result)
        first, self._flush_due = not self._flush_due, True
        return first

    def flush(self) -> None:
        """Write the finished replies and start the commands that were waiting for them."""
        self._flush_due = False
        self._advance()

    def queued_bytes(self) -> int:
        """Estimate the size of the commands that have been received, and have not started."""
        parsed_bytes = self._parsed_bytes_per_command * len(self._intake.queued)
        return self._unparsed.size + parsed_bytes + self._pipeline.blocked_bytes()

    def leave(self) -> asyncio.Future[None]:
        """Answer the commands that have begun, then disconnect. The future resolves when that is done."""
        lingering = self._leaving = self._leaving or _LingeringClose()
        if self._pipeline.pending():
            self._sessions.executor.interrupt()
        self._try_leave()
        return lingering.closed

    def drain(self) -> asyncio.Future[None]:
        """Like `leave`, but for a host that still executes operations: run all commands that have been received.

        Later commands get no reply and have no effect, so a client may resend them on its next connection.
        """
        lingering = self._leaving = _LingeringClose()
        self._is_draining = True
        self._try_leave()
        return lingering.closed

    def close(self) -> None:
        """Send the buffered replies, and an error for each unfinished command. Then close."""
        if self._pipeline.pending():
            self._intake.close()
            self._pipeline.abandon()
            self._socket.write(self._pipeline.take_replies())
        self._socket.close()

    def _try_leave(self) -> None:
        """Disconnect, unless a command is unfinished. `_advance` then calls this again."""
        intake, pipeline, lingering = self._intake, self._pipeline, self._leaving
        if lingering is None:
            return
        runs_input = self._is_draining and not self._host.stopping
        while intake.queued and not (runs_input or pipeline.pending() or intake.ended) and self._socket.is_writable:
            self.run_slot()  # The host is stopping, so the commands get an error that is safe to retry.
        transport = self._socket.transport
        is_open = transport is not None and not transport.is_closing()
        if is_open and (pipeline.pending() or (runs_input and self._has_waiting_input())):
            return
        self._leaving = None
        # A connection that drains discards its input, so the time of its last command says nothing.
        is_idle = not self._is_draining and self._host.now() - self._session.last_command_at > _IDLE_S
        if transport is None or not is_open:
            lingering.connection_lost(None)
        elif is_idle and not self._socket.backlog_bytes():
            transport.close()
            lingering.connection_lost(None)
        else:
            transport.set_protocol(lingering)
            self.connection_lost(None)
            try:
                transport.write_eof()
                transport.resume_reading()
            except OSError:  # The client has already disconnected.
                transport.abort()

    # Called by the intake, the pipeline and the fair queue.

    def is_closed(self) -> bool:
        return self._socket.is_closed()

    def is_half_closed(self) -> bool:
        return self._half_closed or self._socket.transport is None or has_hung_up(self._socket.transport)

    def resume_soon(self) -> None:
        if not self._resume_scheduled:
            self._resume_scheduled = True
            asyncio.get_running_loop().call_soon(self._resume)

    def run_slot(self) -> None:
        self._advance(has_slot=True)

    # Driving the pipeline.

    def _advance(self, has_slot: bool = False) -> None:
        """Write replies and start commands until the pipeline is blocked or must yield to other connections."""
        intake, pipeline, fair_queue = self._intake, self._pipeline, self._sessions.fair_queue
        queued = intake.queued
        while True:
            if pipeline.has_replies():
                self._socket.write(pipeline.take_replies())
            started = 0
            if queued and self._socket.is_writable:
                if len(queued) == 1:  # A single command does not wait behind other clients' pipelines.
                    started = intake.start_commands(fair_queue.share)
                elif has_slot or fair_queue.try_admit(self):
                    started = intake.start_commands(fair_queue.share)
                    fair_queue.charge(started)
                    has_slot = False
            pipeline.submit()
            if not (pipeline.has_replies() or (started and queued)):
                break
        if queued and not intake.ended:
            fair_queue.backlogged.add(self)
        else:
            fair_queue.backlogged.discard(self)
        if (intake.ended or (self._half_closed and not self._has_waiting_input())) and not pipeline.pending():
            self.close()
        elif self._unparsed.size or not self._socket.wants_input:
            self._throttle()
        if self._leaving is not None and not pipeline.pending():
            asyncio.get_running_loop().call_soon(self._try_leave)

    def _refuse_anonymous(self, reason: str) -> None:
        self._socket.write(f"-NOAUTH {reason}\r\n".encode())
        self._socket.abort()

    # Input.

    def _has_waiting_input(self) -> bool:
        return bool(self._intake.queued or self._unparsed.size) or self._parser.has_more

    def _can_parse_buffer(self) -> bool:
        return (
            self._unparsed.size > 0 and self._socket.is_writable and not self._intake.queued and not self._intake.ended
        )

    def _parse(self, data: bytes) -> None:
        try:
            self._intake.queued.extend(self._parser.feed(data))
        except RespError as error:
            self._intake.queued.extend(error.commands)
            self._intake.queue_protocol_error(str(error))
        if data and self._intake.queued:
            self._parsed_bytes_per_command = len(data) // len(self._intake.queued)
        kept_bytes = self._parser.kept_bytes()
        if kept_bytes > SMALL_BYTES or self._holds_partial_request:
            self._holds_partial_request = self._host.resources.partial_requests.record(self._parser.discard, kept_bytes)
        if self._parser.has_more:
            self.resume_soon()

    def _resume(self) -> None:
        self._resume_scheduled = False
        if self._parser.has_more and not self._intake.ended:
            self._parse(b"")
        elif self._can_parse_buffer():
            chunk, arrival = self._unparsed.take(_PARSE_CHUNK_BYTES)
            self._intake.arrival = self._intake.last_arrival = arrival
            self._sessions.unparsed_bytes -= len(chunk)
            self._parse(chunk)
        self._advance()

    def _throttle(self) -> None:
        """Schedule parsing of buffered input, and pause or resume reading to keep the buffer within its limits."""
        if self._socket.is_closed():
            return
        if self._can_parse_buffer():
            self.resume_soon()
        # Half of the limit is reserved for clients that send everything before they read: pausing them deadlocks.
        all_max = _ALL_UNPARSED_BYTES_MAX // 2 if self._socket.is_writable else _ALL_UNPARSED_BYTES_MAX
        size = self._unparsed.size
        reading = not size or (size < _UNPARSED_BYTES_MAX and self._sessions.unparsed_bytes < all_max)
        if reading and not self._socket.wants_input:
            self._sender.record_resumed_reading()
        self._socket.want_input(reading)


class _LingeringClose(asyncio.Protocol):
    """Discards input until the client closes its side.

    Closing a socket with unread input resets the connection, and the client may then lose replies it has not read.
    """

    def __init__(self) -> None:
        self.closed: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def connection_lost(self, exc: Exception | None) -> None:
        if not self.closed.done():
            self.closed.set_result(None)


def _address(name: object) -> str:
    return str(Address(unmap(name[0]), name[1])) if isinstance(name, tuple) else "?"
