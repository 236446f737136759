"""The client's link to one node: connecting, replacing a silent connection, and flow control."""

import asyncio
import collections
import contextlib
import logging
import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from paxoskv.client.nodes import dialing
from paxoskv.client.nodes.causes import Cause, NoAnswer, Unserved, cause_of, explain
from paxoskv.client.nodes.connection import Connection
from paxoskv.client.nodes.credentials import Credentials
from paxoskv.client.nodes.health import CheckedHealth
from paxoskv.client.nodes.identity import ClusterPin
from paxoskv.client.nodes.throttle import Throttle
from paxoskv.client.policy import CHECK_S, Health, State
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
from paxoskv.wire.net.machine import current_machine
from paxoskv.wire.net.names import Name

CONNECT_S: Final = 2.0
"""The limit for each round trip of a connection attempt."""
# When many clients connect at once, a node's queue can be longer than that limit. A client that starts over goes to the
# back, and the node still spends a handshake on the connection that it has left, so nobody would ever be served. The
# limit therefore doubles after each attempt that was accepted and not answered, up to this factor.
_PATIENCE_MAX: Final = 4
_BACKOFF_S_MIN: Final = 0.05
_BACKOFF_S_MAX: Final = 0.5
# A refused password is tried again at this interval, in case the user has been created since.
_LOGIN_RETRY_S: Final = 5.0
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
    """A silent node has sent something."""
    route: Callable[[], None]
    """A leader hint changed, or a connection was lost."""
    refused: Callable[[], None]
    """A node has refused the login."""
    is_connected: Callable[[], bool]
    """Returns whether any link has a connection."""
    resends_writes: bool = True
    """Whether the client's writes survive the closing of their connection."""


