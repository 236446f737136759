"""The thread-safe blocking client, for code without an event loop."""

import asyncio
import contextlib
import os
import sys
import threading
import warnings
from collections.abc import AsyncIterator, Callable, Coroutine, Generator, Iterable
from types import TracebackType
from typing import Any, Generic, Literal, TypeVar, overload

from paxoskv.client import client as asynchronous
from paxoskv.client.arguments import Data
from paxoskv.client.credentials import Tls
from paxoskv.client.results import Appended, Counter, Entry, Found, Swapped
from paxoskv.client.routing import CLOSED
from paxoskv.core.errors import BadRequest, ClientClosed, PaxosKVError

T = TypeVar("T")
# Number of scan results passed between threads at a time.
_SCAN_BATCH = 64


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
        self._done = threading.Lock()
        self._done.acquire()

    def wait(self) -> None:
        """Block until there is an outcome."""
        self._done.acquire()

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
        with contextlib.suppress(RuntimeError):  # Already released.
            self._done.release()


class BlockingClient:
    """`paxoskv.Client` on an event loop of its own, in a background thread.

    Any thread may call it. It does not survive a fork: the child has no such thread, and its calls raise ClientClosed.
    """

    def __init__(
        self,
        endpoints: str | Iterable[str],
        *,
        timeout: float,
        prefer: str | int | None,
        linger: bool,
        retry_writes: bool = True,
        discover: bool = True,
        tls: Tls = None,
        user: str | None = None,
        password: str | None = None,
    ) -> None:
        self._client = asynchronous.Client(
            endpoints,
            timeout=timeout,
            prefer=prefer,
            linger=linger,
            retry_writes=retry_writes,
            discover=discover,
            tls=tls,
            user=user,
            password=password,
        )
        self._process = os.getpid()
        self._loop = asyncio.new_event_loop()
        self._ending: asyncio.Task[None] | None = None
        self._ended = False
        """Set once new calls are refused."""
        # No locks are used: a signal handler or finalizer that re-enters the client would deadlock on them.
        self._calls: set[_Call[Any]] = set()
        self._thread = threading.Thread(
            target=_serve, args=(self._loop, self._calls), name="paxoskv client", daemon=True
        )
        self._thread.start()
        try:
            self._run(_opened(self._client))
        except BaseException:
            self.close()
            raise

    def _run(self, coroutine: Coroutine[Any, Any, T]) -> T:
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
            raise ClientClosed(asynchronous.FORKED)
        if sys.is_finalizing():
            raise ClientClosed("the interpreter is exiting and the client's thread has stopped")
        if threading.current_thread() is self._thread:
            # The garbage collector can run a finalizer on any thread.
            raise BadRequest("a client cannot be called in its own thread, from a __del__; it would deadlock")

    def close(self) -> None:
        """Close all connections and stop the thread. Pending calls fail as described in `Client.close`.

        On the client's own thread this does not wait. If interrupted, closing continues; call it again to wait.
        """
        if os.getpid() != self._process:
            return  # The parent process still uses the connections.
        with contextlib.suppress(RuntimeError):  # Closed already.
            self._loop.call_soon_threadsafe(self._start_closing)
        if threading.current_thread() is not self._thread and not sys.is_finalizing():
            self._thread.join()

    def __del__(self) -> None:
        thread = getattr(self, "_thread", None)  # Missing if __init__ raised.
        if thread is not None and thread.is_alive() and os.getpid() == self._process and not sys.is_finalizing():
            warnings.warn("a paxoskv client was never closed", ResourceWarning, source=self, stacklevel=2)
            with contextlib.suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self._start_closing)

    def _start_closing(self) -> None:
        if self._ending is None:
            self._ending = self._loop.create_task(self._end())

    async def _end(self) -> None:
        await self._client.close()
        # Let every pending call deliver its error to its thread.
        while calls := asyncio.all_tasks() - {asyncio.current_task()}:
            await asyncio.wait(calls)
        self._ended = True
        self._loop.stop()

    def __enter__(self) -> "BlockingClient":
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    def get(self, key: Data, *, timeout: float | None = None) -> Entry:
        """See `Client.get`."""
        return self._run(self._client.get(key, timeout=timeout))

    def put(
        self,
        key: Data,
        value: Data,
        *,
        ttl: float | None = None,
        keep_ttl: bool = False,
        if_version: int | None = None,
        timeout: float | None = None,
    ) -> int:
        """See `Client.put`."""
        return self._run(
            self._client.put(key, value, ttl=ttl, keep_ttl=keep_ttl, if_version=if_version, timeout=timeout)
        )

    def expire(self, key: Data, ttl: float, *, if_version: int | None = None, timeout: float | None = None) -> int:
        """See `Client.expire`."""
        return self._run(self._client.expire(key, ttl, if_version=if_version, timeout=timeout))

    def persist(self, key: Data, *, if_version: int | None = None, timeout: float | None = None) -> int:
        """See `Client.persist`."""
        return self._run(self._client.persist(key, if_version=if_version, timeout=timeout))

    def ttl(self, key: Data, *, timeout: float | None = None) -> float | None:
        """See `Client.ttl`."""
        return self._run(self._client.ttl(key, timeout=timeout))

    @overload
    def scan(
        self,
        prefix: Data = b"",
        *,
        start: Data | None = None,
        end: Data | None = None,
        keys_only: Literal[False] = False,
        limit: int | None = None,
        timeout: float | None = None,
    ) -> Generator[Found[bytes], None, None]: ...

    @overload
    def scan(
        self,
        prefix: Data = b"",
        *,
        start: Data | None = None,
        end: Data | None = None,
        keys_only: bool,
        limit: int | None = None,
        timeout: float | None = None,
    ) -> Generator[Found[bytes | None], None, None]: ...

    def scan(
        self,
        prefix: Data = b"",
        *,
        start: Data | None = None,
        end: Data | None = None,
        keys_only: bool = False,
        limit: int | None = None,
        timeout: float | None = None,
    ) -> Generator[Found[Any], None, None]:
        """See `Client.scan`."""
        found = self._client.scan(prefix, start=start, end=end, keys_only=keys_only, limit=limit, timeout=timeout)
        error: BaseException | None = None
        while error is None:
            part, error = self._run(_next_batch(found))
            yield from part
            if len(part) < _SCAN_BATCH:
                break
        if error is not None:
            raise error

    def delete(self, key: Data, *, if_version: int | None = None, timeout: float | None = None) -> bool:
        """See `Client.delete`."""
        return self._run(self._client.delete(key, if_version=if_version, timeout=timeout))

    def cas(
        self,
        key: Data,
        expected: Data | None,
        value: Data,
        *,
        ttl: float | None = None,
        keep_ttl: bool = False,
        timeout: float | None = None,
    ) -> int:
        """See `Client.cas`."""
        return self._run(self._client.cas(key, expected, value, ttl=ttl, keep_ttl=keep_ttl, timeout=timeout))

    def incr(self, key: Data, by: int = 1, *, ttl: float | None = None, timeout: float | None = None) -> Counter:
        """See `Client.incr`."""
        return self._run(self._client.incr(key, by, ttl=ttl, timeout=timeout))

    def append(self, key: Data, suffix: Data, *, timeout: float | None = None) -> Appended:
        """See `Client.append`."""
        return self._run(self._client.append(key, suffix, timeout=timeout))

    def swap(
        self,
        key: Data,
        value: Data,
        *,
        ttl: float | None = None,
        keep_ttl: bool = False,
        timeout: float | None = None,
    ) -> Swapped:
        """See `Client.swap`."""
        return self._run(self._client.swap(key, value, ttl=ttl, keep_ttl=keep_ttl, timeout=timeout))

    def status(self, *, timeout: float | None = None) -> list[dict[str, Any]]:
        """See `Client.status`."""
        return self._run(self._client.status(timeout=timeout))


