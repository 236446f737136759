"""The client's link to one node: reconnection, flow control and suspicion."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import logging
import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, TypeVar

from paxoskv.client.causes import Cause, cause_of
from paxoskv.client.connection import CallsUnsupported, Connection, explain
from paxoskv.client.credentials import Credentials
from paxoskv.client.deadlines import after
from paxoskv.client.health import Health
from paxoskv.client.identity import ClusterPin
from paxoskv.core.address import Address
from paxoskv.core.errors import (
    AuthenticationFailed,
    BadRequest,
    NotReached,
    OutOfLimits,
    PaxosKVError,
    PermissionDenied,
    Unavailable,
)
from paxoskv.core.operations import Argument
from paxoskv.wire import client as wire
from paxoskv.wire import framing
from paxoskv.wire.net.machine import Machine, current_machine
from paxoskv.wire.net.names import Name

T = TypeVar("T")

CONNECT_S: Final = 2.0
_BACKOFF_S_MIN: Final = 0.05
_BACKOFF_S_MAX: Final = 0.5
# Reconnect to a node that stays unresponsive this long. TCP does not report a peer that has lost power.
_SILENCE_S_MAX: Final = 10.0
# Calls that can fail over, such as watches, leave a node that has been suspected this long.
_ABANDON_S: Final = 0.3
# A refused password is tried again at this interval, in case the user has been created since.
_LOGIN_RETRY_S: Final = 5.0
_PROBE_S: Final = 0.1
# A link is steady if checks at this interval run on time, and find that the node was heard within _QUIET_S_MAX. That
# exceeds the longest interval between the probes of `Health`.
_STEADY_CHECK_S: Final = 0.5
_QUIET_S_MAX: Final = 2.5
# Maximum operations in flight per connection. Further callers wait.
_IN_FLIGHT_MAX: Final = 8192
# The node times out this much earlier than the caller, so that its more precise error arrives in time.
_MARGIN_S: Final = 0.05


@dataclass(frozen=True, slots=True)
class Hooks:
    """Callbacks from a link to its router."""

    handshake: Callable[[Link, Connection], None]
    """A node's HELLO was checked against the pinned cluster."""
    heard: Callable[[], None]
    """An unresponsive node has responded."""
    route: Callable[[], None]
    """A leader hint changed, or a connection was lost."""
    refused: Callable[[], None]
    """A node has refused the login."""


_log: Final = logging.getLogger("paxoskv")
# Stay quiet unless the application configures logging.
_log.addHandler(logging.NullHandler())


class WaitQueue:
    """Calls that wait for a node to recover, released together in arrival order.

    Unlike with asyncio.Event, removing a waiter takes constant time.
    """

    def __init__(self) -> None:
        self._waiting: dict[asyncio.Future[None], None] = {}
        self._probing: asyncio.TimerHandle | None = None

    async def wait(self, seconds: float, links: list[Link]) -> None:
        """Wait up to `seconds` for `release`, probing the unresponsive links meanwhile."""
        loop = asyncio.get_running_loop()
        future: asyncio.Future[None] = loop.create_future()
        self._waiting[future] = None
        for link in links:
            link.probe_if_unresponsive()
        if self._probing is None:
            self._probing = loop.call_later(2 * _PROBE_S, self._probe, links)
        timer = loop.call_later(seconds, _resolve, future, None)
        try:
            await future
        finally:
            timer.cancel()
            del self._waiting[future]
            if not self._waiting and self._probing is not None:
                self._probing.cancel()
                self._probing = None

    def _probe(self, links: list[Link]) -> None:
        # Keep probing: a rebooted machine resets the connection only when it receives data.
        for link in links:
            link.probe_if_unresponsive()
        self._probing = asyncio.get_running_loop().call_later(2 * _PROBE_S, self._probe, links)

    def release(self) -> None:
        """Wake all waiters."""
        for future in self._waiting:
            _resolve(future, None)