_log: Final = logging.getLogger("paxoskv")
# Stay quiet unless the application configures logging.
_log.addHandler(logging.NullHandler())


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
        self.health = CheckedHealth(group, self.wake_all, self._on_stalled)
        self.throttles = Throttle(), Throttle()
        """By `is_read`."""
        self._group = group
        self._hooks = hooks
        self._task: asyncio.Task[None] | None = None
        self._lost = asyncio.Event()
        self._needs_dial = asyncio.Event()
        """Set when the connection is lost or has stalled."""
        self._attempted = asyncio.Event()
        self._attempt_ended = asyncio.Event()
        """Set and cleared at the end of every attempt to connect."""
        self._has_timed_out = False
        """Whether the latest attempt ended without any answer."""
        self._patience = 1
        """The factor by which the next attempt may exceed `CONNECT_S`, once the host has accepted it."""
        self._failed_at = -math.inf
        """When an attempt last ended without a connection, in loop time."""
        self.waiting: collections.deque[asyncio.Future[bool]] = collections.deque()
        """Calls that wait for capacity."""

    def state(self, is_read: bool) -> State:
        """Return the node's state for reads or for writes. Any thread may ask."""
        return self.health.state(self.connection, is_read)

    @property
    def usable(self) -> bool:
        """Whether the node is UP or SLOW."""
        connection = self.connection
        return connection is not None and connection.verified and not (connection.is_silent or connection.leaving)

    @property
    def is_gone(self) -> bool:
        """Whether there is no connection, or a silent one that an attempt to connect has since failed to replace."""
        connection = self.connection
        return connection is None or (connection.is_silent and self._failed_at > connection.heard_at)

    @property
    def calls_max(self) -> int:
        """The number of operations in flight at which further ones must wait."""
        return _IN_FLIGHT_MAX

    @property
    def has_room(self) -> bool:
        """Whether another operation may be sent now."""
        connection = self.connection
        assert connection is not None
        return connection.writable and not connection.leaving and len(connection.in_flight) < _IN_FLIGHT_MAX

    @property
    def is_ready(self) -> bool:
        """Whether the node is not silent and has room."""
        connection = self.connection
        if connection is None or connection.is_silent or connection.leaving:
            return False
        return connection.writable and len(connection.in_flight) < _IN_FLIGHT_MAX

    def start(self) -> None:
        """Connect, now and whenever the connection is lost."""
        self._task = asyncio.get_running_loop().create_task(self._keep_connected(), name=f"paxoskv {self.address}")

    def stop(self) -> None:
        """Stop reconnecting and close the connection. Await `stopped` for completion."""
        self._end_attempt()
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

    def _end_attempt(self) -> None:
        self._attempted.set()
        self._attempt_ended.set()
        self._attempt_ended.clear()

    async def _keep_connected(self) -> None:
        loop, backoff = asyncio.get_running_loop(), _BACKOFF_S_MIN
        while True:
            if self.is_retired:
                await asyncio.sleep(_BACKOFF_S_MAX)
                continue
            began = loop.time()
            try:
                connection = await self._connect()
            except Exception as error:
                # Only this task reconnects, so it must survive any error, such as a resolver that has shut down.
                self._record_failure(error)
                self._failed_at = loop.time()
                backoff = _LOGIN_RETRY_S if isinstance(error, AuthenticationFailed) else backoff
            else:
                self._has_timed_out, self.handshake_s = False, min(self.handshake_s, loop.time() - began)
                self._patience = 1
                await self._adopt(connection)
            self._end_attempt()
            backoff = await self._wait_for_next_dial(backoff)

    async def _wait_for_next_dial(self, backoff: float) -> float:
        """Wait until the connection is lost or has stalled, and then for `backoff`. Returns the next backoff."""
        loop = asyncio.get_running_loop()
        while True:
            if self.connection is not None:
                began = loop.time()
                self._needs_dial.clear()
                await self._needs_dial.wait()
                if loop.time() - began > _BACKOFF_S_MAX:
                    backoff = _BACKOFF_S_MIN
            await asyncio.sleep(backoff * current_machine().rng.uniform(0.5, 1.0))
            if self.connection is None or self.connection.is_silent:
                return min(backoff * 2, _BACKOFF_S_MAX)

    def _record_failure(self, error: Exception) -> None:
        self._has_timed_out = isinstance(error, NoAnswer)
        if isinstance(error, Unserved):
            self._patience = min(2 * self._patience, _PATIENCE_MAX)
        if isinstance(error, AuthenticationFailed):
            self.reason = self.login_error = str(error)
            self.cause = "login"
            self._hooks.refused()
        elif isinstance(error, NotReached):
            self.reason, self.mismatch, self.login_error = str(error), "", ""
            self.cause = cause_of(error)
            if not self._warned and self.connection is None:
                self._warned = True
                rest = "calls wait for it" if len(self._group) == 1 else "using the other nodes meanwhile"
                _log.log(logging.INFO if self.is_discovered else logging.WARNING, "%s; %s", self.reason, rest)
        else:
            self.reason = f"{self.address}: {type(error).__name__}: {error}"
            self.cause = "unreachable"

    async def _adopt(self, connection: Connection) -> None:
        """Start using a new connection, unless the silent connection that it replaces has answered meanwhile."""
        try:
            if self.connection is not None:
                await self._close_if_still_silent(self.connection, connection)
        except asyncio.CancelledError:
            connection.close()
            raise
        if self.connection is not None:
            connection.close()
        elif connection.closed:  # It may have closed before this task resumed.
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
            if not connection.verified:
                connection.loop.call_later(CONNECT_S, self._probe_while_unverified, connection)

    def _probe_while_unverified(self, connection: Connection) -> None:
        """Probe a node that has not announced its cluster id. It gets no requests that would reveal a dead path."""
        if connection is self.connection and not connection.closed and not connection.verified:
            connection.probe()
            self.health.watch(connection)
            connection.loop.call_later(CONNECT_S, self._probe_while_unverified, connection)

    async def _close_if_still_silent(self, old: Connection, new: Connection) -> None:
        """Give the old connection, which has the pending requests, time to answer: a resumed node answers on both."""
        heard_at, can_resend = old.heard_at, self._hooks.resends_writes and old.takes_ids
        # After an outage, TCP's next retransmission can be as far away as the outage was long.
        grace_s = CHECK_S if can_resend or not old.in_flight else self.health.quiet_s(old)
        for _ in range(2):  # In two parts, so that the sockets are read after a pause of this process.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(grace_s / 2):
                    await self._lost.wait()
        if self.connection is old and old.is_silent and old.heard_at == heard_at and not new.closed:
            old.close("the connection was silent, although the node answered a new one")
            await self._lost.wait()

    def _on_stalled(self) -> None:
        if (connection := self.connection) is None:
            return
        if len(self._group) > 1:  # With no other node to go to, waiting is better than starting over.
            connection.abandon_calls()
        # A node that has stopped reading, because it has too many of this connection's requests, looks silent too. A
        # new connection would get around its limit.
        is_throttled = connection.owed >= _IN_FLIGHT_MAX * 0.9
        if connection.is_silent and not is_throttled:
            self._needs_dial.set()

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
                return await dialing.open_connection(
                    host,
                    self.port,
                    seconds,
                    self._on_lost,
                    self.address,
                    self._pin.cluster_id,
                    self._credentials,
                    self.host,
                    self.is_discovered,
                    self._patience,
                )
            except NotReached as error:
                # A rejection says more than a later address at which nothing listens.
                if cause_of(failure) == "unreachable":
                    failure = error
        raise failure

    def _on_lost(self, connection: Connection, reason: str) -> None:
        if self.connection is connection:
            self.connection = None
            self._hooks.route()
            self.reason, self.cause = self._named(reason), connection.cause
            self._lost.set()
            self._needs_dial.set()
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

        Raises Unavailable after `seconds`.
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
            if connection is not None and loop.time() - connection.heard_at > seconds / 2:
                self.health.mark_silent(connection)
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

    async def call[T](self, name: str, request: object, result_type: type[T], fails_over: bool) -> T:
        """Run a named call. With `fails_over`, raise NotReached if the node stays silent."""
        connection = self._serving_connection()
        self.health.watch(connection)
        return await connection.call(name, request, result_type, fails_over)

    async def stand_by[T](self, name: str, request: object, result_type: type[T]) -> T:
        """Run a named call that only backs up one on another node, and so is not worth probes.

        If other requests find the node silent, it raises NotReached. Otherwise only the caller's timeout ends the wait.
        """
        return await self._serving_connection().call(name, request, result_type, fails_over=True, is_standby=True)

    def _serving_connection(self) -> Connection:
        connection = self.connection
        if connection is None or not connection.verified or connection.leaving:
            raise NotReached(self.reason or f"{self.address}: the node is not serving")
        return connection

    def notify(self, name: str, request: object) -> None:
        """Send a named call if the node is connected, and ignore its reply."""
        if (connection := self.connection) is not None and connection.verified:
            connection.send_frame((wire.CALL, connection.next_id(), name, framing.encode(request)))

    async def status(self, seconds: float) -> dict[str, Any]:
        """Return the node's status, or an entry that marks it as down."""
        asked: Connection | None = None
        try:
            async with asyncio.timeout(seconds):
                while self.connection is None and self._may_yet_connect():
                    await self._attempt_ended.wait()
                if (asked := self.connection) is None:
                    return self._down(self.reason or "no answer", self.cause)
                self.health.watch(asked)
                return {**await asked.status(), "address": self.address, "up": True}
        except TimeoutError:
            if asked is not None and asked.loop.time() - asked.heard_at > seconds / 2:
                self.health.mark_silent(asked)
            if asked is None and self.reason:
                return self._down(self.reason, self.cause)
            return self._down(f"no answer within {seconds:g} s", "unreachable")
        except AuthenticationFailed, PermissionDenied:
            raise
        except PaxosKVError as error:
            return self._down(str(error), cause_of(error))

    def _may_yet_connect(self) -> bool:
        """Whether connecting may still succeed. If no node answers, the delay may be in the client's own network."""
        if self.health not in self._group:
            return False
        is_slow = self._name.is_resolving or (self._has_timed_out and not self._hooks.is_connected())
        return is_slow or not self._attempted.is_set()

    def _down(self, reason: str, cause: Cause) -> dict[str, Any]:
        return {"address": self.address, "up": False, "error": self._named(reason), "cause": cause}

    def _named(self, reason: str) -> str:
        """Prefix the reason with the node's address, unless it already has it."""
        return reason if reason.startswith(self.address) else f"{self.address}: {reason}"


def node_timeout_ms(seconds: float) -> int:
    """Return the server-side timeout for a caller that waits `seconds`."""
    margin = _MARGIN_S if seconds > 10 * _MARGIN_S else seconds / 10
    return int((seconds - margin) * 1000) or 1


def _resolve[T](future: asyncio.Future[T], result: T) -> None:
    if not future.done():
        future.set_result(result)
