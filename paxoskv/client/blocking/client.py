"""The thread-safe blocking client, for code without an event loop."""

import inspect
import os
import sys
import warnings
from collections.abc import AsyncIterator, Callable, Coroutine, Generator, Iterable, Iterator
from functools import partial
from itertools import islice
from types import TracebackType
from typing import Any, Literal, overload

from paxoskv.client import bulk
from paxoskv.client import client as asynchronous
from paxoskv.client.arguments import OMITTED, Data, Omitted, Seconds, Value
from paxoskv.client.blocking.caller import BlockingCaller
from paxoskv.client.blocking.lease import BlockingLease
from paxoskv.client.blocking.locks import ASYNC_JOB, BlockingElection, BlockingLock, BlockingSemaphore, run_once
from paxoskv.client.blocking.loop_thread import LoopThread
from paxoskv.client.blocking.watch import BlockingWatch
from paxoskv.client.calls import Call
from paxoskv.client.fence import Holder
from paxoskv.client.locks.once import JobRun, PeriodicJob, check_job
from paxoskv.client.mistakes import Unpicklable
from paxoskv.client.nodes.credentials import Credentials, Tls
from paxoskv.client.nodes.endpoints import given_or_configured, parse_endpoints
from paxoskv.client.nodes.routing import CLOSED
from paxoskv.client.results import Appended, Counter, Entry, Found, Swapped
from paxoskv.client.transactions.atomic import BlockingAtomic
from paxoskv.client.transactions.transact import LeaseAndKey, Transact, names_of
from paxoskv.client.transactions.workspace import BlockingTransaction
from paxoskv.client.view.blocking import BlockingView
from paxoskv.client.view.codecs import BytesCodec, Codec
from paxoskv.client.view.scope import Scope
from paxoskv.core.errors import BadRequest, ClientClosed, PaxosKVError

# Number of scan results passed between threads at a time.
_SCAN_BATCH = 64
# Number of keys of a bulk call passed at a time.
_BULK_BATCH = 1024


