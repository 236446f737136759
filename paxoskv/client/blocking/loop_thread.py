"""An asyncio client on an event loop in a background thread, and the hand-over of calls to it."""

import asyncio
import os
import sys
import threading
from collections import deque
from collections.abc import Callable, Coroutine
from contextvars import Context, copy_context
from typing import Any, Final

from paxoskv.client import client as asynchronous
from paxoskv.client.answers import Answered
from paxoskv.client.blocking.loan import Loan
from paxoskv.client.calls import Report
from paxoskv.client.green import Signal, native_thread_starter
from paxoskv.client.locks.acquisition import RENEWER_NAME
from paxoskv.client.mistakes import Unpicklable
from paxoskv.client.nodes.routing import CLOSED
from paxoskv.client.requests.first_attempt import FirstAttempt, Operands, Waiter, new_call
from paxoskv.client.requests.retry import RetryingRequest
from paxoskv.core.errors import BadRequest, ClientClosed
from paxoskv.wire.net.machine import real_monotonic

Resume = Callable[[Waiter], FirstAttempt]
"""Gives a waiter to an attempt that its caller has sent."""
USE_EVENT: Final = "paxoskv.blocking_client"
"""The audit event before each use of a blocking client, with which `paxoskv.testing` keeps it out of a simulation."""


class _LoopWork[T]:
    """Work for the loop thread, during which the calling thread blocks.

    `concurrent.futures.Future` could deadlock here: the caller may hold the future's lock when the garbage collector
    runs a finalizer that also calls the client.
    """

    _result: T
    _error: BaseException | None = None
    _task: asyncio.Task[T] | None = None
    _has_begun = False
    _given_up = False

    def __init__(
        self, coroutine: Coroutine[Any, Any, T] | None, context: Context | None = None, is_open_ended: bool = False
    ) -> None:
        self._coroutine = coroutine
        self._context = context
        self._done = Signal(is_open_ended)

    def wait(self) -> None:
        """Block until there is an outcome."""
        self._done.wait()

    def outcome(self) -> T:
        """Return the result or raise the error. Call `wait` first."""
        if self._error is None:
            return self._result
        error, self._error = self._error, None
        try:
            raise error
        finally:
            del error  # Break the reference cycle through the traceback.

    def refuse(self) -> None:
        """Fail the call because the loop has stopped."""
        if not self._has_begun:
            if self._coroutine is not None:
                self._coroutine.close()
            self._error = ClientClosed(CLOSED)
            self._done.set()

    # In the loop's thread.

    def begin(self) -> None:
        if not self._given_up:
            self._has_begun = True
            try:
                self._start()
            except Exception as error:
                self._error = error
                self._done.set()

    def give_up(self) -> None:
        """Cancel the call because its caller has stopped waiting."""
        self._given_up = True
        if self._task is not None:
            self._task.cancel()
        elif self._coroutine is not None and not self._has_begun:
            self._coroutine.close()

    def _start(self) -> None:
        assert self._coroutine is not None
        self._start_task(self._coroutine)

    def _start_task(self, coroutine: Coroutine[Any, Any, T]) -> None:
        self._task = asyncio.get_running_loop().create_task(coroutine, context=self._context)
        self._task.add_done_callback(self._finished)

    def _finished(self, task: asyncio.Task[T]) -> None:
        self._task = None
        if task.cancelled():
            self._error = asyncio.CancelledError()
        elif (error := task.exception()) is not None:
            self._error = error
        else:
            self._result = task.result()
        self._done.set()


class _Operation(_LoopWork[Answered]):
    """An operation on one key. It is the waiter of its first attempt, and needs a task only if that is promoted."""

    _attempt: FirstAttempt | None = None

    def __init__(
        self,
        client: asynchronous.Client,
        operands: Operands,
        timeout: float,
        resume: Resume | None,
        report: Report | None,
    ) -> None:
        super().__init__(None)
        self._client = client
        self._operands = operands
        self._timeout = timeout
        self._resume = resume
        self._report = report

    def give_up(self) -> None:
        super().give_up()
        if self._attempt is not None:
            self._attempt.abandon()

    def _start(self) -> None:
        first = self._client._first_attempts
        if self._resume is not None:
            self._attempt, self._resume = self._resume(self), None
        elif (attempt := first.send(self._operands, self._timeout, self)) is not None:
            self._attempt = attempt
            if self._report is not None:
                self._report.request = attempt
        else:
            call = new_call(first.router, first.loop, self._operands, self._timeout)
            if self._report is not None:
                self._report.request = call
            self.set_result(call)

    def done(self) -> bool:
        return self._given_up

    def set_result(self, outcome: Answered | RetryingRequest) -> None:
        if isinstance(outcome, tuple):
            self._result = outcome
            self._done.set()
        else:
            self._start_task(outcome.run())


class _Wakeup:
    """Whether the loop has been asked to begin the queued calls. It gets a new object each time that it does so.

    A caller sets `is_requested` after it has posted the request, and the loop may have served the request by then. One
    shared flag would stay set with no request pending, and every later call would hang. A replaced object is harmless.
    """

    is_requested = False


