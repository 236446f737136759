"""How the blocking client runs an operation on one key.

Concurrent calls are queued for the loop thread, which sends them in batches. For a lone caller, waking that thread and
being woken by it would cost several times as much as the call, so it borrows a connection (see `loan`).
"""

import contextlib
import os
import sys
import threading
from collections import deque
from functools import partial
from typing import Final

from paxoskv.client.answers import Answered, error_of, unknown_outcome
from paxoskv.client.arguments import Seconds, seconds_of
from paxoskv.client.blocking.channel import SocketChannel, has_channels
from paxoskv.client.blocking.loan import Loan, can_lend
from paxoskv.client.blocking.loop_thread import USE_EVENT, LoopThread
from paxoskv.client.calls import Report
from paxoskv.client.direct_writes import RUNS
from paxoskv.client.key_operations import KeyOperations
from paxoskv.client.nodes.link import Link
from paxoskv.client.requests.first_attempt import FirstAttempt, Operands
from paxoskv.core.errors import ClientClosed
from paxoskv.core.operations import CONDITION_FAILED, GET
from paxoskv.core.retry import WriteIds
from paxoskv.wire.net.machine import real_monotonic

LONE_CALLS: Final = 8
"""The number of calls in a row, none overlapped by another, that must precede each new loan. Creating a loan costs
about as much as a queued call. Calls on the previous loan count, so a long loan is replaced at once."""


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
        self._clock_offset_s = thread.clock_offset_s()
        """The loop's clock minus `real_monotonic`."""
        self._called_at = 0.0
        """When the latest call began."""
        self._lone_calls = 0
        self._router = thread.client._router
        self._loans: dict[Link | None, Loan[SocketChannel]] = {}
        """The current loans. Only the loop's thread changes this."""

    async def _call(self, operands: Operands, timeout: Seconds | None, report: Report | None = None) -> Answered:
        seconds = self._timeout if timeout is None else seconds_of(timeout)
        thread = self.thread
        if (self._has_hook or RUNS.get()) and report is None:
            with thread.client._begin_report(operands) as report:
                return await self._call(operands, seconds, report)
        now = called_at = self._called_at = real_monotonic()
        is_read = operands[0] == GET
        link = self._router.pick_sound(operands[1], is_read) if is_read or self._resends_writes else None
        loan = self._loans.get(link)
        if loan is None and link is not None and self._lone_calls >= LONE_CALLS:
            loan, now = self._borrow(link, now), real_monotonic()
        reply = None if loan is None else self._call_directly(loan, operands, seconds, now, report)
        if reply is None:
            thread.check_caller()
            reply = thread.run_operation(operands, seconds, None, report)
        self._lone_calls = self._lone_calls + 1 if link is not None and self._called_at == called_at else 0
        if reply[0] >= CONDITION_FAILED:
            raise error_of(reply[0], reply[1], reply[2], "")
        return reply

    def _borrow(self, link: Link, now: float) -> Loan[SocketChannel] | None:
        """Return a new loan, unless the loop has work for the connection."""
        if not can_lend(link, now + self._clock_offset_s):
            return None
        self._lone_calls = 0
        return self.thread.run(self._lend(link)) if has_channels() else None

    async def _lend(self, link: Link) -> Loan[SocketChannel] | None:
        first_attempts = self.thread.client._first_attempts
        if not self._ids:
            self._ids.append(self._router._new_write_ids())
        now, self._clock_offset_s = first_attempts.loop.time(), self.thread.clock_offset_s()
        if self._router.has_sent and can_lend(link, now) and link.connection is not None and link.connection.is_idle:
            with contextlib.suppress(OSError):
                self._loans[link] = Loan(first_attempts, link, SocketChannel, partial(self._loans.pop, link))
        return self._loans.get(link)

    def _call_directly(
        self, loan: Loan[SocketChannel], operands: Operands, seconds: float, now: float, report: Report | None
    ) -> Answered | None:
        """Make the call on a lent connection. Returns None if nothing was sent."""
        sys.audit(USE_EVENT)
        thread, ident, offset_s = self.thread, threading.get_ident(), self._clock_offset_s
        now += offset_s
        if ident == thread.ident or sys.is_finalizing():
            return None  # The loop could not take the call over.
        try:
            ids = self._ids.pop()
        except IndexError:
            return None
        attempt = None
        try:
            try:
                thread.loan, thread.borrower = loan, ident
                if (attempt := loan.prepare(operands, seconds, ids, now)) is None:
                    return None
                if report is not None:
                    report.request = attempt
                if not loan.send(attempt):
                    thread.post(loan.end)
                    return None
                while not loan.needs_loop and now < attempt.due_at and loan.channel.wait(attempt.due_at - now):
                    if os.getpid() != thread.process:
                        break  # A signal handler has forked, and the reply is the parent's.
                    now = real_monotonic() + offset_s
                    if (reply := loan.receive(now)) is not None:
                        return reply
            finally:
                thread.loan, thread.borrower = None, 0
                self._ids.append(ids)
            return self._hand_over(loan, attempt)
        except BaseException:
            loan.is_interrupted = True
            thread.post(loan.give_up, attempt)
            raise

    def _hand_over(self, loan: Loan[SocketChannel], attempt: FirstAttempt) -> Answered:
        """Let the loop continue a call that may have been sent."""
        kind, timeout = attempt.kind, attempt.lane.timeout
        try:
            self.thread.check_caller()
            return self.thread.run_operation(attempt.operands, timeout, partial(loan.resume, attempt))
        except ClientClosed:
            if kind == GET:
                raise
            raise unknown_outcome(kind, loan.link.address, "this client closed the connection") from None
