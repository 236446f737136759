"""The link to one peer: reconnection, failure detection and backpressure.

Each node dials every other node, and sends on that connection. The recipient answers only with receipts, which count
the bytes that it has read.

A connection is judged by its progress, which the peer reports in receipts (`outgoing`). One that makes progress is kept
however slow it is. One that makes none has stalled, but time alone cannot tell whether the peer, the path or only this
connection is at fault. The link therefore dials a spare connection beside it, and uses whichever answers:

    Cause                                  Answers first    Result
    Congestion, or a peer that was paused  The old one      The spare is closed, and nothing is lost
    A firewall or NAT forgot it            The spare        The spare replaces it, and the engine retransmits
    A path that drops large packets        The spare        The same, and `path_mtu` finds the cause
    A partition or a dead host             Neither          The peer becomes "silent", and then "down"
"""

import asyncio
import contextlib
import math
import os
from typing import Any, Final, NamedTuple

from paxoskv.core.address import Address
from paxoskv.core.errors import ProtocolError
from paxoskv.server.context import NodeContext
from paxoskv.server.monitoring.repeats import Repeats
from paxoskv.server.peers.node_interface import PeerHost
from paxoskv.server.peers.outgoing import Outgoing
from paxoskv.server.peers.path_mtu import PathMtu
from paxoskv.wire import checksums, peer
from paxoskv.wire.net.names import Name
from paxoskv.wire.peer_refusal import Incompatible, Refusal

_BACKOFF_S_MIN: Final = 0.05
_BACKOFF_S_MAX: Final = 2.0
# Each reconnection causes heartbeats, which end the backoff. A link that keeps damaging them would occupy both nodes.
_DAMAGE_PAUSE_S: Final = 0.1
_CONNECT_TIMEOUT_S: Final = 2.0
# Time without progress after which a spare connection is dialed. It doubles with each stall, so that a lossy link gets
# to finish its large frames, and returns to the minimum after a calm period.
_STALL_S_MIN: Final = 0.5
_STALL_S_MAX: Final = 4.0
_CALM_S: Final = 30.0
# In Paxos mode, large proposals skip a peer that lags this much while a majority keeps up. They would only delay its
# votes; hinted handoff fills the gaps.
_LAG_S_MAX: Final = 0.25
_SMALL_BYTES: Final = 4096
# Covers the next receipt and the peer's reply. Clients wait this much longer for a node that is cut off in a transfer.
_TRANSFER_GAP_S: Final = 0.3
# Counted in checks rather than seconds, so that a pause of this node does not make it suspect its peers.
_SUSPECT_CHECKS: Final = 4
# Reconnect after this many silent checks, since a new connection may take a working route.
_RECONNECT_CHECKS: Final = 14
# Reconnect when the peer has reported for this many checks that it receives nothing. A single report may be stale.
_UNHEARD_CHECKS: Final = 3
_LONG_SILENT: Final = "the peer has been silent for several seconds; check that it can reach this node's peer port"
_REPLACED: Final = "the connection stalled, but a new one works"


class PeerTarget(NamedTuple):
    """A peer's id and the address to dial."""

    id: int
    peer: Address