class LoopThread(Unpicklable):
    """Serves one process. It holds no reference to the blocking client, so that can be collected.

    No locks are used: a signal handler or finalizer that re-enters the client would deadlock on them.
    """

    def __init__(self, client: asynchronous.Client) -> None:
        self.client = client
        self.process = os.getpid()
        self._ending: asyncio.Task[None] | None = None
        self._ended = False
        """Set once new calls are refused."""
        self.loan: Loan[Any] | None = None
        self.borrower = 0
        """With `loan`: the thread that is in a call on a lent connection, if any."""
        self._calls: set[_LoopWork[Any]] = set()
        self._queue: deque[_LoopWork[Any]] = deque()
        """The calls that the loop has yet to begin."""
        self._wakeup = _Wakeup()
        self._joiners: list[Signal] = []
        self._failure: OSError | None = None
        self._thread: threading.Thread | None = None
        started = Signal()
        if (start_native := native_thread_starter()) is not None:
            start_native(self._serve, (started,))
        else:
            self._thread = threading.Thread(target=self._serve, args=(started,), name="paxoskv client", daemon=True)
            self._thread.start()
        started.wait()
        if self._failure is not None:
            raise self._failure

    def _serve(self, started: Signal) -> None:
        # `ident` is cheaper to compare, but under gevent it identifies a greenlet.
        self._thread_id, self.ident = threading.get_native_id(), threading.get_ident()
        try:
            self._loop = asyncio.new_event_loop()  # Green sockets belong to the thread that creates them.
            if isinstance(self._loop, asyncio.BaseEventLoop):
                # An application's test may fake `time.monotonic`, which would stop this loop's timers.
                self._loop.time = real_monotonic  # type: ignore[method-assign]
            self._loop.call_soon(self.client._start)
        except OSError as error:
            self._failure = error
            return
        finally:
            started.set()
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.get_loop().run_forever()
        # Fail the calls that were submitted after the loop stopped.
        for call in list(self._calls):
            call.refuse()
        for joiner in self._joiners:
            joiner.set()

    def clock_offset_s(self) -> float:
        """Return the loop's clock minus `real_monotonic`."""
        return self._loop.time() - real_monotonic()

    def run[T](self, coroutine: Coroutine[Any, Any, T], is_open_ended: bool = False) -> T:
        """Run a coroutine on the loop, in a copy of the caller's context, and wait for it.

        `is_open_ended` marks a wait that other code of the application may have to end, such as one for a lock.
        """
        try:
            self.check_caller()
        except BaseException:
            coroutine.close()
            raise
        return self._run(_LoopWork(coroutine, copy_context(), is_open_ended))

    def run_operation(
        self, operands: Operands, timeout: float, resume: Resume | None = None, report: Report | None = None
    ) -> Answered:
        """Run an operation, or `resume` it, and wait for it. The reply may be a failed condition.

        Call `check_caller` first.
        """
        return self._run(_Operation(self.client, operands, timeout, resume, report))

    def _run[T](self, call: _LoopWork[T]) -> T:
        self._calls.add(call)
        try:
            if self.borrower:
                self._end_loan_if_reentered()
            self._queue.append(call)
            wakeup = self._wakeup
            if not wakeup.is_requested:
                self.post(self._begin_queued)
                # Only now, so that no call relies on a request that an interrupt has prevented.
                wakeup.is_requested = True
            if self._loop.is_closed():
                self._queue.clear()
                call.refuse()  # The thread may have ended without seeing this one.
            call.wait()
        except BaseException:
            # On Ctrl-C, cancel the call and keep the client usable. Only the loop thread knows if it has started.
            if not self.post(call.give_up):
                call.refuse()
            raise
        finally:
            self._calls.discard(call)
        return call.outcome()

    def post(self, callback: Callable[..., object], *arguments: object) -> bool:
        """Schedule a callback on the loop thread. Returns False if the loop is closed."""
        if callback != self._start_closing:  # A finalizer may close the client anywhere.
            sys.audit(USE_EVENT)
        try:
            self._loop.call_soon_threadsafe(callback, *arguments)
        except RuntimeError:
            if not self._loop.is_closed():
                raise
            return False
        return True

    def _begin_queued(self) -> None:
        self._wakeup = _Wakeup()
        # A call that is queued from now on requests the next wakeup.
        for _ in range(len(self._queue)):
            call = self._queue.popleft()
            if self._ended:
                call.refuse()
            else:
                call.begin()

    def _end_loan_if_reentered(self) -> None:
        """A signal handler or finalizer that waits for the loop keeps the call that it has interrupted from moving."""
        if self.borrower == threading.get_ident() and (loan := self.loan) is not None:
            loan.is_interrupted = True
            self.post(loan.end)

    def check_caller(self) -> None:
        """Raise if this thread cannot wait for the loop."""
        sys.audit(USE_EVENT)
        if os.getpid() != self.process:
            raise ClientClosed("this scan, watch, lease, lock or election began before the process was forked")
        if sys.is_finalizing():
            raise ClientClosed("the interpreter is exiting and the client's thread has stopped")
        if threading.get_native_id() == self._thread_id:
            # The garbage collector can run a finalizer on any thread.
            raise BadRequest("a client cannot be called in its own thread, from a __del__; it would deadlock")

    def begin_close(self) -> None:
        """Start closing the client and stopping the thread."""
        self._end_loan_if_reentered()
        self.post(self._start_closing)

    def join(self) -> None:
        """Wait for the thread to stop, unless this is that thread."""
        if threading.get_native_id() == self._thread_id or sys.is_finalizing():
            return
        if self._thread is not None:
            self._thread.join()
            return
        self._joiners.append(stopped := Signal())
        if not self._loop.is_closed():
            stopped.wait()

    def _start_closing(self) -> None:
        if self._ending is None:
            self._ending = self._loop.create_task(self._end())

    async def _end(self) -> None:
        await self.client.close()
        for task in asyncio.all_tasks():
            if task.get_name() == RENEWER_NAME:
                task.cancel()
        # Let every pending call deliver its error to its thread.
        while calls := asyncio.all_tasks() - {asyncio.current_task()}:
            await asyncio.wait(calls)
        self._ended = True
        self._loop.stop()
