"""Lends an idle connection to a thread that makes one call at a time, so that it needs no other thread.

The event loop stops reading a lent connection. The borrower sends a first attempt on it and reads the reply. Anything
else is left to the loop, which ends the loan and continues from the same point in the stream, with the same attempt in
flight. A lent connection is the usual one, with its TLS session and login.

A loan has no term, so an idle process never wakes for it. The loop ends it when it needs the connection itself, or when
input arrives between two calls, such as a node's notice that it is stopping.

A signal handler can run, and raise, between any two steps of the borrower. Three rules cover that:

1. The borrower holds a connection's lock for each write and each read, but not while it waits. An exception leaves the
   lock held. The loop takes the lock for good. If it cannot, the position in the stream is unknown, so it closes the
   connection.
2. An attempt is listed as unanswered before its first byte is written. From then on it counts as possibly sent.
3. Whoever takes an attempt off that list, which is atomic, decides its outcome. So the borrower never returns or
   acknowledges a write that the loop has taken over (R8).
"""

import contextlib
import socket
import threading
from collections.abc import Callable
from typing import Final, Protocol

from paxoskv.client.answers import Answered
from paxoskv.client.nodes.causes import explain
from paxoskv.client.nodes.connection import LOST, PAUSE_S, Connection
from paxoskv.client.nodes.link import Link
from paxoskv.client.policy import CHECK_S
from paxoskv.client.requests.first_attempt import FirstAttempt, FirstAttempts, Lane, Operands, Waiter
from paxoskv.core.errors import ProtocolError
from paxoskv.core.operations import GET
from paxoskv.core.retry import WriteIds
from paxoskv.wire import client as wire
from paxoskv.wire.framing import LENGTH_BYTES
from paxoskv.wire.security.tls_stream import TlsStream

_READ_BYTES: Final = 64 * 1024
# The loop reads longer replies, without copying them at every read.
_REPLY_BYTES_MAX: Final = 4 * _READ_BYTES
# How long the loop waits for a lock. It counts rounds, because the whole process may have been paused.
_LOCK_ROUNDS: Final = 25
_LOCK_ROUND_S: Final = 0.01
_INTERRUPTED: Final = "a call was interrupted while it used the connection"


class Channel(Protocol):
    """A second handle of a connection's socket, which never blocks. Input between two calls makes it end the loan."""

    def begin_call(self) -> None: ...

    def end_call(self) -> None: ...

    def send(self, data: bytes, /) -> int: ...

    def recv(self, size: int, /) -> bytes: ...

    def unread_s(self) -> float:
        """See `NodeStream.unread_s`. Under uvloop, a signal's exception in that could close the loop's socket."""

    def shutdown(self, how: int, /) -> None: ...

    def close(self) -> None: ...

    def record_end(self) -> None:
        """Stop watching for input between calls, and end the borrower's wait."""


def can_lend(link: Link, now: float) -> bool:
    """Whether the loop has nothing to do with the link's connection. Any thread may ask."""
    connection = link.connection
    # Only a write with an id can survive the closing of its connection under rule 1.
    if connection is None or not (link.usable and connection.takes_ids):
        return False
    return not (connection.awaits_reply or connection.needs_time(now))


