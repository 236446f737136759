"""An asyncio client on an event loop in a background thread, and the hand-over of calls to it."""

import asyncio
import contextlib
import os
import sys
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Generator
from typing import Any, Generic, TypeVar

from paxoskv.client import client as asynchronous
from paxoskv.client.coordination.lock import RENEWER_NAME
from paxoskv.client.green import Signal, native_thread_starter
from paxoskv.client.routing import CLOSED
from paxoskv.core.errors import BadRequest, ClientClosed, PaxosKVError

T = TypeVar("T")


class _Call(Generic[T]):
    """A coroutine that runs on the loop thread while the calling thread blocks.

    `concurrent.futures.Future` could deadlock here: the caller may hold the future's lock when the garbage collector
    runs a finalizer that also calls the client.
    """

    def __init__(self, coroutine: Coroutine[Any, Any, T]) -> None:
        self._coroutine = coroutine
        self._task: asyncio.Task[T] | None = None
        self._given_up = False
        self._error: BaseException | None = None
        self._done = Signal()

    def wait(self) -> None:
        """Block until there is an outcome."""
        self._done.wait()

    def outcome(self) -> T:
        """Return the result or raise the error. Call `wait` first."""
        error, self._error = self._error, None
        if error is not None:
            try:
                raise error
            finally:
                del error  # Break the reference cycle through the traceback.
        assert self._task is not None
        return self._task.result()

    def refuse(self) -> None:
        """Fail the call because the loop has stopped."""
        if self._task is None:
            self._coroutine.close()
            self._end(ClientClosed(CLOSED))

    # In the loop's thread.

    def begin(self) -> None:
        if not self._given_up:
            self._task = asyncio.get_running_loop().create_task(self._coroutine)
            self._task.add_done_callback(self._finished)

    def give_up(self) -> None:
        """Cancel the call because its caller has stopped waiting."""
        self._given_up = True
        if self._task is None:
            self._coroutine.close()
        else:
            self._task.cancel()

    def _finished(self, task: asyncio.Task[T]) -> None:
        # A cancelled task has no waiter.
        self._end(None if task.cancelled() else task.exception())

    def _end(self, error: BaseException | None) -> None:
        self._error = error
        self._done.set()


class LoopThread:
    """Serves one process. It holds no reference to the blocking client, so that can be collected.

    No locks are used: a signal handler or finalizer that re-enters the client would deadlock on them.
    """

    def __init__(self, client: asynchronous.Client) -> None:
        self.client = client
        self._process = os.getpid()
        self._ending: asyncio.Task[None] | None = None
        self._ended = False
        """Set once new calls are refused."""
        self._calls: set[_Call[Any]] = set()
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
        self._thread_id = threading.get_native_id()
        try:
            self._loop = asyncio.new_event_loop()  # Green sockets belong to the thread that creates them.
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

    def follow(self, stream: AsyncIterator[T]) -> Generator[T, None, None]:
        """Yield the items of an endless stream. The loop closes it once it is dropped."""

        async def take() -> T:
            return await anext(stream)

        while True:
            yield self.run(take())

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the loop and wait for it."""
        try:
            self._check_thread()
        except PaxosKVError:
            coroutine.close()
            raise
        call = _Call(coroutine)
        self._calls.add(call)
        try:
            self._hand_over(self._begin, call)
            if self._loop.is_closed():
                call.refuse()  # The thread may have ended without seeing this one.
            call.wait()
        except BaseException:
            # On Ctrl-C, cancel the call and keep the client usable. Only the loop thread knows if it has started.
            self._hand_over(_Call.give_up, call)
            raise
        finally:
            self._calls.discard(call)
        return call.outcome()

    def _hand_over(self, step: Callable[[_Call[Any]], None], call: _Call[Any]) -> None:
        """Schedule `step(call)` on the loop thread."""
        try:
            self._loop.call_soon_threadsafe(step, call)
        except RuntimeError:
            call.refuse()  # The loop is closed.

    def _begin(self, call: _Call[Any]) -> None:
        if self._ended:
            call.refuse()
        else:
            call.begin()

    def _check_thread(self) -> None:
        if os.getpid() != self._process:
            raise ClientClosed("this scan, watch, lock or election began before the process was forked")
        if sys.is_finalizing():
            raise ClientClosed("the interpreter is exiting and the client's thread has stopped")
        if threading.get_native_id() == self._thread_id:
            # The garbage collector can run a finalizer on any thread.
            raise BadRequest("a client cannot be called in its own thread, from a __del__; it would deadlock")

    def begin_close(self) -> None:
        """Start closing the client and stopping the thread."""
        with contextlib.suppress(RuntimeError):  # Closed already.
            self._loop.call_soon_threadsafe(self._start_closing)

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
