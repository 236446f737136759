"""The asyncio client."""

import asyncio
import contextlib
import os
import warnings
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Iterable
from types import TracebackType
from typing import Any, Final, Literal, TypeVar, overload

from paxoskv.client import bulk
from paxoskv.client.answers import Answered, error_of
from paxoskv.client.arguments import Data, bytes_of, seconds_of
from paxoskv.client.coordination.background import Background
from paxoskv.client.coordination.election import Election
from paxoskv.client.coordination.fence import Holder
from paxoskv.client.coordination.lease import Lease
from paxoskv.client.coordination.lock import Lock, Semaphore
from paxoskv.client.coordination.strays import Strays
from paxoskv.client.coordination.update import Update
from paxoskv.client.coordination.watch import Watch
from paxoskv.client.credentials import Credentials, Tls
from paxoskv.client.first_attempt import FirstAttempts, Operands, new_call
from paxoskv.client.key_operations import KeyOperations
from paxoskv.client.prefix_deletion import PrefixDeletion
from paxoskv.client.requests import Request, ScanPage
from paxoskv.client.results import Entry, Found
from paxoskv.client.retry import Call
from paxoskv.client.routing import Router
from paxoskv.client.transactions.atomic import Atomic
from paxoskv.client.transactions.execution import read_snapshot
from paxoskv.client.transactions.transact import LeaseKey, Transact, names_of, run_async
from paxoskv.client.transactions.workspace import BlockingTransaction, Transaction
from paxoskv.core.errors import (
    BadRequest,
    ClientClosed,
    PaxosKVError,
)
from paxoskv.core.operations import CONDITION_FAILED
from paxoskv.core.scan import LIMIT_MAX, PAGE_KEYS_MAX, next_limit, prefix_end

T = TypeVar("T")

FORKED: Final = "this client was used before the process was forked; connect another one in the child"


