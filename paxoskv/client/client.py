"""The asyncio client."""

import asyncio
import contextlib
import math
import os
import random
import warnings
import weakref
from collections.abc import AsyncGenerator, Generator, Iterable
from types import TracebackType
from typing import Any, Final, Literal, overload

from paxoskv.client import answers
from paxoskv.client.answers import Answered
from paxoskv.client.arguments import Data, bytes_of, expiry_of, lifetime_ms_of, seconds_of, version_of
from paxoskv.client.connection import LOST, UNSENT, Connection, favoured
from paxoskv.client.endpoints import parse_endpoints
from paxoskv.client.health import Health
from paxoskv.client.linger import Linger
from paxoskv.client.link import CONNECT_S, Held, Hooks, Link, Read
from paxoskv.client.results import Appended, Counter, Entry, Found, Swapped
from paxoskv.cluster.placement import home_index
from paxoskv.core import operations
from paxoskv.core.errors import (
    BadRequest,
    ClientClosed,
    NotReached,
    OutcomeUnknown,
    PaxosKVError,
    Unavailable,
)
from paxoskv.core.operations import Argument, Expiry
from paxoskv.core.scan import LIMIT_MAX, PAGE_KEYS_MAX, next_limit, prefix_end

CLOSED: Final = "the client is closed; make a new one with connect()"
FORKED: Final = "this client was made before the process was forked; connect another one in the child"

