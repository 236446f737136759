"""The asyncio client."""

import asyncio
import contextlib
import math
import os
import warnings
from collections.abc import AsyncGenerator, Awaitable, Generator, Iterable
from types import TracebackType
from typing import Any, Final, Literal, overload

from paxoskv.client import answers
from paxoskv.client.answers import Answered
from paxoskv.client.arguments import Data, bytes_of, expiry_of, lifetime_ms_of, seconds_of, version_of
from paxoskv.client.link import HedgedRead
from paxoskv.client.requests import Get, Request, ScanPage, Write
from paxoskv.client.results import Appended, Counter, Entry, Found, Swapped
from paxoskv.client.retry import Call
from paxoskv.client.routing import Router
from paxoskv.core import operations
from paxoskv.core.errors import (
    BadRequest,
    ClientClosed,
    OutcomeUnknown,
    PaxosKVError,
)
from paxoskv.core.operations import Argument, Expiry
from paxoskv.core.scan import LIMIT_MAX, PAGE_KEYS_MAX, next_limit, prefix_end

FORKED: Final = "this client was made before the process was forked; connect another one in the child"

# The `arguments` module fully validates these kinds.
_WELL_FORMED: Final = (operations.GET, operations.PUT)


class Client:
    """A cluster, as one object. Safe for any number of tasks of one event loop; after a fork, in the parent alone.

    Any node takes any operation. An operation goes to the node that `prefer` names, or else to the one that the key's
    hash chooses among those connected: then every client uses the same coordinator for a key as long as nothing is
    down, and the coordinator, which holds the key, needs one round trip for a write instead of two. Where there is a
    leader (Raft mode), writes go to that one.

    Errors are subclasses of `PaxosKVError`; `error.definite` says whether the operation certainly did not happen. Only
    what is definite is retried, and reads. A call that is cancelled is not taken back: what was asked for most likely
    happens. Calls that are under way at the same time take effect in any order; await one to have it before another.
    """

    def __init__(
        self, endpoints: str | Iterable[str], *, timeout: float, prefer: str | int | None, linger: bool
    ) -> None:
        self._router = Router(endpoints, prefer, linger)
        self._timeout = seconds_of(timeout)
        # The event loop and process that own the connections, set on first use.
        self._loop: asyncio.AbstractEventLoop | None = None
        self._process = 0

    def _start(self) -> asyncio.AbstractEventLoop:
        """Connect, the first time; the running loop. Raises BadRequest in any other loop than that of the first, and
        ClientClosed in another process."""
        loop = asyncio.get_running_loop()
        if self._loop is None:
            self._loop, self._process = loop, os.getpid()
            self._router.start()
        elif self._process != os.getpid():
            # Both would send the same ids on one socket, and take each other's answers.
            raise ClientClosed(FORKED)
        elif self._loop is not loop:
            # Neither its connections nor its events work from here, though some of them seem to.
            raise BadRequest(
                "this client belongs to the event loop in which it was first used; connect another one in this loop"
            )
        return loop

    async def _open(self) -> "Client":
        self._start()
        try:
            await self._router.wait_connected(self._timeout)
        except BaseException:
            await self.close()  # Nobody else will close what was never opened.
            raise
        return self

    def __await__(self) -> Generator[Any, None, "Client"]:
        return self._open().__await__()

    async def __aenter__(self) -> "Client":
        return await self._open()

    def __del__(self) -> None:
        loop = getattr(self, "_loop", None)  # Not there if it was refused.
        if loop is not None and not self._router.closed and not loop.is_closed() and self._process == os.getpid():
            warnings.warn("a client of paxoskv was never closed", ResourceWarning, source=self, stacklevel=2)
            with contextlib.suppress(RuntimeError):  # Another thread may have closed the loop.
                loop.call_soon_threadsafe(self._router.stop)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Close every connection. Calls in flight raise what fits: OutcomeUnknown for a write that was sent."""
        if self._loop is not None:
            if self._process != os.getpid():
                return  # The connections are the parent's, which goes on with them.
            self._start()
        await self._router.close()

    async def get(self, key: Data, *, timeout: float | None = None) -> Entry:
        """The key's value and version, linearizable."""
        value, version = (await self._call(operations.GET, key, None, None, timeout))[1:3]
        assert not isinstance(value, int)
        return Entry(value, version)

    async def put(
        self,
        key: Data,
        value: Data,
        *,
        ttl: float | None = None,
        keep_ttl: bool = False,
        if_version: int | None = None,
        timeout: float | None = None,
    ) -> int:
        """Set the value; the new version. With `if_version` only if the key has that version (0: is absent).

        With `ttl` the key ceases to exist after so many seconds, from when a node takes the operation; without, or with
        infinity, a former time to live is forgotten, unless `keep_ttl` says that it stays. Raises ConditionFailed, with
        the current value and version, if the key has another version.
        """
        data, condition = bytes_of(value, "value"), version_of(if_version)
        expiry, lifetime_ms = expiry_of(ttl, keep_ttl)
        return (await self._call(operations.PUT, key, data, condition, timeout, expiry, lifetime_ms))[2]

    async def expire(
        self, key: Data, ttl: float, *, if_version: int | None = None, timeout: float | None = None
    ) -> int:
        """Have the key cease to exist after so many seconds; its new version, 0 if it was not there.

        With `if_version` only if the key has that version. Raises ConditionFailed as `put` does.
        """
        condition, lifetime_ms = version_of(if_version), lifetime_ms_of(ttl)
        return (await self._call(operations.EXPIRE, key, None, condition, timeout, None, lifetime_ms))[2]

    async def persist(self, key: Data, *, if_version: int | None = None, timeout: float | None = None) -> int:
        """Have the key live until it is deleted; the same otherwise as `expire`."""
        return (await self._call(operations.EXPIRE, key, None, version_of(if_version), timeout, operations.NEVER))[2]

    async def ttl(self, key: Data, *, timeout: float | None = None) -> float | None:
        """Seconds until the key ceases to exist, by the clock of the node that answers; infinity if it lives until it
        is deleted, None if it is absent."""
        answer = await self._call(operations.GET, key, None, None, timeout)
        if len(answer) == 5:
            return answer[4] / 1000
        return None if answer[1] is None else math.inf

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
        """The keys that begin with `prefix`, or those from `start` on and before `end`, in the order of their bytes;
        the first `limit` of them, if that is given.

        Pages are fetched as they are needed, so that memory does not grow with the number of keys; `timeout` is for
        each. Each key is as it was at some moment meanwhile, linearizable; one that exists all the while is there.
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

    async def delete(self, key: Data, *, if_version: int | None = None, timeout: float | None = None) -> bool:
        """Remove the key; whether it was there. Raises ConditionFailed as `put` does."""
        status, *_ = await self._call(operations.DELETE, key, None, version_of(if_version), timeout)
        return status == operations.OK

    async def cas(
        self,
        key: Data,
        expected: Data | None,
        value: Data,
        *,
        ttl: float | None = None,
        keep_ttl: bool = False,
        timeout: float | None = None,
    ) -> int:
        """Set the value if it is `expected` now (None: if the key is absent); the new version.

        As with `put`, a former time to live is forgotten unless `ttl` gives another one or `keep_ttl` says that it
        stays. Raises ConditionFailed, with the current value and version, if the value is not the expected one.
        """
        condition = None if expected is None else bytes_of(expected, "value to compare with")
        data, expiry = bytes_of(value, "value"), expiry_of(ttl, keep_ttl)
        return (await self._call(operations.CAS, key, data, condition, timeout, *expiry))[2]

    async def incr(self, key: Data, by: int = 1, *, ttl: float | None = None, timeout: float | None = None) -> Counter:
        """Add to the signed 64-bit decimal number that the value is (an absent key counts as 0).

        With `ttl` the key ceases to exist after so many seconds; without, it keeps the time to live that it has. Raises
        NotAnInteger and IntegerOverflow, which change nothing.
        """
        lifetime_ms = lifetime_ms_of(ttl)
        _, value, version, *_ = await self._call(operations.INCR, key, by, None, timeout, None, lifetime_ms)
        assert type(value) is int
        return Counter(value, version)

    async def append(self, key: Data, suffix: Data, *, timeout: float | None = None) -> Appended:
        """Add bytes at the end of the value (an absent key counts as empty). Raises ValueTooLarge."""
        _, value, version, *_ = await self._call(operations.APPEND, key, bytes_of(suffix, "suffix"), None, timeout)
        assert type(value) is int
        return Appended(value, version)

    async def swap(
        self,
        key: Data,
        value: Data,
        *,
        ttl: float | None = None,
        keep_ttl: bool = False,
        timeout: float | None = None,
    ) -> Swapped:
        """Set the value, and answer the one that it replaced.

        As with `put`, a former time to live is forgotten unless `ttl` gives another one or `keep_ttl` says that it
        stays.
        """
        data, expiry = bytes_of(value, "value"), expiry_of(ttl, keep_ttl)
        _, old, version, *_ = await self._call(operations.SWAP, key, data, None, timeout, *expiry)
        assert not isinstance(old, int)
        return Swapped(old, version)

    async def status(self, *, timeout: float | None = None) -> list[dict[str, Any]]:
        """One dictionary for each node, in the order of the endpoints; ``{"address", "up": False, "error"}`` for those
        that do not answer."""
        self._start()
        return await self._router.status(self._timeout if timeout is None else seconds_of(timeout))

    async def _call(
        self,
        kind: int,
        key: Data,
        argument: Argument,
        condition: Argument,
        timeout: float | None,
        expiry: Expiry = None,
        lifetime_ms: int | None = None,
    ) -> Answered:
        key = bytes_of(key, "key")
        if kind not in _WELL_FORMED and not operations.is_well_formed(
            kind, argument, condition, expiry if lifetime_ms is None else operations.EXPIRY_MAX
        ):
            # A node would close the connection, to the harm of other calls.
            raise BadRequest(answers.MALFORMED[kind])
        hedge = HedgedRead() if kind == operations.GET else None
        request = Write(kind, key, argument, condition, expiry, lifetime_ms) if hedge is None else Get(key, hedge)
        try:
            answer: Answered = await self._send(request, timeout)
        except PaxosKVError as error:
            # The inner frames refer to the error. Dropping them avoids a cycle that keeps the caller's locals alive.
            raise error.with_traceback(None) from error.__cause__
        finally:
            if hedge is not None:
                hedge.end()
        if type(answer[1]) not in answers.TYPES[kind]:
            raise OutcomeUnknown(f"a node answered the {operations.KIND_NAMES[kind]} with a value of the wrong type")
        return answer

    def _send(self, request: Request, timeout: float | None) -> Awaitable[tuple[Any, ...]]:
        seconds = self._timeout if timeout is None else seconds_of(timeout)
        return Call(self._router, self._start(), request, seconds).run()


def connect(
    endpoints: str | Iterable[str], *, timeout: float = 5.0, prefer: str | int | None = None, linger: bool = True
) -> Client:
    """A client of the cluster with these nodes, ``"host:port,host:port"`` or an iterable of them.

    Use it as ``async with connect(...) as kv`` or ``kv = await connect(...)`` with ``await kv.close()``. `timeout`, in
    seconds, is for connecting and for every call that has none of its own. `prefer` is the endpoint, or its index,
    that gets all operations while it can be reached. With `linger`, concurrent writes wait for each other, 5 ms at
    most, as long as the client measures that they are answered sooner for it. Raises NotReached when no node answers,
    and BadRequest for what is no endpoint and for nodes of different clusters.
    """
    return Client(endpoints, timeout=timeout, prefer=prefer, linger=linger)