class Loan[ChannelT: Channel]:
    """The loan of one connection. It is created on the loop's thread, and its times are the loop's."""

    def __init__(
        self,
        first_attempts: FirstAttempts,
        link: Link,
        open_channel: Callable[[Connection, Callable[[], None]], ChannelT],
        on_end: Callable[[], object],
    ) -> None:
        """The connection must be idle. `open_channel` gets it and the callback that ends the loan, and may raise."""
        connection = link.connection
        assert connection is not None
        assert connection.is_idle
        self.link = link
        self.connection = connection
        self.needs_loop = False
        """Whether the borrower can do nothing more with this connection."""
        self.has_ended = False
        self.is_interrupted = False
        """Set when the borrower will not release a lock that it holds, or not before the loop has done more work."""
        self._first_attempts = first_attempts
        self._router = first_attempts.router
        self._on_end = on_end
        self._transport = connection.transport
        self._tls = self._transport if isinstance(self._transport, TlsStream) else None
        self._lock = threading.Lock()
        self._unanswered: list[FirstAttempt] = []
        self._output = b""
        """The rest of a partial write, encrypted."""
        self._input = b""
        """Bytes that were read and not handled, decrypted."""
        self._failure = ""
        self._heard_at = connection.heard_at
        self._sample_at = 0.0
        self.channel = open_channel(connection, self.end)
        connection.pause(self.end)

    # On the borrower's thread.

    def prepare(self, operands: Operands, timeout: float, ids: WriteIds, now: float) -> FirstAttempt | None:
        """Create an attempt, or return None if the call must go through the loop."""
        if self.connection.needs_time(now):
            return None  # The loop asks for the node's time when it has a call of its own (R12).
        lane = Lane(self._router, self.link, self.connection, ids, operands[0] == GET, timeout, now)
        return lane.prepare(operands, now)

    def send(self, attempt: FirstAttempt) -> bool:
        """Send the attempt. If this returns False, nothing was sent, the attempt is void, and the loan must end."""
        if not self._lock.acquire(False):
            return False
        self.channel.begin_call()
        if attempt.retry and attempt.sent_at - self._heard_at > PAUSE_S:
            # The node may have left while the loop could not run. The write's outcome would then be unknown.
            self._read()
        is_free = not (self.needs_loop or self._unanswered or self._input)
        if is_free:
            kind, key, argument, condition, expiry, lifetime_ms = attempt.operands
            identifier = attempt.identifier = self.connection.next_id()
            timeout_ms = attempt.lane.node_timeout_ms
            retry, settled = attempt.retry, self.connection.settled
            request = wire.Request(identifier, kind, key, argument, condition, timeout_ms, expiry, lifetime_ms, retry)
            self._unanswered.append(attempt)
            self._write(settled.pack() + wire.pack_requests((request,)))
        self._lock.release()
        return is_free

    def receive(self, now: float) -> Answered | None:
        """Read once, and return the attempt's result if it has arrived. Otherwise wait again, unless `needs_loop`."""
        if not self._lock.acquire(False):
            self.needs_loop = True
            return None
        self._read()
        reply = None
        if len(data := self._input) >= LENGTH_BYTES:
            size = LENGTH_BYTES + int.from_bytes(data[:LENGTH_BYTES])
            if len(data) == size:
                reply = self._complete(data[LENGTH_BYTES:], now)
            if reply is not None:
                self._input, self._heard_at = b"", now
                self.channel.end_call()
            elif len(data) >= size or size > _REPLY_BYTES_MAX:
                self.needs_loop = True
        self._lock.release()
        return reply

    def _complete(self, body: bytes, now: float) -> Answered | None:
        """Complete the unanswered attempt, if this frame is its result and nothing else."""
        if body[:2] != wire.ANSWERS_BEGIN:
            return None
        try:
            answers = wire.parse_answers(body)
        except ProtocolError:
            return None
        if len(answers) != 1 or (attempt := self._take_unanswered()) is None:
            return None
        [answer] = answers
        if now >= self._sample_at:
            self._sample_at = now + CHECK_S  # The loop does not check a lent connection.
            self.link.health.request_samples()
        if answer.id == attempt.identifier and (reply := attempt.accept(answer)) is not None:
            attempt.record_results(1, now, self.channel.unread_s)
            return reply
        self._unanswered.append(attempt)
        return None

    def _take_unanswered(self) -> FirstAttempt | None:
        """Take the unanswered attempt, unless the other thread has (rule 3)."""
        try:
            return self._unanswered.pop()
        except IndexError:
            return None

    def _write(self, data: bytes) -> None:
        try:
            if self._tls is not None:
                data = self._tls.encrypt(data)
            data = data[self.channel.send(data) :]
        except BlockingIOError:
            pass
        except OSError as error:
            self._fail(error)
        if data:
            self._output, self.needs_loop = data, True

    def _read(self) -> None:
        try:
            data = self.channel.recv(_READ_BYTES)
            if not data:
                self.needs_loop = True  # The loop reads the end of the stream again.
            self._input += data if self._tls is None else self._tls.decrypt(data)
        except BlockingIOError:
            pass
        except OSError as error:
            self._fail(error)

    def _fail(self, error: OSError) -> None:
        if error.errno is None:
            raise error  # It comes from a signal handler, such as an alarm's TimeoutError.
        self._failure, self.needs_loop = explain(error), True

    # On the loop's thread.

    def end(self) -> None:
        """Return the connection to the loop, or close it. This may be repeated."""
        if self.has_ended:
            return
        self.has_ended, connection = True, self.connection
        is_locked = self._lock.acquire(False)
        for _ in range(_LOCK_ROUNDS):
            if is_locked or self.is_interrupted:
                break
            is_locked = self._lock.acquire(timeout=_LOCK_ROUND_S)
        self.needs_loop = True
        self.channel.record_end()
        if is_locked:
            self.channel.close()
        else:
            # The borrower may yet use its handle, so the descriptor must not be reused.
            with contextlib.suppress(OSError):
                self.channel.shutdown(socket.SHUT_RDWR)
        connection.on_needed = None
        self._on_end()
        if self._heard_at > connection.heard_at:
            connection.heard, connection.heard_at = True, self._heard_at
        self._hand_in()
        if not is_locked or self._failure:
            connection.close(self._failure or _INTERRUPTED)
            return
        if self._output:
            (self._transport if self._tls is None else self._tls.tcp).write(self._output)
        connection.resume(self._input)

    def _hand_in(self) -> None:
        """Make the unanswered attempt, if there is one, the loop's."""
        if (attempt := self._take_unanswered()) is None:
            return
        self._first_attempts.adopt(attempt)
        if self.connection.closed:
            self.connection.in_flight.pop(attempt.identifier)(LOST, _INTERRUPTED.encode(), 0)

    def resume(self, attempt: FirstAttempt, waiter: Waiter) -> FirstAttempt:
        """Continue an attempt that the borrower has sent and could not complete."""
        self.end()
        self._hand_in()  # A stuck borrower may have listed it after the end.
        if attempt.outcome is None:
            attempt.waiter = waiter
        else:
            waiter.set_result(attempt.outcome)
        return attempt

    def give_up(self, attempt: FirstAttempt | None) -> None:
        """End the loan after an exception on the borrower's thread, and abandon its attempt."""
        self.end()
        if attempt is not None:
            attempt.abandon()