class BlockingClient(Unpicklable):
    """A blocking client of one cluster, from `connect()`. See `Client`, which lists the errors of every call.

    Any thread may call it, and so may greenlets under gevent or eventlet. A forked child connects anew on first use.
    """

    def __init__(
        self,
        endpoints: str | Iterable[str],
        *,
        timeout: Seconds = 5.0,
        prefer: str | int | None = None,
        retry_writes: bool = True,
        discover: bool = True,
        tls: Tls = None,
        user: str | None = None,
        password: str | None = None,
        on_call: Callable[[Call], object] | None = None,
        wait: bool = True,
    ) -> None:
        endpoints = [str(address) for address in parse_endpoints(endpoints)]
        # A forked child shares what was loaded: by then the directory may differ, or the file be half-written.
        tls = Credentials.resolve(tls, user, password).tls or tls
        self._new_client = partial(
            asynchronous.Client,
            endpoints,
            timeout=timeout,
            prefer=prefer,
            retry_writes=retry_writes,
            discover=discover,
            tls=tls,
            user=user,
            password=password,
            on_call=on_call,
        )
        self._callers = {os.getpid(): BlockingCaller(LoopThread(self._new_client()))}
        """By process. A child keeps its parent's entry, because finalizing it could disturb the shared sockets."""
        self._is_closed = False
        try:
            if wait:
                self._run(_opened(self._client))
        except BaseException:
            self.close()
            raise

    @property
    def _caller(self) -> BlockingCaller:
        caller = self._callers.get(os.getpid())
        if caller is None:
            if self._is_closed:
                raise ClientClosed(CLOSED)
            # A new asyncio client also has new operation ids.
            client = self._new_client()
            client._router.inherit(list(self._callers.values())[-1].thread.client._router)
            started = BlockingCaller(LoopThread(client))
            caller = self._callers.setdefault(os.getpid(), started)
            if caller is not started:
                started.thread.begin_close()
        return caller

    @property
    def _thread(self) -> LoopThread:
        return self._caller.thread

    @property
    def _client(self) -> asynchronous.Client:
        return self._thread.client

    def _run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        return self._thread.run(coroutine)

    def close(self) -> None:
        """Close this process's connections and stop the background thread. See `Client.close`.

        On the client's own thread this does not wait. If it is interrupted, closing continues; call it again to wait.
        """
        self._is_closed = True
        if (caller := self._callers.get(os.getpid())) is not None:
            caller.thread.begin_close()
            caller.thread.join()

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:  # `sys` may be gone at exit.
        is_open = not is_finalizing() and not getattr(self, "_is_closed", True)  # Missing if __init__ raised.
        if is_open and os.getpid() in self._callers:
            warnings.warn("a paxoskv client was never closed", ResourceWarning, source=self, stacklevel=2)
            self._thread.begin_close()

    def __enter__(self) -> BlockingClient:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    def get(self, key: Data, *, timeout: Seconds | None = None) -> Entry:
        """See `Client.get`."""
        return _complete(self._caller.get(key, timeout=timeout))

    def put(
        self,
        key: Data,
        value: Value,
        *,
        ttl: Seconds | None = None,
        keep_ttl: bool = False,
        if_version: int | None = None,
        timeout: Seconds | None = None,
    ) -> int:
        """See `Client.put`."""
        return _complete(
            self._caller.put(key, value, ttl=ttl, keep_ttl=keep_ttl, if_version=if_version, timeout=timeout)
        )

    def expire(self, key: Data, ttl: Seconds, *, if_version: int | None = None, timeout: Seconds | None = None) -> int:
        """See `Client.expire`."""
        return _complete(self._caller.expire(key, ttl, if_version=if_version, timeout=timeout))

    def persist(self, key: Data, *, if_version: int | None = None, timeout: Seconds | None = None) -> int:
        """See `Client.persist`."""
        return _complete(self._caller.persist(key, if_version=if_version, timeout=timeout))

    def ttl(self, key: Data, *, timeout: Seconds | None = None) -> float | None:
        """See `Client.ttl`."""
        return _complete(self._caller.ttl(key, timeout=timeout))

    @overload
    def scan(
        self,
        prefix: Data = b"",
        *,
        start: Data | None = None,
        end: Data | None = None,
        keys_only: Literal[False] = False,
        limit: int | None = None,
        timeout: Seconds | None = None,
    ) -> Generator[Found[bytes]]: ...

    @overload
    def scan(
        self,
        prefix: Data = b"",
        *,
        start: Data | None = None,
        end: Data | None = None,
        keys_only: bool,
        limit: int | None = None,
        timeout: Seconds | None = None,
    ) -> Generator[Found[bytes | None]]: ...

    def scan(
        self,
        prefix: Data = b"",
        *,
        start: Data | None = None,
        end: Data | None = None,
        keys_only: bool = False,
        limit: int | None = None,
        timeout: Seconds | None = None,
    ) -> Generator[Found[Any]]:
        """See `Client.scan`. Use it with `for`."""
        found = self._client.scan(prefix, start=start, end=end, keys_only=keys_only, limit=limit, timeout=timeout)
        error: BaseException | None = None
        while error is None:
            part, error = self._run(_next_batch(found))
            yield from part
            if len(part) < _SCAN_BATCH:
                break
        if error is not None:
            raise error

    def delete(
        self,
        key: Data,
        *,
        if_version: int | None = None,
        if_value: Value | Omitted | None = OMITTED,
        timeout: Seconds | None = None,
    ) -> bool:
        """See `Client.delete`."""
        return _complete(self._caller.delete(key, if_version=if_version, if_value=if_value, timeout=timeout))

    def cas(
        self,
        key: Data,
        expected: Value | None,
        value: Value,
        *,
        ttl: Seconds | None = None,
        keep_ttl: bool = False,
        timeout: Seconds | None = None,
    ) -> int:
        """See `Client.cas`."""
        return _complete(self._caller.cas(key, expected, value, ttl=ttl, keep_ttl=keep_ttl, timeout=timeout))

    def incr(self, key: Data, by: int = 1, *, ttl: Seconds | None = None, timeout: Seconds | None = None) -> Counter:
        """See `Client.incr`."""
        return _complete(self._caller.incr(key, by, ttl=ttl, timeout=timeout))

    def append(self, key: Data, suffix: Data, *, timeout: Seconds | None = None) -> Appended:
        """See `Client.append`."""
        return _complete(self._caller.append(key, suffix, timeout=timeout))

    def swap(
        self,
        key: Data,
        value: Value,
        *,
        ttl: Seconds | None = None,
        keep_ttl: bool = False,
        timeout: Seconds | None = None,
    ) -> Swapped:
        """See `Client.swap`."""
        return _complete(self._caller.swap(key, value, ttl=ttl, keep_ttl=keep_ttl, timeout=timeout))

    def get_many(self, keys: Iterable[Data], *, timeout: Seconds | None = None) -> list[Entry | PaxosKVError]:
        """See `Client.get_many`."""
        return self._run_batches(bulk.keys_of(keys), partial(self._client.get_many, timeout=timeout))

    def put_many(
        self, items: bulk.Pairs, *, ttl: Seconds | None = None, timeout: Seconds | None = None
    ) -> list[int | PaxosKVError]:
        """See `Client.put_many`."""
        return self._run_batches(bulk.pairs_of(items), partial(self._client.put_many, ttl=ttl, timeout=timeout))

    def delete_many(self, keys: Iterable[Data], *, timeout: Seconds | None = None) -> list[bool | PaxosKVError]:
        """See `Client.delete_many`."""
        return self._run_batches(bulk.keys_of(keys), partial(self._client.delete_many, timeout=timeout))

    def delete_prefix(self, prefix: Data, *, all_keys: bool = False, timeout: Seconds | None = None) -> int:
        """See `Client.delete_prefix`."""
        return self._run(self._client.delete_prefix(prefix, all_keys=all_keys, timeout=timeout))

    def _run_batches[T](
        self, items: Iterator[Any], call: Callable[[list[Any]], Coroutine[Any, Any, list[T]]]
    ) -> list[T]:
        """Consume the items on the caller's thread, since their iterator may block or use this client."""
        results: list[T] = []
        while batch := list(islice(items, _BULK_BATCH)):
            results += self._run(call(batch))
        return results

    def update(
        self,
        key: Data,
        function: Callable[[bytes | None], Value | None],
        *,
        ttl: Seconds | None = None,
        timeout: Seconds | None = None,
    ) -> Entry:
        """See `Client.update`. The function runs on the calling thread."""
        update = self._client._begin_update(key, ttl, timeout)
        thread = self._thread
        try:
            while (entry := self._run(update.write(function(self._run(update.read()))))) is None:
                pass
        except BaseException:
            if os.getpid() == thread.process:
                thread.post(update.end)
            raise
        return entry

    def atomic(self) -> BlockingAtomic:
        """See `Client.atomic`."""
        return BlockingAtomic(lambda commit: self._run(commit(self._client)))

    def snapshot(self, keys: Iterable[Data], *, timeout: Seconds | None = None) -> list[Entry]:
        """See `Client.snapshot`."""
        return self._run(self._client.snapshot(names_of(keys), timeout=timeout))

    def transact[T](
        self,
        function: Callable[[BlockingTransaction], T],
        *,
        keys: Iterable[Data] = (),
        lock: Holder | None = None,
        lease: LeaseAndKey | None = None,
        timeout: Seconds | None = None,
    ) -> T:
        """See `Client.transact`.

        The function runs on the calling thread, gets a `BlockingTransaction`, and may read any key. It must be a plain
        function: an async one raises `BadRequest`.
        """
        thread = self._thread
        return _run_transaction(thread, Transact(thread.client, keys, lock, lease, timeout), function)

    def watch(
        self, key: Data | None = None, *, prefix: Data | None = None, skip_renewals: bool = False
    ) -> BlockingWatch:
        """See `Client.watch`. Closing the client from another thread ends the watch with `ClientClosed`."""
        return BlockingWatch(self._thread, self._client.watch(key, prefix=prefix, skip_renewals=skip_renewals))

    def lock(self, name: Data, ttl: Seconds = 10.0, *, timeout: Seconds | None = None) -> BlockingLock:
        """See `Client.lock`."""
        return BlockingLock(self._thread, self._client.lock(name, ttl, timeout=timeout), self)

    def semaphore(
        self, name: Data, limit: int, ttl: Seconds = 10.0, *, timeout: Seconds | None = None
    ) -> BlockingSemaphore:
        """See `Client.semaphore`."""
        return BlockingSemaphore(self._thread, self._client.semaphore(name, limit, ttl, timeout=timeout), self)

    def once_per(
        self,
        name: Data,
        period: Seconds,
        job: Callable[[BlockingLock], object],
        *,
        retry_failed: bool = False,
        ttl: Seconds = 10.0,
        timeout: Seconds | None = None,
    ) -> bool:
        """See `Client.once_per`. The job runs on the calling thread, and is not interrupted if the lock is lost."""
        check_job(job)
        if inspect.iscoroutinefunction(job):
            raise BadRequest(ASYNC_JOB)
        periodic = PeriodicJob(self._client, name, period, retry_failed)
        return run_once(periodic, self.lock(name, ttl, timeout=timeout), job)

    def last_run(self, name: Data, *, timeout: Seconds | None = None) -> JobRun | None:
        """See `Client.last_run`."""
        return self._run(self._client.last_run(name, timeout=timeout))

    def election(self, name: Data, ttl: Seconds = 10.0) -> BlockingElection:
        """See `Client.election`."""
        return BlockingElection(self._thread, self._client.election(name, ttl), self)

    def lease(self, ttl: Seconds = 10.0) -> BlockingLease:
        """See `Client.lease`."""
        return BlockingLease(self._thread, self._client.lease(ttl), self)

    @overload
    def view(self, prefix: Data) -> BlockingView[bytes]: ...

    @overload
    def view[T](self, prefix: Data, codec: Codec[T]) -> BlockingView[T]: ...

    def view(self, prefix: Data, codec: Codec[Any] | None = None) -> BlockingView[Any]:
        """See `Client.view`."""
        return BlockingView(self, Scope(prefix, BytesCodec() if codec is None else codec))

    def status(self, *, timeout: Seconds | None = None) -> list[dict[str, Any]]:
        """See `Client.status`."""
        return self._run(self._client.status(timeout=timeout))