class Client(KeyOperations):
    """A client of one cluster. It belongs to the event loop and process that first use it; their tasks may share it.

    Errors are subclasses of `PaxosKVError`. If `error.definite` is true, the operation had no effect. The client
    resends calls through other nodes, and a write takes effect at most once. Cancelling a call does not withdraw its
    request. Concurrent calls take effect in any order.

    The client stays with the first cluster that it reaches. If that cluster is rebuilt, calls raise BadRequest.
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
        self._router = Router(endpoints, prefer, discover, Credentials.resolve(tls, user, password), retry_writes)
        self._timeout = seconds_of(timeout)
        self._background = Background()
        self._strays = Strays(self._background)
        # The event loop and process that own the connections, set on first use.
        self._loop: asyncio.AbstractEventLoop | None = None
        self._process = 0

    def _start(self) -> asyncio.AbstractEventLoop:
        """Start connecting on first use, and return the running loop.

        Raises BadRequest on a different event loop, and ClientClosed in a forked child.
        """
        loop = asyncio.get_running_loop()
        if self._loop is None:
            self._loop, self._process = loop, os.getpid()
            self._first_attempts = FirstAttempts(self._router, loop)
            self._router.start()
        elif self._process != os.getpid():
            # Parent and child would share sockets and read each other's replies.
            raise ClientClosed(FORKED)
        elif self._loop is not loop:
            raise BadRequest(
                "this client belongs to the event loop in which it was first used; connect another one in this loop"
            )
        return loop

    async def _open(self) -> "Client":
        self._start()
        try:
            await self._router.wait_connected(self._timeout)
        except BaseException:
            await self.close()  # The caller never receives the client, so cannot close it.
            raise
        return self

    def __await__(self) -> Generator[Any, None, "Client"]:
        return self._open().__await__()

    async def __aenter__(self) -> "Client":
        return await self._open()

    def __del__(self) -> None:
        loop = getattr(self, "_loop", None)  # Missing if __init__ raised.
        if loop is not None and not self._router.closed and not loop.is_closed() and self._process == os.getpid():
            warnings.warn("a paxoskv client was never closed", ResourceWarning, source=self, stacklevel=2)
            with contextlib.suppress(RuntimeError):  # Another thread may have closed the loop.
                loop.call_soon_threadsafe(self._router.stop)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Close all connections. Writes already sent raise OutcomeUnknown; other pending calls fail definitely."""
        if self._loop is not None:
            if self._process != os.getpid():
                return  # The parent process still uses the connections.
            self._start()
        try:
            await self._background.close()
        finally:
            self._router.stop()
        await self._router.close()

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
    ) -> AsyncGenerator[Found[bytes], None]: ...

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
    ) -> AsyncGenerator[Found[bytes | None], None]: ...

    async def scan(
        self,
        prefix: Data = b"",
        *,
        start: Data | None = None,
        end: Data | None = None,
        keys_only: bool = False,
        limit: int | None = None,
        timeout: float | None = None,
    ) -> AsyncGenerator[Found[Any], None]:
        """Yield up to `limit` keys in byte order: those with `prefix`, or those in the range [`start`, `end`).

        Pages are fetched on demand, and `timeout` applies to each page. A scan is not a snapshot: each key is read
        linearizably at some point during the scan. A key that exists throughout is always included.
        """
        if prefix and (start is not None or end is not None):
            raise BadRequest("give a prefix, or start and end, not both")
        if type(keys_only) is not bool:
            raise BadRequest(f"keys_only is True or False, not {keys_only!r}")
        if limit is not None and (type(limit) is not int or not 1 <= limit <= LIMIT_MAX):
            raise BadRequest(f"the limit of a scan is a whole number from 1 to {LIMIT_MAX:,}, not {limit!r}")
        first = bytes_of(prefix if start is None else start, "bound")
        last = prefix_end(first) if start is None and end is None else None if end is None else bytes_of(end, "bound")
        cursor: bytes | None = None
        left = limit
        wanted = None if limit is None else min(limit, PAGE_KEYS_MAX)
        while True:
            _, _, items, cursor = await self._send(ScanPage(first, last, cursor, keys_only, wanted), timeout)
            for key, value, version, _ in items[:left]:
                yield Found(key, value, version)
            if cursor is None:
                return
            if left is not None and wanted is not None:
                left -= len(items)
                if left <= 0:
                    return
                wanted = next_limit(wanted, len(items), left)

    async def get_many(self, keys: Iterable[Data], *, timeout: float | None = None) -> list[Entry | PaxosKVError]:
        """Return each key's entry or error, in order. The reads are independent, and `timeout` applies to each."""
        return await bulk.run_each(bulk.keys_of(keys), lambda key: self.get(key, timeout=timeout))

    async def put_many(
        self, items: bulk.Pairs, *, ttl: float | None = None, timeout: float | None = None
    ) -> list[int | PaxosKVError]:
        """Set a mapping's keys, or (key, value) pairs, in any order and not atomically.

        Returns each pair's new version or error. `timeout` applies to each write.
        """
        return await bulk.run_each(bulk.pairs_of(items), lambda pair: self.put(*pair, ttl=ttl, timeout=timeout))

    async def delete_many(self, keys: Iterable[Data], *, timeout: float | None = None) -> list[bool | PaxosKVError]:
        """Delete the keys, not atomically. Returns, in order, whether each existed, or its error."""
        return await bulk.run_each(bulk.keys_of(keys), lambda key: self.delete(key, timeout=timeout))

    async def delete_prefix(self, prefix: Data, *, all_keys: bool = False, timeout: float | None = None) -> int:
        """Delete the keys that start with `prefix`, one by one, and return how many. An empty prefix needs `all_keys`.

        `timeout` applies to each request. The first failure ends the call. If keys may have been deleted by then, the
        error is an OutcomeUnknown, whose `deleted` counts those that certainly were.
        """
        return await PrefixDeletion(prefix, all_keys, timeout).run(self)

    async def update(
        self,
        key: Data,
        function: Callable[[bytes | None], Data | None],
        *,
        ttl: float | None = None,
        timeout: float | None = None,
    ) -> Entry:
        """Replace the value with `function(value)` atomically, and return the new entry. None means an absent key.

        The function runs again after each conflict. The key keeps its TTL unless `ttl` is given. Raises ConditionFailed
        if conflicts last for `timeout`.
        """
        update = self._begin_update(key, ttl, timeout)
        while (entry := await update.write(function(await update.read()))) is None:
            pass
        return entry

    def _begin_update(self, key: Data, ttl: float | None, timeout: float | None) -> Update:
        return Update(self, key, ttl, self._timeout if timeout is None else seconds_of(timeout))

    def atomic(self) -> Atomic:
        """Begin a transaction: add checks and operations on up to 1,000 keys, then await its `commit`."""
        return Atomic(self)

    async def snapshot(self, keys: Iterable[Data], *, timeout: float | None = None) -> list[Entry]:
        """Return the entries that the keys had at one moment, in the given order."""
        names = names_of(keys)
        seconds = self._timeout if timeout is None else seconds_of(timeout)
        entries = await read_snapshot(self, dict.fromkeys(names), seconds)
        return [entries[name] for name in names]

    @overload
    async def transact(
        self,
        function: Callable[[Transaction], Awaitable[T]],
        *,
        keys: Iterable[Data] = (),
        lock: Holder | None = None,
        lease: LeaseKey | None = None,
        timeout: float | None = None,
    ) -> T: ...

    @overload
    async def transact(
        self,
        function: Callable[[BlockingTransaction], T],
        *,
        keys: Iterable[Data] = (),
        lock: Holder | None = None,
        lease: LeaseKey | None = None,
        timeout: float | None = None,
    ) -> T: ...

    async def transact(
        self,
        function: Callable[[Any], Any],
        *,
        keys: Iterable[Data] = (),
        lock: Holder | None = None,
        lease: LeaseKey | None = None,
        timeout: float | None = None,
    ) -> Any:
        """Run `function(tx)` as one transaction, and return its result. It calls `tx.get`, `tx.put` and `tx.delete`.

        Writes are buffered, and committed if no key that was read has changed. Otherwise the function runs again, so it
        must have no other effects. Raises ConditionFailed if conflicts last for `timeout`.

        The function sees `keys` as one snapshot. Other reads may disagree with each other, but a result or an exception
        is delivered only if they did not. An async function awaits `tx.get`. A plain one does not, and can read only
        `keys`. `lock`, and `lease` as a pair of a lease and a key, work like `Atomic.check_lock` and `check_lease`.
        """
        return await run_async(Transact(self, keys, lock, lease, timeout), function)

    def watch(self, key: Data | None = None, *, prefix: Data | None = None, skip_renewals: bool = False) -> Watch:
        """Return a watch that yields the current state of a key, or of all keys with `prefix`, and then their changes.

        Events are in order for each key. Intermediate values may be skipped, but the last one always arrives. The watch
        outlasts failed nodes and outages. `skip_renewals` leaves out events that change only a key's TTL.
        """
        return Watch(self, key, prefix, skip_renewals)

    def lock(self, name: Data, ttl: float = 10.0, *, timeout: float | None = None) -> Lock:
        """Return a lock on the key `name`, for ``async with``. It outlives a dead holder by up to `ttl` seconds.

        Waiters are served in order of arrival. They wait without limit, or raise LockTimeout after `timeout` seconds.
        A timeout of 0 makes one attempt.
        """
        return Lock(self, name, ttl, timeout)

    def semaphore(self, name: Data, limit: int, ttl: float = 10.0, *, timeout: float | None = None) -> Semaphore:
        """Return a lock that up to `limit` holders can have at once. The other arguments are as in `lock`."""
        return Semaphore(self, name, limit, ttl, timeout)

    def election(self, name: Data, ttl: float = 10.0) -> Election:
        """Return a candidate in the election on the key `name`. A dead leader is replaced within `ttl` seconds."""
        return Election(self, name, ttl)

    def lease(self, ttl: float = 10.0) -> Lease:
        """Return a lease, for ``async with``. Its keys renew themselves, and a crash ends them within `ttl`."""
        return Lease(self, ttl)

    async def status(self, *, timeout: float | None = None) -> list[dict[str, Any]]:
        """Return each node's status in endpoint order, or ``{"address", "up": False, "error", "cause"}``.

        The cause is "tls", "login", "refused" or "unreachable". Raises AuthenticationFailed if the client has no valid
        credentials for the cluster.
        """
        self._start()
        return await self._router.status(self._timeout if timeout is None else seconds_of(timeout))

    async def _call(self, operands: Operands, timeout: float | None) -> Answered:
        seconds = self._timeout if timeout is None else seconds_of(timeout)
        loop = self._start()
        waiter: asyncio.Future[Answered | Call] = loop.create_future()
        attempt = self._first_attempts.send(operands, seconds, waiter)
        if attempt is None:
            return await new_call(self._router, loop, operands, seconds).run()
        try:
            outcome = await waiter
        except BaseException:
            attempt.abandon()
            raise
        if not isinstance(outcome, tuple):
            return await outcome.run()
        if outcome[0] >= CONDITION_FAILED:
            raise error_of(*outcome[:3], attempt.link.address)
        return outcome

    def _send(self, request: Request, timeout: float | None) -> Awaitable[tuple[Any, ...]]:
        seconds = self._timeout if timeout is None else seconds_of(timeout)
        return Call(self._router, self._start(), request, seconds).run()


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
) -> Client:
    """Create a client. `endpoints` is ``"host:port,host:port"`` or an iterable of addresses.

    Use ``async with connect(...) as kv``, or ``kv = await connect(...)`` followed by ``await kv.close()``.

    `timeout` is the default, in seconds, for connecting and for each call. `prefer` is an endpoint, or its index, that
    gets all operations while it is reachable. `retry_writes` resends writes through other nodes, to take effect at most
    once. `discover` also connects to the members that are not among the endpoints, and follows nodes to new
    addresses. `linger` is accepted for compatibility and has no effect.

    `tls` is a CA file, an `ssl.SSLContext`, True for the system's CAs, or False. It defaults to PAXOSKV_TLS_CA, and
    `user` and `password` to PAXOSKV_USER and PAXOSKV_PASSWORD. A CA file can be replaced while the client runs.

    Raises NotReached if no node responds, and BadRequest for invalid endpoints or endpoints of different clusters.
    """
    return Client(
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