def _serve(loop: asyncio.AbstractEventLoop, calls: set[_Call[Any]]) -> None:
    """Run the loop thread. It holds no reference to the client, so the client can be collected."""
    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        runner.get_loop().run_forever()
    # Fail the calls that were submitted after the loop stopped.
    for call in list(calls):
        call.refuse()


async def _next_batch(found: AsyncIterator[Found[Any]]) -> tuple[list[Found[Any]], PaxosKVError | None]:
    """Return the next batch of results and any error that ended it. A short batch is the last."""
    part: list[Found[Any]] = []
    try:
        async for item in found:
            part.append(item)
            if len(part) == _SCAN_BATCH:
                break
    except PaxosKVError as error:
        return part, error
    return part, None


async def _opened(client: asynchronous.Client) -> None:
    await client


def connect(
    endpoints: str | Iterable[str],
    *,
    timeout: float = 5.0,
    prefer: str | int | None = None,
    linger: bool = True,
    retry_writes: bool = True,
    discover: bool = True,
    tls: Tls = None,
    user: str | None = None,
    password: str | None = None,
) -> BlockingClient:
    """Create a blocking client; see `paxoskv.connect`. Use it in a ``with`` statement, or call `close`."""
    return BlockingClient(
        endpoints,
        timeout=timeout,
        prefer=prefer,
        linger=linger,
        retry_writes=retry_writes,
        discover=discover,
        tls=tls,
        user=user,
        password=password,
    )