class PeerLink:
    """Maintains the outgoing connection to one peer."""

    def __init__(self, context: NodeContext, host: PeerHost, target: PeerTarget) -> None:
        self._context = context
        self._host = host
        self.target = target
        self._name = Name(target.peer.host)
        self._connection: Outgoing | None = None
        self._spare: Outgoing | None = None
        """The replacement for a stalled connection, until `run` takes it."""
        self._stall_s = _STALL_S_MIN
        self._stalled_at = -math.inf
        self.path = PathMtu(context, target.id, self._open_another)
        self._incarnation = 0
        """The incarnation of the connected peer."""
        self._dialing: asyncio.Timeout | None = None
        """Cancels the current connection attempt."""
        self._wakeup = asyncio.Event()
        self._frame_bytes_max = context.config.limits.frame_bytes_max
        self._header: peer.Header | None = None
        """The last frame's header, which is usually reused."""
        self.partial_frame_at = -math.inf
        """When a part of a slow frame last arrived from the peer."""
        self.dropped_frames = 0
        self.sent_frames = 0
        self.reason = "not connected yet"
        self._is_damage_repeated = False
        """Whether one of a series of damaged frames ended the last connection. Reconnecting is then not logged."""
        self.refusal = ""
        """The peer's reason, if it refused the latest handshake."""
        self.cause = Refusal()
        """Why the latest handshake failed, whichever side refused it. It has no kind if that is unknown."""
        self.attempted = asyncio.Event()
        """Set once the first connection attempt has succeeded or failed."""
        self.version = 0
        self.capabilities: tuple[str, ...] = ()
        """The negotiated protocol version and the peer's capabilities, as of the latest handshake."""
        self.silent_checks = 0
        """Liveness checks since data last arrived from the peer."""
        self._unheard_checks: int | None = None
        """Liveness checks since the peer began to report that it receives nothing, or None."""

    @property
    def state(self) -> str:
        """One of "up", "down" and "silent" (connected but unresponsive)."""
        return "down" if self._connection is None else "silent" if self.silent_checks > _SUSPECT_CHECKS else "up"

    @property
    def up(self) -> bool:
        """Whether the peer is connected and responsive."""
        return self.state == "up"

    @property
    def is_overdue(self) -> bool:
        """Whether the peer still counts as up, but has missed a heartbeat."""
        return self.up and self.silent_checks > 1

    @property
    def is_transferring(self) -> bool:
        """Whether a large message to or from the peer has just made progress."""
        sent_at = -math.inf if self._connection is None else self._connection.transferred_at
        return self._context.now() < max(sent_at, self.partial_frame_at) + _TRANSFER_GAP_S

    def check_liveness(self) -> None:
        """Run the failure detector once per heartbeat interval. TCP does not detect a paused peer or a stuck tunnel."""
        connection = self._connection
        if connection is None:
            return
        self.silent_checks += 1
        # Receipts overrule both signs below: heartbeats may be stale, and silence concerns the other direction.
        is_delivering = connection.stalled_s() < self._stall_s
        if is_delivering:
            self._unheard_checks = None
            self.path.pad_if_due(connection)
        elif self._unheard_checks is not None:
            self._unheard_checks += 1
            if self._unheard_checks > _UNHEARD_CHECKS:
                connection.abort("the peer receives nothing from this node")
                return
        if self.silent_checks > _RECONNECT_CHECKS and not is_delivering:
            connection.abort(_LONG_SILENT)
        elif self.silent_checks == _SUSPECT_CHECKS + 1:
            self.reason = "the peer is connected but sends nothing"
            self._context.log.warning("peer silent", peer=self.target.id, address=self.target.peer, reason=self.reason)
            self._host.on_unreachable(self.target.id)

    def record_heartbeat(self, hears: bool) -> None:
        """Record whether the peer reports that it receives this node's data."""
        self._unheard_checks = None if hears else self._unheard_checks or 0
        if self._connection is None:
            self.wake()

    def record_activity(self) -> None:
        """Record that data has arrived from the peer."""
        was_silent = self.state == "silent"
        self.silent_checks = 0
        if was_silent:
            self.reason = ""
            self._context.log.info("peer heard again", peer=self.target.id)
            self._host.on_reachable(self.target.id)

    @property
    def is_writable(self) -> bool:
        """Whether the link is connected and free of backpressure."""
        return self._connection is not None and not self._connection.is_blocked

    def send(self, messages: list[Any]) -> None:
        """Send one iteration's messages, or drop them if the peer is down or too far behind."""
        connection = self._connection
        if connection is None:
            self.dropped_frames += 1
            return
        context = self._context
        incarnation = self._host.incarnation_of(self.target.id)
        header = self._header
        if header is None or header.recipient_incarnation != incarnation:
            header = self._host.hello().header_for(incarnation)
            self._header = header
        transport = connection.transport
        encoded = [*map(context.codec.encode, messages)]
        if (
            connection.is_blocked
            and connection.lag_s(context.now()) > _LAG_S_MAX
            and self._host.can_skip(self.target.id)
        ):
            kept = [
                each
                for message, each in zip(messages, encoded, strict=True)
                if len(each) <= _SMALL_BYTES or type(message) is not context.codec.shared
            ]
            self.dropped_frames += len(kept) < len(encoded)
            if not kept:
                return
            encoded = kept
        for frame in peer.pack_frames(header, encoded, self._frame_bytes_max):
            # A write can find the connection broken, long before the loop calls connection_lost; uvloop then raises
            # on the next write.
            if transport.is_closing() or (connection.is_blocked and connection.is_stuck(context.now())):
                self.dropped_frames += 1
            else:
                self.sent_frames += 1
                connection.write(frame)

    def send_if_writable(self, frame: bytes) -> None:
        """Send a frame that its sender repeats, such as a heartbeat, unless it would have to queue."""
        if self.is_writable and self._connection is not None and not self._connection.transport.is_closing():
            self._connection.write(frame)

    def wake(self) -> None:
        """Connect now instead of waiting for the backoff."""
        self._wakeup.set()

    def set_address(self, address: Address) -> None:
        """Use this address for later connections."""
        if address != self.target.peer:
            self.target, self._name = PeerTarget(self.target.id, address), Name(address.host)
            self.wake()

    def record_restart(self, incarnation: int) -> None:
        """Drop connections and attempts that predate the peer's restart. After a power cut they would hang for
        seconds."""
        if self._connection is not None:
            if self._incarnation != incarnation:
                self._connection.abort("the peer has restarted")
        elif self._dialing is not None and not self._dialing.expired():
            self._dialing.reschedule(0)

    async def run(self) -> None:
        """Connect and reconnect until cancelled."""
        testing = self._context.spawn(self.path.run())
        try:
            await self._stay_connected()
        finally:
            testing.cancel()
            if self._spare is not None:
                self._spare.transport.abort()

    async def _stay_connected(self) -> None:
        backoff, failures, damage = _BACKOFF_S_MIN, Repeats(), Repeats()
        while True:
            self._wakeup.clear()
            reason, refusal, cause = "", "", Refusal()
            connection = self._take_spare()
            try:
                connection = connection or await self._dial()
                self.version, hello = await self._shake_hands(connection)
                self._connection = connection
                backoff, failures = _BACKOFF_S_MIN, Repeats()
                self._connected(hello)
                reason = await self._wait_until_lost(connection)
            except TimeoutError:
                reason = f"no answer within {_CONNECT_TIMEOUT_S:.0f} s"
            except peer.Refused as error:
                refusal, cause = str(error), error.refusal
                reason = f"the peer refused: {refusal}"
                if isinstance(error, peer.IdTaken):
                    self._host.on_id_taken(error.witness)
            except Incompatible as error:
                reason, cause = str(error), error.refusal
            except ProtocolError as error:
                reason = str(error)
            except OSError as error:
                reason = error.strerror or str(error)
            finally:
                if connection is not None and connection is not self._connection:
                    connection.transport.abort()
            self.refusal, self.cause = refusal, cause
            self.attempted.set()
            was_up = self._connection is not None
            self._connection = None
            if was_up:
                self._host.on_unreachable(self.target.id)
            previous, self.reason = self.reason, reason
            is_damage = reason == checksums.MISMATCH
            repeats = damage if is_damage else failures
            is_new = repeats.record_failure(str(self.target.peer), reason, self._context.now())
            self._is_damage_repeated = is_damage and not is_new
            if is_new and reason != previous:
                self._context.log.warning(
                    "peer lost" if was_up else "peer not connected",
                    peer=self.target.id,
                    address=self.target.peer,
                    reason=reason,
                )
            if self._is_damage_repeated:
                await asyncio.sleep(_DAMAGE_PAUSE_S)
            if self._spare is None:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(backoff * self._context.machine.rng.uniform(0.5, 1.0)):
                        await self._wakeup.wait()
                backoff = min(backoff * 2, _BACKOFF_S_MAX)

    def _take_spare(self) -> Outgoing | None:
        spare, self._spare = self._spare, None
        return spare

    async def _wait_until_lost(self, connection: Outgoing) -> str:
        """Return the reason why the connection ended."""
        watching = self._context.spawn(self._replace_when_stalled(connection))
        try:
            return await connection.lost
        finally:
            watching.cancel()

    async def _replace_when_stalled(self, connection: Outgoing) -> None:
        while self._spare is None:
            if self._context.now() - self._stalled_at > _CALM_S:
                self._stall_s = _STALL_S_MIN
            if (left_s := self._stall_s - connection.stalled_s()) > 0:
                await asyncio.sleep(max(left_s, _BACKOFF_S_MIN))
                continue
            self._spare = await self._race_spare(connection)
            self._stalled_at, self._stall_s = self._context.now(), min(2 * self._stall_s, _STALL_S_MAX)
        self.path.suspect()
        connection.discard(_REPLACED)

    async def _race_spare(self, stalled: Outgoing) -> Outgoing | None:
        """Return a new connection that has answered, or None if the stalled one makes progress first."""
        delivered_bytes = stalled.delivered_bytes
        while stalled.delivered_bytes == delivered_bytes:
            spare = await self._open_another()
            if spare is None:
                await asyncio.sleep(_STALL_S_MIN)
                continue
            is_needed = False
            try:
                # A peer that resumes from a pause answers both connections, in any order.
                await asyncio.sleep(spare.handshake_s + _BACKOFF_S_MIN)
                is_needed = stalled.delivered_bytes == delivered_bytes and not spare.lost.done()
            finally:
                if not is_needed:
                    spare.transport.abort()
            if is_needed:
                return spare
        return None

    async def _open_another(self) -> Outgoing | None:
        """Return an additional connection, or None. Only the main connection's failures are reported."""
        connection, is_open = None, False
        try:
            with contextlib.suppress(OSError, ProtocolError):
                connection = await self._connect()
                await self._shake_hands(connection)
                is_open = True
        finally:
            if connection is not None and not is_open:
                connection.transport.abort()
        return connection if is_open else None

    async def _shake_hands(self, connection: Outgoing) -> tuple[int, peer.PeerHello]:
        """Wait for the peer's handshake and check it. Raises TimeoutError or ProtocolError."""
        async with asyncio.timeout(_CONNECT_TIMEOUT_S):
            version, hello = await connection.handshake
        self._context.check_certificate(connection.transport, hello.node)
        try:
            self._host.check_hello(hello, expected=self.target.id)
        except peer.Refused as error:
            # This node refuses the peer, not the reverse.
            raise Incompatible(str(error), error.refusal.kind, error.refusal.node) from None
        return version, hello

    def _connected(self, hello: peer.PeerHello) -> None:
        self._incarnation, self._unheard_checks = hello.incarnation, None
        self.capabilities, self.refusal, self.cause = hello.capabilities, "", Refusal()
        self.attempted.set()
        if self.state == "silent":
            # The incoming direction is a separate connection and may still be broken.
            self.silent_checks = _SUSPECT_CHECKS + 1
            self.reason = _LONG_SILENT
        else:
            self.silent_checks = 0
            self.reason = ""
            if not self._is_damage_repeated:
                self._context.log.info("peer connected", peer=hello.node, incarnation=hello.incarnation)
        self._host.on_connected(hello)

    def close(self) -> None:
        """Close the connection after flushing its output."""
        if self._connection is not None:
            self._connection.transport.close()

    def _new_connection(self) -> Outgoing:
        return Outgoing(self._context, self._host, self.target.id)

    async def _dial(self) -> Outgoing:
        """Connect, starting over if the peer restarts meanwhile."""
        while True:
            dialing = self._dialing = asyncio.timeout(None)
            try:
                async with dialing:
                    return await self._connect()
            except TimeoutError:
                if not dialing.expired():
                    raise
            finally:
                self._dialing = None

    async def _connect(self) -> Outgoing:
        """Connect to one of the peer's addresses. Raises OSError with the reasons."""
        name, port = self.target.peer
        reasons: list[str] = []
        for host, seconds in await self._name.attempts(_CONNECT_TIMEOUT_S):
            try:
                async with asyncio.timeout(seconds):
                    return await self._context.tls.dial(self._new_connection, host, port)
            except OSError as error:
                reason = os.strerror(error.errno) if error.errno else "no answer"
                reasons.append(reason if host == name else f"{host}: {reason}")
        # Sorted, because name servers shuffle addresses, and each new reason is logged.
        raise OSError("; ".join(sorted(reasons)))