def _complete[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine of `BlockingCaller`, which never suspends."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        result: T = stop.value
        return result
    raise AssertionError("a blocking call has suspended")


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
    endpoints: str | Iterable[str] | None = None,
    *,
    timeout: Seconds = 5.0,
    prefer: str | int | None = None,
    retry_writes: bool = True,
    discover: bool = True,
    tls: Tls = None,
    user: str | None = None,
    password: str | None = None,
    on_call: Callable[[Call], object] | None = None,
    wait: bool = True,
) -> BlockingClient:
    """Create a blocking client and connect it. See `paxoskv.connect`.

    Use the client in a `with` statement, or call `BlockingClient.close()`.

    Args:
        on_call: It runs on the calling thread or on the client's own, so it must be thread-safe. On either, it has the
            caller's `contextvars` context.
        wait: Wait until a node has answered, and raise the errors of connecting. If false, the first call connects, so
            the client can be created while the cluster is down.
    """
    return BlockingClient(
        given_or_configured(endpoints),
        timeout=timeout,
        prefer=prefer,
        retry_writes=retry_writes,
        discover=discover,
        tls=tls,
        user=user,
        password=password,
        on_call=on_call,
        wait=wait,
    )


def _run_transaction[T](thread: LoopThread, steps: Transact, function: Callable[[BlockingTransaction], T]) -> T:
    """The counterpart of `run_async`. The function runs on the calling thread, and the requests on the loop thread."""
    workspace = None
    try:
        while True:
            workspace = thread.run(steps.begin())
            try:
                with steps.running(None):
                    result = function(BlockingTransaction(workspace, lambda key: thread.run(steps.read(key))))
                steps.check_result(result)
            except Exception as error:
                if thread.run(steps.validate(error)):
                    raise
            else:
                if inspect.iscoroutine(result):
                    result.close()
                    raise BadRequest("the blocking client cannot run an async function; use def, or paxoskv.connect")
                if thread.run(steps.commit()):
                    return result
    finally:
        if workspace is not None:
            workspace.is_open = False
        if os.getpid() == thread.process:
            thread.post(steps.end)
