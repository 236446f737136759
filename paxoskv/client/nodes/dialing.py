"""Opens a connection to one node: TCP, TLS, the protocol handshake and the login."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from typing import Final, cast

from paxoskv.client.nodes.causes import ConnectionFailed, NoAnswer, Unserved, cause_of, explain
from paxoskv.client.nodes.connection import Connection
from paxoskv.client.nodes.credentials import Credentials
from paxoskv.client.nodes.receiving import ReceivingProtocol
from paxoskv.core.errors import NotReached, Overloaded, PaxosKVError, ProtocolError
from paxoskv.wire import client as wire
from paxoskv.wire.security.tls_stream import TlsStream

# The timeout of a login. It is long because a node hashes passwords one at a time, so a login may have to queue.
_LOGIN_S: Final = 10.0
# The number of checks in a round trip's time limit. It exceeds the event-loop iterations that a round trip needs.
_CHECKS: Final = 8
# The first release answers a HELLO with this, and names no remedy.
_VERSION_3_REFUSAL: Final = "this node speaks version 3 of the client protocol"


class _TlsStream(TlsStream, ReceivingProtocol):
    """A TLS transport whose session, unlike asyncio's, a blocking caller can borrow (see `blocking.loan`)."""


class _RoundTripLimit:
    """A timeout that is counted in checks and not in seconds, so that a starved process does not blame the node.

    The event loop reads its sockets between any two checks, however late they are.
    """

    def __init__(self, seconds: float, patience: int) -> None:
        """Each round trip but the first gets `patience` times `seconds`."""
        self._later_checks = patience * _CHECKS
        self._loop = asyncio.get_running_loop()
        self._interval_s = seconds / _CHECKS
        self._timeout = asyncio.timeout(None)
        self._timer: asyncio.TimerHandle

    @contextlib.asynccontextmanager
    async def enforced(self) -> AsyncIterator[None]:
        """Raise TimeoutError if a round trip of the block exceeds the limit."""
        async with self._timeout:
            self._check(_CHECKS, self._loop.time())
            try:
                yield
            finally:
                self._timer.cancel()

    def restart(self) -> None:
        """Give the next round trip the whole time."""
        self._timer.cancel()
        if not self._timeout.expired():
            self._timeout.reschedule(None)
        self._check(self._later_checks, self._loop.time())

    def _check(self, checks_left: int, due: float) -> None:
        if checks_left:
            # Small delays are made up for, so that a process that is only busy leaves a dead path on time.
            due = max(due + self._interval_s, self._loop.time() + self._interval_s / 4)
            self._timer = self._loop.call_at(due, self._check, checks_left - 1, due)
        else:
            self._timeout.reschedule(self._loop.time())


async def open_connection(
    host: str,
    port: int,
    timeout_s: float,
    on_lost: Callable[[Connection, str], None],
    name: str = "",
    cluster_id: str = "",
    credentials: Credentials | None = None,
    server_name: str = "",
    is_discovered: bool = False,
    patience: int = 1,
) -> Connection:
    """Connect, negotiate the protocol version and log in. Raises NotReached or AuthenticationFailed.

    `timeout_s` applies to each round trip before the login, so that a long path is not taken for a dead node.
    `patience` multiplies it once the host has accepted the connection.
    `name` replaces the address in messages. With `cluster_id`, a node of another cluster rejects all requests.
    `credentials` default to the environment's. The certificate must match `server_name`, or else `host`.
    `is_discovered` means that the user did not give this address, so the node must show `cluster_id` for a login.
    """
    credentials = credentials or Credentials.resolve()
    tls = await credentials.tls_context()
    loop = asyncio.get_running_loop()
    address = name or (f"[{host}]:{port}" if ":" in host else f"{host}:{port}")
    limit = _RoundTripLimit(timeout_s, patience)
    is_accepted = False

    async def dial() -> Connection:
        nonlocal is_accepted
        dialed = Connection(address, on_lost, wire.pack_hello(cluster_id, credentials.is_status_only))
        stream = None
        if tls is not None:
            stream = _TlsStream(tls, lambda: cast(asyncio.Protocol, dialed), server_name=server_name or host)
        await loop.create_connection(lambda: stream or dialed, host, port)
        is_accepted = True
        limit.restart()
        if stream is None:
            return dialed
        try:
            failure = await stream.handshake
        except BaseException:
            stream.abort()
            raise
        if failure:
            if not stream.has_received:
                # Closing without a byte is no TLS problem: a proxy or a published port does so when its node is down.
                raise ConnectionFailed(f"{address}: {failure}")
            raise ConnectionFailed(f"{address}: TLS failed: {failure.removeprefix('TLS failed: ')}", "tls")
        limit.restart()
        return dialed

    connection: Connection | None = None
    try:
        async with limit.enforced():
            connection = await dial()
            await connection.handshake
    except TimeoutError:
        reason = f"it did not answer within {timeout_s * (patience if is_accepted else 1):.1f} s"
        if connection is not None:
            connection.close(reason)
        raise (Unserved if is_accepted else NoAnswer)(f"{address}: {reason}") from None
    except ProtocolError as error:
        assert connection is not None
        if _VERSION_3_REFUSAL in str(error):
            raise ConnectionFailed(f"{address}: {wire.NODE_TOO_OLD}", "refused") from None
        has_remedy = wire.FULL in str(error) or "TLS" in str(error)
        advice = "" if has_remedy else "; check that this is the client port of a paxoskv node of this version"
        raise ConnectionFailed(f"{address}: {error}{advice}", connection.cause) from None
    except OSError as error:
        raise NotReached(f"{address}: {explain(error)}") from None
    except asyncio.CancelledError:
        if connection is not None:
            connection.close()
        raise
    assert connection.hello is not None
    if not set(wire.NODE_CAPABILITIES).issubset(connection.hello.capabilities):
        connection.close()
        raise ConnectionFailed(f"{address}: {wire.NODE_TOO_OLD}", "refused")
    if connection.probes.round_trip_s > timeout_s:
        # This process has read the HELLO late. Measure again, because a long round trip delays failover.
        connection.probes.round_trip_s = timeout_s
        connection.probe()
    # A node of another cluster never gets the password.
    if credentials.user and (not cluster_id or connection.hello.cluster_id in ("", cluster_id)):
        if is_discovered and not connection.hello.cluster_id:
            connection.close()
            raise ConnectionFailed(f"{address}: the node has no cluster id yet, so no login was sent", "refused")
        await _log_in(connection, credentials)
    return connection


async def _log_in(connection: Connection, credentials: Credentials) -> None:
    try:
        async with asyncio.timeout(_LOGIN_S):
            await connection.call("login", (credentials.user, credentials.password), type(None))
    except BaseException as error:
        connection.close(str(error) or "the login did not finish")
        if isinstance(error, TimeoutError):
            raise NoAnswer(f"{connection.address}: the login timed out") from None
        if isinstance(error, PaxosKVError) and error.retryable:
            # Overloaded counts as a login problem, because that is how a node reports a lockout after failed logins.
            cause = "login" if isinstance(error, Overloaded) else cause_of(error)
            raise ConnectionFailed(str(error), cause) from None
        raise
