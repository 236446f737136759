"""How the blocking client runs an operation on one key.

Concurrent calls are queued for the loop thread, which sends them in batches. For a lone caller, waking that thread and
being woken by it would cost several times as much as the call, so it borrows the connections (see `loan`).
"""

import os
import select
import socket
import sys
import threading
from collections import deque
from functools import partial
from types import BuiltinFunctionType
from typing import Final

from paxoskv.client.answers import Answered, error_of, unknown_outcome
from paxoskv.client.arguments import Seconds, seconds_of
from paxoskv.client.blocking.loan import TERM_S, LentConnection, Loan
from paxoskv.client.blocking.loop_thread import USE_EVENT, LoopThread
from paxoskv.client.calls import Report
from paxoskv.client.direct_writes import RUNS
from paxoskv.client.green import native_thread_starter
from paxoskv.client.key_operations import KeyOperations
from paxoskv.client.nodes.connection import Connection
from paxoskv.client.requests.first_attempt import FirstAttempt, Operands
from paxoskv.core.errors import ClientClosed
from paxoskv.core.operations import CONDITION_FAILED, GET
from paxoskv.core.retry import WriteIds
from paxoskv.wire.net.machine import real_monotonic

LONE_CALLS: Final = 8
"""A loan costs about as much as a queued call, so it takes this many in a row that no other call has overlapped."""
_NO_SIGNAL: Final = getattr(socket, "MSG_NOSIGNAL", 0)
_SO_NOSIGPIPE: Final = 0x1022  # From macOS's <sys/socket.h>. The socket module lacks it.


class _Bell:
    """A pipe that becomes readable at the end of a loan. It stays open for as long as anyone may wait for it."""

    # Not set in `__init__`, which a signal handler's exception could cut short.
    _ends: tuple[int, ...] = ()

    def fileno(self) -> int:
        self._ends = self._ends or os.pipe()
        return self._ends[0]

    def ring(self) -> None:
        if self._ends:
            os.write(self._ends[1], b"\0")

    def __del__(self, close=os.close) -> None:  # type: ignore[no-untyped-def]  # `os` may be gone at exit.
        for end in self._ends:
            close(end)


class _Socket:
    """The `Channel` of a real connection."""

    def __init__(self, bell: _Bell, connection: Connection) -> None:
        self._bell = bell
        self._poll = select.poll()
        self._poll.register(bell, select.POLLIN)
        own = socket.socket(fileno=os.dup(connection.transport.get_extra_info("socket").fileno()))
        self._send, self.recv, self.shutdown, self.close = own.send, own.recv, own.shutdown, own.close
        own.setblocking(False)
        if sys.platform == "darwin":
            own.setsockopt(socket.SOL_SOCKET, _SO_NOSIGPIPE, 1)
        self._poll.register(own, select.POLLIN)

    def send(self, data: bytes) -> int:
        """Write without raising SIGPIPE, since the loop may have shut the socket down."""
        return self._send(data, _NO_SIGNAL)

    def wait(self, seconds: float) -> object:
        """Return a true value when there is input or the loan has ended, and a false one after `seconds`."""
        return self._poll.poll(1000 * seconds)

    def __del__(self) -> None:
        if hasattr(self, "close"):  # Missing if __init__ raised.
            self.close()