class Link:
    """One endpoint, its current connection, and the task that reconnects it."""

    def __init__(
        self,
        address: Address,
        hooks: Hooks,
        group: list[Health],
        pin: ClusterPin,
        credentials: Credentials,
        is_discovered: bool = False,
    ) -> None:
        self.is_discovered = is_discovered
        """The address comes from the cluster map, and may not be meant for this client's network."""
        self.is_retired = False
        """The link is no longer needed, and does not reconnect."""
        self.node = 0
        """The id of the node last reached here."""
        self.handshake_s = math.inf
        """The shortest time that connecting has taken, which is at least two round trips."""
        self.login_error = ""
        self._credentials = credentials
        self.host, self.port = address
        self.address = str(address)
        self._name = Name(self.host)
        self._warned = False
        """Whether the current outage has been logged."""
        self.connection: Connection | None = None
        self.reason = ""
        self.cause: Cause = "unreachable"
        """With `reason`, why there is no connection."""
        self.mismatch = ""
        """Set if the latest connection attempt reached a node of another cluster."""
        self.was_verified = False
        """Whether this address has ever served the pinned cluster."""
        self._pin = pin
        self.health = Health(group, self.suspect)
        self._group = group
        self._hooks = hooks
        self._task: asyncio.Task[None] | None = None
        self._lost = asyncio.Event()
        self._attempted = asyncio.Event()
        self.waiting: collections.deque[asyncio.Future[bool]] = collections.deque()
        """Calls that wait for capacity."""
        self._suspected_at = 0.0
        self._probe_at = 0.0
        self._silence_timer: asyncio.TimerHandle | None = None
        self.has_plain_watches = False
        """Whether the connected node knows only the plain fields of the watch call."""
        self._machine = Machine()
        self._steady_until = 0.0
        self._steadiness_timer: asyncio.TimerHandle | None = None

    @property
    def usable(self) -> bool:
        """Whether the node is connected, verified and not suspected."""
        return self.connection is not None and self.connection.verified and not self.connection.suspect

    @property
    def is_steady(self) -> bool:
        """Whether this process and the node have both been running and in contact, so that no reply can be overdue.

        It is known only after `check_steadiness`, and while calls are pending. Any thread may ask.
        """
        connection = self.connection
        return connection is not None and not connection.suspect and self._machine.monotonic() < self._steady_until

    @property
    def is_unresponsive(self) -> bool:
        """Whether the node is suspected for a reason other than a graceful shutdown."""
        return self.connection is not None and self.connection.suspect and not self.connection.leaving

    @property
    def has_room(self) -> bool:
        """Whether another operation may be sent now."""
        connection = self.connection
        assert connection is not None
        return connection.writable and not connection.leaving and len(connection.in_flight) < _IN_FLIGHT_MAX

    @property
    def is_ready(self) -> bool:
        """Whether the node is not suspected and has room."""
        connection = self.connection
        if connection is None or connection.suspect:
            return False
        return connection.writable and len(connection.in_flight) < _IN_FLIGHT_MAX

    def start(self) -> None:
        """Connect, now and whenever the connection is lost."""
        self._task = asyncio.get_running_loop().create_task(self._keep_connected(), name=f"paxoskv {self.address}")

    def stop(self) -> None:
        """Stop reconnecting and close the connection. Await `stopped` for completion."""
        self._attempted.set()
        if self.health in self._group:
            self._group.remove(self.health)
        if self._task is not None:
            self._task.cancel()
        if self.connection is not None:
            self._lost.clear()
            self.connection.close()

    async def stopped(self) -> None:
        """Wait for `stop` to complete."""
        if self._task is not None:
            await asyncio.wait([self._task])  # Awaiting the task directly would mask our own cancellation.
        if self.connection is not None:
            await self._lost.wait()

    async def first_attempt(self, seconds: float | None) -> None:
        """Wait up to `seconds` for the first connection attempt to succeed or fail."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._attempted.wait()

    async def _keep_connected(self) -> None:
        backoff = _BACKOFF_S_MIN
        while True:
            if self.is_retired:
                await asyncio.sleep(_BACKOFF_S_MAX)
                continue
            began = asyncio.get_running_loop().time()
            try:
                connection = await self._connect()
            except AuthenticationFailed as error:
                self.reason = self.login_error = str(error)
                self.cause = "login"
                self._hooks.refused()
                backoff = _LOGIN_RETRY_S
            except NotReached as error:
                self.reason, self.mismatch, self.login_error = str(error), "", ""
                self.cause = cause_of(error)
                if not self._warned:
                    self._warned = True
                    rest = "calls wait for it" if len(self._group) == 1 else "using the other nodes meanwhile"
                    _log.log(logging.INFO if self.is_discovered else logging.WARNING, "%s; %s", self.reason, rest)
            except Exception as error:
                # Only this task reconnects, so it must survive any error, such as a resolver that has shut down.
                self.reason = f"{self.address}: {type(error).__name__}: {error}"
                # A release without named calls has no users either.
                self.cause = "login" if isinstance(error, CallsUnsupported) else "unreachable"
            else:
                self.handshake_s = min(self.handshake_s, asyncio.get_running_loop().time() - began)
                if connection.closed:  # It may have closed before this task resumed.
                    self.reason, self.cause = self._named(connection.reason), connection.cause
                elif self._verify(connection):
                    if self._warned:
                        self._warned = False
                        _log.info("%s: connected", self.address)
                    connection.on_room = self.wake_next
                    connection.on_leaving = self.wake_all
                    connection.on_heard = self._hooks.heard
                    connection.on_route = self._hooks.route
                    connection.on_hello = self._verify
                    self._lost.clear()
                    self._attempted.set()
                    began = asyncio.get_running_loop().time()
                    await self._lost.wait()
                    if asyncio.get_running_loop().time() - began > _BACKOFF_S_MAX:
                        backoff = _BACKOFF_S_MIN
            self._attempted.set()
            await asyncio.sleep(backoff * current_machine().rng.uniform(0.5, 1.0))
            backoff = min(backoff * 2, _BACKOFF_S_MAX)

    def _verify(self, connection: Connection) -> bool:
        """Keep the connection, or close it if the node belongs to another cluster. Returns whether it was kept."""
        try:
            self._pin.verify(connection)
        except BadRequest as error:
            if not self.mismatch:
                _log.warning("%s", error)
            self.reason = self.mismatch = str(error)
            self.cause = connection.cause = "refused"
            connection.close(self.reason)
        else:
            assert connection.hello is not None
            self.connection, self.mismatch, self.login_error = connection, "", ""
            self.node = connection.hello.node
            self.was_verified |= connection.verified
        self._hooks.handshake(self, connection)
        return not self.mismatch

    async def _connect(self) -> Connection:
        """Try each of the host's addresses. Raises NotReached."""
        try:
            attempts = await self._name.attempts(CONNECT_S)
        except OSError as error:
            raise NotReached(f"{self.address}: {explain(error)}") from None
        failure = NotReached(f"{self.address}: the host has no address")
        for host, seconds in attempts:
            try:
                return await Connection.open(
                    host,
                    self.port,
                    seconds,
                    self._on_lost,
                    self.address,
                    self._pin.cluster_id,
                    self._credentials,
                    self.host,
                    self.is_discovered,
                )
            except NotReached as error:
                # A rejection says more than a later address at which nothing listens.
                if cause_of(failure) == "unreachable":
                    failure = error
        raise failure

    def _on_lost(self, connection: Connection, reason: str) -> None:
        if self.connection is connection:
            self.connection, self.has_plain_watches = None, False
            self._hooks.route()
            self.reason, self.cause = self._named(reason), connection.cause
            self._lost.set()
            if self._silence_timer is not None:
                self._silence_timer.cancel()
                self._silence_timer = None
            self.wake_all()

    def check(self, key: bytes, argument: Argument, condition: Argument) -> None:
        """Raise OutOfLimits if the key or a value is outside the node's size limits."""
        assert self.connection is not None
        hello = self.connection.hello
        assert hello is not None
        if not 0 < len(key) <= hello.key_bytes_max:
            raise OutOfLimits(f"a key has 1 to {hello.key_bytes_max} bytes, this one {len(key)}")
        for data in (argument, condition):
            if type(data) is bytes and len(data) > hello.value_bytes_max:
                raise OutOfLimits(f"a value has at most {hello.value_bytes_max} bytes, this one {len(data)}")

    def check_bounds(self, start: bytes, end: bytes | None) -> None:
        """Raise OutOfLimits for an oversized scan bound. One extra byte allows a bound just past the longest key."""
        assert self.connection is not None
        hello = self.connection.hello
        assert hello is not None
        if max(len(start), len(end or b"")) > hello.key_bytes_max + 1:
            raise OutOfLimits(f"a bound of a scan has at most {hello.key_bytes_max + 1} bytes")

    async def wait_for_room(self, seconds: float) -> None:
        """Wait until the connection has capacity or the call should be routed again.

        After `seconds`, marks the node as suspect and raises Unavailable.
        """
        loop = asyncio.get_running_loop()
        connection = self.connection
        future: asyncio.Future[bool] = loop.create_future()
        self.waiting.append(future)
        timer = loop.call_later(seconds, _resolve, future, False)
        try:
            woken = await future
        except asyncio.CancelledError:
            if future.done() and not future.cancelled():
                self._wake_next_if_room()  # Do not lose the wakeup.
            raise
        finally:
            timer.cancel()
        if not woken:
            if connection is not None and connection.leaving:
                raise Unavailable(f"{self.address}: the node is stopping, so this call was never sent")
            if connection is not None:
                self.suspect(connection)
            raise Unavailable(
                f"{self.address}: too many calls of this client wait for this node, so this one was never sent"
            )
        self._wake_next_if_room()

    def wake_all(self) -> None:
        """Wake all calls that wait for capacity, so that they are routed again."""
        waiting, self.waiting = self.waiting, collections.deque()
        for future in waiting:
            _resolve(future, True)

    def wake_next(self) -> None:
        """Wake the oldest call that waits for capacity."""
        while self.waiting:
            future = self.waiting.popleft()
            if not future.done():
                future.set_result(True)
                return

    def _wake_next_if_room(self) -> None:
        """Wake the next waiter if capacity allows, since the previous one may be routed elsewhere."""
        connection = self.connection
        if connection is not None and self.has_room and len(connection.in_flight) + 1 < _IN_FLIGHT_MAX:
            self.wake_next()

    async def call(self, name: str, request: object, result_type: type[T], fails_over: bool) -> T:
        """Run a named call. With `fails_over`, raise NotReached if the node becomes unresponsive."""
        connection = self.connection
        if connection is None or not connection.verified or connection.leaving:
            raise NotReached(self.reason or f"{self.address}: the node is not serving")
        if self.health.watched is not connection:
            self.health.watch(connection)
        if connection.suspect:
            after(_ABANDON_S, self._abandon_calls, connection)
        return await connection.call(name, request, result_type, fails_over)

    def notify(self, name: str, request: object) -> None:
        """Send a named call if the node is connected, and ignore its reply."""
        if (connection := self.connection) is not None and connection.verified:
            connection._write((wire.CALL, connection.next_id(), name, framing.encode(request)))

    def check_steadiness(self) -> None:
        """Keep `is_steady` up to date from now until no call is pending."""
        if self._steadiness_timer is None:
            self._machine = current_machine()
            self._steady_until = self._machine.monotonic() + 2 * _STEADY_CHECK_S
            self._schedule_steadiness_check(True)

    def _schedule_steadiness_check(self, was_heard: bool) -> None:
        deadline = self._machine.monotonic() + 2 * _STEADY_CHECK_S if was_heard else -math.inf
        self._steadiness_timer = asyncio.get_running_loop().call_later(_STEADY_CHECK_S, self._on_check, deadline)

    def _on_check(self, deadline: float) -> None:
        """After a gap it takes two checks to be steady again, by when the overdue replies have been handled."""
        connection, now = self.connection, self._machine.monotonic()
        self._steadiness_timer = None
        if connection is not None and connection.has_pending:
            is_heard = not connection.suspect and connection.loop.time() < connection.heard_at + _QUIET_S_MAX
            if is_heard and now < deadline:
                self._steady_until = now + 2 * _STEADY_CHECK_S
            self._schedule_steadiness_check(is_heard)

    def _abandon_calls(self, connection: Connection) -> None:
        # With no other node to go to, waiting is better than starting over.
        is_silent = connection.suspect and connection.loop.time() - connection.heard_at > _ABANDON_S / 2
        if is_silent and len(self._group) > 1:
            connection.abandon_calls()

    def has_stopped(self, now: float) -> bool:
        """Whether the node has left a probe unanswered for a while."""
        return self.is_unresponsive and now - self._suspected_at >= _PROBE_S

    def suspect(self, connection: Connection) -> None:
        """Probe the node, and route around it until it responds."""
        if connection.closed or connection.suspect:
            return
        connection.suspect = True
        self.wake_all()
        loop = asyncio.get_running_loop()
        self._suspected_at = self._probe_at = loop.time()
        connection.probe()
        after(_ABANDON_S, self._abandon_calls, connection)
        if self._silence_timer is None:
            self._silence_timer = after(_SILENCE_S_MAX, self._close_if_unresponsive, connection)

    def probe_if_unresponsive(self) -> None:
        """Probe a suspected node, at most once per _PROBE_S."""
        connection = self.connection
        if connection is not None and connection.suspect and (now := connection.loop.time()) >= self._probe_at:
            self._probe_at = now + _PROBE_S
            connection.probe()

    def _close_if_unresponsive(self, connection: Connection) -> None:
        self._silence_timer = None
        if connection.suspect:
            silent = asyncio.get_running_loop().time() - self._suspected_at
            if silent >= _SILENCE_S_MAX * 0.99:
                connection.close(f"no response for {silent:.3g} s")
            else:
                connection.suspect = False
                self.suspect(connection)

    async def status(self, seconds: float) -> dict[str, Any]:
        """Return the node's status, or an entry that marks it as down."""
        asked: Connection | None = None
        try:
            async with asyncio.timeout(seconds):
                if self.connection is None:
                    await self.first_attempt(min(seconds, CONNECT_S))
                if (asked := self.connection) is None:
                    return self._down(self.reason or "no answer", self.cause)
                return {**await asked.status(), "address": self.address, "up": True}
        except TimeoutError:
            if asked is not None:
                self.suspect(asked)
            return self._down(f"no answer within {seconds:g} s", "unreachable")
        except (AuthenticationFailed, PermissionDenied):
            raise
        except PaxosKVError as error:
            return self._down(str(error), cause_of(error))

    def _down(self, reason: str, cause: Cause) -> dict[str, Any]:
        return {"address": self.address, "up": False, "error": self._named(reason), "cause": cause}

    def _named(self, reason: str) -> str:
        """Prefix the reason with the node's address, unless it already has it."""
        return reason if reason.startswith(self.address) else f"{self.address}: {reason}"


def node_timeout_ms(seconds: float) -> int:
    """Return the server-side timeout for a caller that waits `seconds`."""
    margin = _MARGIN_S if seconds > 10 * _MARGIN_S else seconds / 10
    return int((seconds - margin) * 1000) or 1


def _resolve(future: asyncio.Future[T], result: T) -> None:
    if not future.done():
        future.set_result(result)