# Between attempts at an operation that every node has refused.
_PAUSE_S_MIN: Final = 0.02
_PAUSE_S_MAX: Final = 0.5
# How long the nodes that have not answered yet are waited for when one has: twice as long as for that one, in between.
_OTHERS_S_MIN: Final = 0.01
_OTHERS_S_MAX: Final = 0.1
# A write that was refused is not tried again with less time than this left.
_ATTEMPT_S_MIN: Final = 0.2
# `arguments` has looked at all that goes with these.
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
        self._connected = asyncio.Event()
        self._held = Held()
        """Calls that no node takes at the moment."""
        self._paused = Held()
        """Calls that all nodes have refused. That one of those speaks is no reason to ask it again any sooner."""
        hooks = _hooks(self, self._connected, self._held, self._paused)
        everybody: list[Health] = []
        self._links = [Link(address, hooks, everybody) for address in parse_endpoints(endpoints)]
        self._timeout = seconds_of(timeout)
        self._preferred = _choose(self._links, prefer)
        self._linger = Linger() if linger else None
        # In an order that does not depend on the order in which this client was told of them.
        ring = sorted(self._links, key=lambda link: (link.host, link.port))
        self._orders = [ring[home:] + ring[:home] for home in range(len(ring))]
        """Whom to ask first, and whom then, by a key's home."""
        self._closed = False
        self._loop: asyncio.AbstractEventLoop | None = None
        """The event loop that it began in, and where its connections are."""
        self._process = 0
        """And in which process, once it has."""
        self._rng = random.Random()
        self._conflict = ""
        self._asked = False
        """Something was sent, so these are the nodes that are meant."""
        self._favoured: Link | None = None
        """The node that takes writes with the least detour, if one does and is among the endpoints."""

    # Life.

    def _start(self) -> asyncio.AbstractEventLoop:
        """Connect, the first time; the running loop. Raises BadRequest in any other loop than that of the first, and
        ClientClosed in another process."""
        loop = asyncio.get_running_loop()
        if self._loop is None:
            self._loop, self._process = loop, os.getpid()
            if not self._closed:
                for link in self._links:
                    link.start()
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
            await self._connect_first()
            self._check_open()
        except BaseException:
            await self.close()  # Nobody else will close what was never opened.
            raise
        return self

    async def _connect_first(self) -> None:
        """Wait for a node. Raises NotReached."""
        loop = asyncio.get_running_loop()
        began = loop.time()
        try:
            async with asyncio.timeout(self._timeout):
                await self._connected.wait()
        except TimeoutError:
            raise self._not_reached(self._timeout) from None
        if self._preferred is not None and not self._preferred.usable:
            # Its own first attempt deserves a moment before operations go elsewhere.
            await self._preferred.first_attempt(min(CONNECT_S, self._timeout))
        # So do the others': keys begin at their homes then, and another cluster's nodes are found out before any write.
        patience = min(max(_OTHERS_S_MIN, 2 * (loop.time() - began)), _OTHERS_S_MAX, self._timeout)
        await asyncio.gather(*[link.first_attempt(patience) for link in self._links])

    def __await__(self) -> Generator[Any, None, "Client"]:
        return self._open().__await__()

    async def __aenter__(self) -> "Client":
        return await self._open()

    def __del__(self) -> None:
        loop = getattr(self, "_loop", None)  # Not there if it was refused.
        if loop is not None and not self._closed and not loop.is_closed() and self._process == os.getpid():
            warnings.warn("a client of paxoskv was never closed", ResourceWarning, source=self, stacklevel=2)
            for link in self._links:
                with contextlib.suppress(RuntimeError):  # The loop is closed by now.
                    loop.call_soon_threadsafe(link.stop)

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
        self._closed = True
        self._held.release()
        self._paused.release()
        self._connected.set()  # Whoever waits for a connection shall see that there will be none.
        # All at once and now, so that whoever is cancelled here leaves nothing behind.
        for link in self._links:
            link.stop()
        for link in self._links:
            await link.stopped()

    # Operations.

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
            items, cursor = await self._page(first, last, cursor, keys_only, wanted, timeout)
            for key, value, version, _ in items[:left]:
                yield Found(key, value, version)
            if cursor is None:
                return
            if left is not None and wanted is not None:
                left -= len(items)
                if left <= 0:
                    return
                wanted = next_limit(wanted, len(items), left)

    async def _page(
        self,
        start: bytes,
        end: bytes | None,
        cursor: bytes | None,
        keys_only: bool,
        limit: int | None,
        timeout: float | None,
    ) -> tuple[Any, bytes | None]:
        loop = self._start()
        seconds = self._timeout if timeout is None else seconds_of(timeout)
        deadline = loop.time() + seconds
        unanswered = f"no node answered the scan within {seconds:g} s"
        avoid: set[Link] = set()
        error: PaxosKVError | None = None
        while True:
            self._check_open()
            left = deadline - loop.time()
            if left <= 0:
                raise error or Unavailable(unanswered)
            link = self._pick(cursor or start, avoid, operations.GET)
            if link is None or link.connection is None:
                if avoid:
                    avoid.clear()
                    await self._pause(_PAUSE_S_MIN)
                else:
                    await self._wait_for_link(deadline, seconds, error)
                continue
            link.check_bounds(start, end)
            status, reason, items, following = await link.scan(start, end, cursor, keys_only, limit, _patience(left))
            if status == operations.OK:
                return items, following
            if status == LOST:
                error = Unavailable(f"{unanswered}; asked last was {link.address}: {answers.text_of(reason)}")
            else:
                error = answers.error_of(status, reason, 0, link.address)
                if not error.retryable:
                    raise error
            avoid.add(link)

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
        self._start()  # An answer does not need anybody to be up, so neither does asking.
        if self._closed:
            raise ClientClosed(CLOSED)
        seconds = self._timeout if timeout is None else seconds_of(timeout)
        return await asyncio.gather(*[link.status(seconds) for link in self._links])

    # How.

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
        self._start()
        seconds = self._timeout if timeout is None else seconds_of(timeout)
        read = Read() if kind == operations.GET else None
        try:
            return await self._ask(kind, key, argument, condition, seconds, expiry, lifetime_ms, read)
        except PaxosKVError as error:
            # Without the way that it took: the frames there know the error, so it, they, and all that the caller has
            # would keep each other until the garbage collector comes.
            raise error.with_traceback(None) from error.__cause__
        finally:
            if read is not None:
                read.end()

    async def _ask(
        self,
        kind: int,
        key: bytes,
        argument: Argument,
        condition: Argument,
        seconds: float,
        expiry: Expiry,
        lifetime_ms: int | None,
        read: Read | None,
    ) -> Answered:
        """Ask one node after the other, as far as that is safe. `read` is that of a get."""
        loop = self._loop
        assert loop is not None
        deadline = loop.time() + seconds
        avoid: set[Link] = set()
        silent: set[Link] = set()
        """Those of them that may answer a get yet."""
        pause = _PAUSE_S_MIN
        error: PaxosKVError | None = None
        held: PaxosKVError | None = None
        """The error, as long as it says no more than that the call was held."""
        while True:
            self._check_open()
            link = self._pick(key, avoid, kind)
            if link is None:
                if read is not None:
                    # Whose connection broke will not answer any more, and may be asked again.
                    silent = {each for each in silent if read.awaits(each.connection)}
                if read is not None and error is not None and silent and avoid == silent:
                    # All that can be reached were asked. To ask them again would only give them more to do; but others
                    # may come back.
                    left = deadline - loop.time()
                    if left <= 0:
                        raise error
                    answer = await read.answer(min(left, pause))
                    if 0 <= answer[0] < operations.CONDITION_FAILED:
                        return _checked(kind, answer)
                    if answer[0] > 0:
                        raise answers.error_of(*answer[:3], read.answered_by)
                    pause = min(pause * 2, _PAUSE_S_MAX)
                    continue
                if avoid and error is not None:
                    # Everybody has refused. Let the cause pass, then begin again.
                    avoid = set(silent)
                    if loop.time() + pause >= deadline:
                        raise error
                    await self._pause(pause)
                    pause = min(pause * 2, _PAUSE_S_MAX)
                    continue
                await self._wait_for_link(deadline, seconds, None if error is held else error)
                continue
            link.check(key, argument, condition)
            left = deadline - loop.time()
            if left <= 0:
                raise error or Unavailable(f"not sent within {seconds:g} s, so it did not happen")
            if read is None and link.is_silent:
                # A write that is sent into silence is in doubt, and one that is not has certainly not happened.
                if error is None:
                    error = held = Unavailable(f"{link.address}: it had fallen silent, so this call was never sent")
                # All others are silent, too, or gone; or they have refused, and are asked again after a pause.
                await self._held.wait(min(left, pause) if avoid else left, self._links)
                avoid.clear()
                pause = min(pause * 2, _PAUSE_S_MAX)
                continue
            if not link.has_room:
                try:
                    await link.wait_for_room(_patience(left))
                except Unavailable as failure:
                    error = failure
                    avoid.add(link)
                continue
            if error is not None and kind != operations.GET and left < min(_ATTEMPT_S_MIN, seconds / 4):
                # An attempt that has no time left would turn what did not happen into what may have happened.
                raise error
            self._asked = True
            if read is not None:
                # It can be asked of another node when one does not answer; a write that was sent cannot.
                answer = await link.read(key, _patience(left), left, read)
            else:
                answer = await link.exchange(kind, key, argument, condition, left, seconds, expiry, lifetime_ms)
            if 0 <= answer[0] < operations.CONDITION_FAILED:
                return _checked(kind, answer)
            status, value, version = answer[:3]
            if status == UNSENT:
                error = Unavailable(f"{link.address}: {answers.text_of(value)}; it was not sent")
            elif status == LOST:
                if kind != operations.GET:
                    raise answers.unknown_outcome(kind, link.address, answers.text_of(value))
                what = f"no node answered this read within {seconds:g} s"
                error = Unavailable(f"{what}; asked last was {link.address}: {answers.text_of(value)}")
                silent.add(link)
            else:
                error = answers.error_of(status, value, version, link.address)
                if not error.definite and kind == operations.GET:
                    error = Unavailable(str(error))
                if not error.retryable:
                    raise error
            avoid.add(link)

    def _check_open(self) -> None:
        if self._closed:
            raise ClientClosed(CLOSED)
        if self._conflict:
            raise BadRequest(self._conflict)

    async def _pause(self, seconds: float) -> None:
        """Sleep for up to so long; not past a node's return, or the client's end."""
        self._check_open()
        await self._paused.wait(self._rng.uniform(0.5, 1.0) * seconds, self._links)

    def _route(self) -> None:
        """Some node has said something else about where writes are best sent, or says nothing any more."""
        index = favoured([link.connection for link in self._links])
        former = self._favoured
        self._favoured = None if index is None else self._links[index]
        if former is not None and former is not self._favoured:
            former.wake_all()  # What waits there for room goes where writes go now.

    def _pick(self, key: bytes, avoid: set[Link], kind: int) -> Link | None:
        preferred = self._preferred
        if preferred is None and kind != operations.GET:
            preferred = self._favoured
        if preferred is not None and preferred.usable and preferred not in avoid:
            return preferred
        fallback = None
        for link in self._orders[home_index(key, len(self._orders))]:
            if link in avoid or link.connection is None:
                continue
            if not link.connection.suspect and not link.health.avoids(kind == operations.GET):
                return link
            if fallback is None or (link.usable and not fallback.usable):
                fallback = link
        return fallback

    async def _wait_for_link(self, deadline: float, seconds: float, error: PaxosKVError | None) -> None:
        self._connected.clear()
        if any(link.connection is not None for link in self._links):
            self._connected.set()
            return
        try:
            async with asyncio.timeout_at(deadline):
                await self._connected.wait()
        except TimeoutError:
            raise (error or self._not_reached(seconds)) from None

    def _admit(self, link: Link, connection: Connection) -> bool:
        """Take this connection, if it leads to the same cluster as the others; whether it does."""
        assert connection.hello is not None
        cluster = connection.hello.cluster
        for other in self._links:
            if other.connection is not None and other.connection.hello is not None:
                known = other.connection.hello.cluster
                if known != cluster:
                    link.reason = (
                        f"{link.address} belongs to cluster {cluster!r} and {other.address} to cluster {known!r}"
                    )
                    if not (link.admitted or self._asked):
                        # Which of them is meant is nothing to guess, nor to leave to who answers first. A node that did
                        # belong here, or comes later, to the address of one that is down, is just not asked.
                        self._conflict = f"{link.reason}; give the endpoints of one cluster, and connect again"
                    return False
        link.admitted = True
        if self._linger is not None:
            self._linger.add(connection)
        return True

    def _not_reached(self, seconds: float) -> NotReached:
        reasons = "; ".join(link.reason or f"{link.address}: no answer" for link in self._links)
        return NotReached(f"no node could be reached within {seconds:g} s: {reasons}")