class BlockingCaller(KeyOperations):
    """Serves all threads of one process. Its coroutines block instead of suspending.

    The counters that decide on a loan are not synchronized, because a wrong decision only costs time.
    """

    def __init__(self, thread: LoopThread) -> None:
        self.thread = thread
        self._timeout = thread.client._timeout
        self._has_hook = thread.client._on_call is not None
        self._resends_writes = thread.client._router.key_window is not None
        self._ids: deque[WriteIds] = deque(maxlen=1)
        """The borrower's own source of operation ids. It takes it out for each call, so no two calls share it (R1)."""
        self._clock_offset_s = 0.0
        """The loop's clock minus `real_monotonic`."""
        self._called_at = 0.0
        """When the latest call began."""
        self._lone_calls = 0

    async def _call(self, operands: Operands, timeout: Seconds | None, report: Report | None = None) -> Answered:
        seconds = self._timeout if timeout is None else seconds_of(timeout)
        thread = self.thread
        if (self._has_hook or RUNS.get()) and report is None:
            with thread.client._begin_report(operands) as report:
                return await self._call(operands, seconds, report)
        now = real_monotonic()
        paused_s, self._called_at = now - self._called_at, now
        reply = None
        if self._resends_writes or operands[0] == GET:
            loan = thread.loan
            if loan is None or loan.has_ended:
                loan, now = self._borrow(loan, paused_s), real_monotonic()
            if loan is not None:
                reply = self._call_directly(loan, operands, seconds, now, report)
        else:
            self._lone_calls = 0
        if reply is None:
            thread.check_caller()
            called_at = self._called_at
            reply = thread.run_operation(operands, seconds, None, report)
            self._lone_calls = self._lone_calls + 1 if self._called_at == called_at else 0
        if reply[0] >= CONDITION_FAILED:
            raise error_of(reply[0], reply[1], reply[2], "")
        return reply

    def _borrow(self, former: Loan[_Socket] | None, paused_s: float) -> Loan[_Socket] | None:
        """Return a new loan if it is likely to be used for more than this call."""
        if former is not None:
            self.thread.loan = None
            if not former.has_expired:
                self._lone_calls = 0
        if self._lone_calls < LONE_CALLS or paused_s > TERM_S:
            return None
        # A greenlet must not block its thread, and a monkey-patched `poll` works only on the thread that created it.
        if native_thread_starter() is not None or not isinstance(getattr(select, "poll", None), BuiltinFunctionType):
            return None
        return self.thread.run(self._lend())

    async def _lend(self) -> Loan[_Socket]:
        first_attempts = self.thread.client._first_attempts
        if not self._ids:
            self._ids.append(first_attempts.router._new_write_ids())
        self._clock_offset_s = first_attempts.loop.time() - real_monotonic()
        loan = self.thread.loan
        if loan is None or loan.has_ended:
            bell = _Bell()
            loan = self.thread.loan = Loan(first_attempts, partial(_Socket, bell), bell.ring)
        return loan

    def _call_directly(
        self, loan: Loan[_Socket], operands: Operands, seconds: float, now: float, report: Report | None
    ) -> Answered | None:
        """Make the call on a lent connection. Returns None if nothing was sent."""
        sys.audit(USE_EVENT)
        thread, ident = self.thread, threading.get_ident()
        if ident == thread.ident or sys.is_finalizing():
            return None  # The loop could not take the call over.
        try:
            ids = self._ids.pop()
        except IndexError:
            return None
        offset_s, attempt = self._clock_offset_s, None
        try:
            try:
                thread.borrower = ident
                now += offset_s
                if (prepared := loan.prepare(operands, seconds, ids, now)) is None:
                    return None
                lent, attempt = prepared
                if report is not None:
                    report.request = attempt
                if not lent.send(attempt):
                    return None
                while not lent.needs_loop and now < attempt.due_at and lent.channel.wait(attempt.due_at - now):
                    if os.getpid() != thread.process:
                        break  # A signal handler has forked, and the reply is the parent's.
                    now = real_monotonic() + offset_s
                    if (reply := lent.receive(now)) is not None:
                        return reply
            finally:
                thread.borrower = 0
                self._ids.append(ids)
            return self._hand_over(loan, lent, attempt)
        except BaseException:
            loan.is_interrupted = True
            thread.post(loan.give_up, attempt)
            raise

    def _hand_over(self, loan: Loan[_Socket], lent: LentConnection[_Socket], attempt: FirstAttempt) -> Answered:
        """Let the loop continue a call that may have been sent."""
        kind, timeout = attempt.kind, attempt.lane.timeout
        try:
            self.thread.check_caller()
            return self.thread.run_operation(attempt.operands, timeout, partial(loan.resume, lent, attempt))
        except ClientClosed:
            if kind == GET:
                raise
            raise unknown_outcome(kind, lent.link.address, "this client closed the connection") from None