def _hooks(client: Client, connected: asyncio.Event, held: Held, paused: Held) -> Hooks:
    """What its links tell a client, as long as there is one: their tasks do not keep it."""
    known = weakref.ref(client)

    def admit(link: Link, connection: Connection) -> bool:
        listens = known()
        return listens is not None and listens._admit(link, connection)

    def route() -> None:
        listens = known()
        if listens is not None:
            listens._route()

    def on_connected() -> None:
        connected.set()
        paused.release()

    return Hooks(admit, on_connected, held.release, route)


def _checked(kind: int, answer: Answered) -> Answered:
    """The answer, if it is one that such an operation can have."""
    if type(answer[1]) not in answers.TYPES[kind]:
        raise OutcomeUnknown(f"a node answered a {operations.KIND_NAMES[kind]} with nonsense")
    return answer


def _patience(seconds: float) -> float:
    """How much of the time that is left one node gets, where another one can be asked after it."""
    return seconds / 3 if seconds > 0.75 else min(seconds, 0.25)


def _choose(links: list[Link], prefer: str | int | None) -> Link | None:
    if prefer is None:
        return None
    if not isinstance(prefer, str):
        if type(prefer) is not int:
            raise BadRequest(f"prefer is one of the endpoints or its index, not {prefer!r}")
        if not 0 <= prefer < len(links):
            raise BadRequest(f"prefer is {prefer}; there are {len(links)} endpoints, counted from 0")
        return links[prefer]
    for link in links:
        if link.address == prefer.strip():
            return link
    known = ", ".join(link.address for link in links)
    raise BadRequest(f"prefer is {prefer!r}, which is none of the endpoints; those are {known}")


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
