"""The peer port: one connection for each direction between two nodes.

Each node connects to every other one and sends on that connection; what it receives comes on the connections that
others made. So a link is simplex, needs no rule about who dials, and a partition in one direction is just that.
"""

import asyncio
import contextlib
import os
import random
from typing import TYPE_CHECKING, Any, Final, cast

from paxoskv.core.errors import ProtocolError
from paxoskv.net.names import Name
from paxoskv.net.sockets import give_up_soon, keep_alive, keep_little
from paxoskv.server.config import NodeConfig
from paxoskv.wire import framing, peer

if TYPE_CHECKING:
    from paxoskv.server.node import Node

_BACKOFF_S_MIN: Final = 0.05
_BACKOFF_S_MAX: Final = 2.0
_CONNECT_TIMEOUT_S: Final = 2.0
_HELLO_S_MAX: Final = 5.0
# Connections of which nobody knows yet whose they are; past it the oldest goes. Peers say HELLO at once, and files are
# few.
_STRANGERS_MAX: Final = 32
_SILENT: Final = f"it has not said who it is for {_HELLO_S_MAX:g} s"
# A peer that takes nothing for so long, or has so much to take: what comes on top is dropped. Paxos allows loss, the
# quorum goes on; and a node that was paused has less to catch up with when it wakes, while its repair runs beside the
# load. The kernel takes what it can send in gulps, on a link of 100 Mbit/s some tenths of a second apart.
_BLOCKED_S_MAX: Final = 0.5
_BLOCKED_BYTES: Final = 256 * 1024
_QUEUE_BYTES_MAX: Final = 32 * 1024 * 1024
# A leaderless cluster goes on without who is so far behind, if the others are a majority. Large proposals would only
# make its votes and answers later still: what it misses it gets as its link allows.
_LAG_S_MAX: Final = 0.25
_SMALL_BYTES: Final = 4096
# What it has taken in less time says nothing of how fast it is.
_GULP_S: Final = 0.05
# A frame that takes so long keeps its sender's next ones from being heard, and its questions from being answered, for
# about as long as anybody waits for that.
_PARTIAL_S: Final = 0.005
# Counted in looks and not in seconds, so that a node which did not run itself blames nobody for that.
_QUIET_LOOKS_MAX: Final = 4
# After so many the connection is given up for a new one, which may find a way where this one is stuck.
_SILENT_LOOKS_MAX: Final = 14
# The same where the peer says that nothing comes. Not at once: who was paused reads that of the past.
_UNHEARD_LOOKS_MAX: Final = 3
_LONG_SILENT: Final = "nothing has come from it for long; see that it can reach this node's peer port"
_UNACKNOWLEDGED: Final = (
    "it takes nothing of what is sent; if that recurs while new connections succeed, see that large packets pass (MTU)"
)


class PeerLink:
    """The way to one peer: connects, says HELLO, sends, and connects again."""

    def __init__(self, node: "Node", target: NodeConfig) -> None:
        self._node = node
        self.target = target
        self._name = Name(target.peer.host)
        self._connection: _Outgoing | None = None
        self._incarnation = 0
        """Of the peer, to which the connection leads."""
        self._dialing: asyncio.Timeout | None = None
        """Ends the attempt to connect that is under way."""
        self._wakeup = asyncio.Event()
        self._frame_bytes_max = node.limits.frame_bytes_max
        self._header: peer.Header | None = None
        """Of the last frame; the next one's is mostly the same."""
        self.dropped_frames = 0
        self.sent_frames = 0
        self.reason = "not connected yet"
        self.quiet_looks = 0
        """How often `look` was called since anything came from the peer;"""
        self._unheard_looks: int | None = None
        """and since it says that nothing comes from here, if it does."""

    @property
    def state(self) -> str:
        """One of "up", "down" and "silent", which is: connected, and nothing comes from it."""
        return "down" if self._connection is None else "silent" if self.quiet_looks > _QUIET_LOOKS_MAX else "up"

    @property
    def up(self) -> bool:
        """Connected, introduced to each other, and heard of."""
        return self.state == "up"

    def look(self) -> None:
        """To be called as often as peers say `Kept`. TCP knows nothing of a paused peer, or of a stuck tunnel."""
        connection = self._connection
        if connection is None:
            return
        self.quiet_looks += 1
        if self._unheard_looks is not None:
            self._unheard_looks += 1
            if self._unheard_looks > _UNHEARD_LOOKS_MAX:
                connection.give_up("it hears nothing from this node")
                return
        if self.quiet_looks > _SILENT_LOOKS_MAX:
            connection.give_up(_LONG_SILENT)
        elif self.quiet_looks == _QUIET_LOOKS_MAX + 1:
            self.reason = "nothing comes from it, though the connection stands"
            self._node.log.warning("peer silent", peer=self.target.id, address=self.target.peer, reason=self.reason)
            self._node.peer_lost(self.target.id)

    def told(self, hears: bool) -> None:
        """The peer says whether anything comes from this node."""
        self._unheard_looks = None if hears else self._unheard_looks or 0
        if self._connection is None:
            self.wake()

    def heard(self) -> None:
        """Something has come from the peer."""
        was_silent = self.state == "silent"
        self.quiet_looks = 0
        if was_silent:
            self.reason = ""
            self._node.log.info("peer heard again", peer=self.target.id)
            self._node.peer_returned(self.target.id)

    @property
    def keeps_up(self) -> bool:
        """What is sent now leaves now."""
        return self._connection is not None and not self._connection.is_blocked

    def send(self, messages: list[Any]) -> None:
        """Send one turn's messages, or drop them when the peer is not there or does not keep up."""
        connection = self._connection
        if connection is None:
            self.dropped_frames += 1
            return
        node = self._node
        incarnation = node.acquaintances.incarnations.get(self.target.id, 0)
        header = self._header
        if header is None or header.recipient_incarnation != incarnation:
            header = peer.Header(node.cluster, node.epoch, node.id, node.incarnation, incarnation)
            self._header = header
        transport = connection.transport
        encoded = [node.codec.encode(message) for message in messages]
        if connection.is_blocked and connection.lag_s(node.now()) > _LAG_S_MAX and node.can_spare(self):
            kept = [
                each
                for message, each in zip(messages, encoded, strict=True)
                if len(each) <= _SMALL_BYTES or type(message) is not node.codec.shared
            ]
            self.dropped_frames += len(kept) < len(encoded)
            if not kept:
                return
            encoded = kept
        for frame in peer.pack_frames(header, encoded, self._frame_bytes_max):
            # A write can find the connection broken, long before the loop calls connection_lost; uvloop raises at the
            # next write then.
            if transport.is_closing() or (connection.is_blocked and connection.is_stuck(node.now())):
                self.dropped_frames += 1
            else:
                self.sent_frames += 1
                connection.written_bytes += len(frame)
                transport.write(frame)

    def tell(self, frame: bytes) -> None:
        """Send something that only matters if it comes at once."""
        if self.keeps_up and self._connection is not None and not self._connection.transport.is_closing():
            self._connection.transport.write(frame)

    def wake(self) -> None:
        """The peer was heard of: connect now rather than when the back-off ends."""
        self._wakeup.set()

    def restarted(self, incarnation: int) -> None:
        """The peer was started anew. After a power cut TCP does not know that, nor that it may be elsewhere now: what
        leads to its former self, or was dialed while it was gone, would keep its answers from it for seconds."""
        if self._connection is not None:
            if self._incarnation != incarnation:
                self._connection.give_up("it was started again")
        elif self._dialing is not None and not self._dialing.expired():
            self._dialing.reschedule(0)

    async def run(self) -> None:
        """Keep the link up, for ever."""
        backoff = _BACKOFF_S_MIN
        while True:
            self._wakeup.clear()
            reason = ""
            connection: _Outgoing | None = None
            try:
                connection = await self._dial()
                async with asyncio.timeout(_CONNECT_TIMEOUT_S):
                    hello = await connection.introduced
                self._node.acquaintances.check(hello, expected=self.target.id)
                self._connection = connection
                backoff = _BACKOFF_S_MIN
                self._connected(hello)
                reason = await connection.lost
            except TimeoutError:
                reason = f"no answer within {_CONNECT_TIMEOUT_S:.0f} s"
            except ProtocolError as error:
                reason = str(error)
            except OSError as error:
                reason = error.strerror or str(error)
            was_up = self._connection is not None
            self._connection = None
            if connection is not None:
                connection.transport.abort()
            if was_up:
                self._node.peer_lost(self.target.id)
            if reason != self.reason:
                # Once for each new reason, not for every try.
                self.reason = reason
                self._node.log.warning(
                    "peer lost" if was_up else "peer not connected",
                    peer=self.target.id,
                    address=self.target.peer,
                    reason=reason,
                )
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(backoff * random.uniform(0.5, 1.0)):
                    await self._wakeup.wait()
            backoff = min(backoff * 2, _BACKOFF_S_MAX)

    def _connected(self, hello: peer.PeerHello) -> None:
        self._incarnation, self._unheard_looks = hello.incarnation, None
        if self.state == "silent":
            # That the way there works says nothing of the way back, which is another connection.
            self.quiet_looks = _QUIET_LOOKS_MAX + 1
            self.reason = _LONG_SILENT
        else:
            self.quiet_looks = 0
            self.reason = ""
            self._node.log.info("peer connected", peer=hello.node, incarnation=hello.incarnation)
        self._node.met(hello)

    async def _dial(self) -> "_Outgoing":
        """As `_connect`, which begins anew when the peer is `restarted`."""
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

    async def _connect(self) -> "_Outgoing":
        """To one of the addresses that the peer's host has. Raises OSError with the reason."""
        loop = asyncio.get_running_loop()
        name, port = self.target.peer
        reasons: list[str] = []
        for host, seconds in await self._name.attempts(_CONNECT_TIMEOUT_S):
            try:
                async with asyncio.timeout(seconds):
                    return (await loop.create_connection(lambda: _Outgoing(self._node), host, port))[1]
            except OSError as error:
                reason = os.strerror(error.errno) if error.errno else "no answer"
                reasons.append(reason if host == name else f"{host}: {reason}")
        # Sorted, since name servers shuffle, and each new reason is logged.
        raise OSError("; ".join(sorted(reasons)))


class _Outgoing(asyncio.Protocol):
    """A connection that this node made. Nothing comes on it but the answer to HELLO, or GOODBYE."""

    def __init__(self, node: "Node") -> None:
        self._node = node
        loop = asyncio.get_running_loop()
        self.introduced: asyncio.Future[peer.PeerHello] = loop.create_future()
        self.lost: asyncio.Future[str] = loop.create_future()
        self._frames = framing.FrameBuffer(node.limits.frame_bytes_max)
        self._reason = "the connection was closed"
        self.is_blocked = False
        """The peer does not read as fast as it is written to."""
        self.written_bytes = 0
        self._taken_bytes = 0
        self._taken_at = 0.0
        """When the peer had taken something since the last look, while it is blocked."""
        self._blocked_at = 0.0
        self._taken_before = 0
        """What it had taken by then."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        keep_alive(transport)
        give_up_soon(transport)
        keep_little(transport)
        self.transport.set_write_buffer_limits(high=_BLOCKED_BYTES)
        self.transport.write(peer.pack_hello(self._node.hello))

    def pause_writing(self) -> None:
        self.is_blocked = True
        self._taken_at = self._blocked_at = self._node.now()
        self._taken_before = self.written_bytes - self.transport.get_write_buffer_size()

    def resume_writing(self) -> None:
        self.is_blocked = False

    def lag_s(self, now: float) -> float:
        """How long what is written now will wait here, while it is blocked, going by what the peer has taken since."""
        waiting_bytes = self.transport.get_write_buffer_size()
        taken_bytes = self.written_bytes - waiting_bytes - self._taken_before
        seconds = now - self._blocked_at
        return waiting_bytes * seconds / max(taken_bytes, 1) if seconds > _GULP_S else 0.0

    def is_stuck(self, now: float) -> bool:
        """Whether a peer that is blocked has taken nothing for too long, or too much waits for it."""
        waiting_bytes = self.transport.get_write_buffer_size()
        taken_bytes = self.written_bytes - waiting_bytes
        if taken_bytes > self._taken_bytes:
            self._taken_bytes = taken_bytes
            self._taken_at = now
        return now - self._taken_at > _BLOCKED_S_MAX or waiting_bytes > _QUEUE_BYTES_MAX

    def data_received(self, data: bytes) -> None:
        try:
            for body in self._frames.feed(data):
                hello = peer.parse_hello(framing.unpack(body))
                if not self.introduced.done():
                    self.introduced.set_result(hello)
        except ProtocolError as error:
            self.give_up(str(error))

    def give_up(self, reason: str) -> None:
        """Break the connection."""
        self._reason = reason
        self.transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        if exc is not None:
            self._reason = _UNACKNOWLEDGED if isinstance(exc, TimeoutError) else str(exc)
        if not self.introduced.done():
            self.introduced.set_exception(ProtocolError(self._reason))
            self.introduced.exception()  # It may be that nobody waits for it any more.
        if not self.lost.done():
            self.lost.set_result(self._reason)


class PeerConnection(asyncio.Protocol):
    """A connection that a peer made to this node, and on which it sends."""

    def __init__(self, node: "Node") -> None:
        self._node = node
        self._frames = framing.FrameBuffer(node.limits.frame_bytes_max)
        self._transport: asyncio.Transport | None = None
        self._hello: peer.PeerHello | None = None
        self._link: PeerLink | None = None
        """The other way, once it is known to whom."""
        self._header: peer.Header | None = None
        """That was found right; the same need not be looked at again."""
        self._partial_since = 0.0
        """When the beginning of the frame that is on its way came, or was last told of; 0 if there is none."""
        self._address = "?"
        self._timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        keep_alive(transport)
        self._timer = asyncio.get_running_loop().call_later(_HELLO_S_MAX, self._goodbye, _SILENT)
        peername = transport.get_extra_info("peername")
        self._address = f"{peername[0]}:{peername[1]}" if peername else "?"
        self._node.peer_connections.add(self)
        strangers = self._node.strangers
        strangers[self] = None
        if len(strangers) > _STRANGERS_MAX:
            next(iter(strangers)).abort()

    def connection_lost(self, exc: Exception | None) -> None:
        self._node.peer_connections.discard(self)
        if self._frames and self._hello is None:
            self._refused("the connection ended in the middle of a frame")
        self._node.strangers.pop(self, None)
        self._transport = None
        if self._timer is not None:
            self._timer.cancel()

    def data_received(self, data: bytes) -> None:
        link = self._link
        if link is not None and link.quiet_looks:
            link.heard()
        try:
            bodies = self._frames.feed(data)
            if not bodies:
                self._hear()
                return
            self._partial_since = 0.0
            for body in bodies:
                self._receive(body)
        except ProtocolError as error:
            self._goodbye(str(error))
        self._node.has_read()

    def _hear(self) -> None:
        """A part of a frame has come. When that takes long, it is all that shows that the peer is there."""
        now = self._node.now()
        if not self._partial_since:
            self._partial_since = now
        elif self._hello is not None and now - self._partial_since > _PARTIAL_S:
            self._partial_since = now
            self._node.record_peer_activity(self._hello.node)

    def _receive(self, body: bytes) -> None:
        node = self._node
        hello = self._hello
        if hello is None:
            hello = peer.parse_hello(framing.unpack(body))
            node.acquaintances.check(hello)
            self._hello = hello
            self._link = node.links[hello.node]
            node.strangers.pop(self, None)
            if self._timer is not None:
                self._timer.cancel()
            if self._transport is not None and not self._transport.is_closing():
                self._transport.write(peer.pack_hello(node.hello))
            node.heard_of(hello)
            self._link.heard()
            return
        frame = peer.parse_frame(body)
        if not isinstance(frame, peer.Frame):
            node.keeps(hello.node, frame)
            return
        header = frame.header
        if header != self._header:
            if (header.cluster, header.epoch, header.sender, header.incarnation) != (
                hello.cluster,
                hello.epoch,
                hello.node,
                hello.incarnation,
            ):
                raise ProtocolError("a frame whose header differs from the connection's HELLO")
            if header.recipient_incarnation != node.incarnation:
                # Answers to what this node asked before it restarted, and forgot (B9).
                node.stale_frames += 1
                return
            self._header = header
        if node.acquaintances.incarnations.get(hello.node) != hello.incarnation:
            raise ProtocolError(f"node {hello.node} has restarted since; this connection is its former one")
        node.receive(hello.node, [node.codec.decode(encoded) for encoded in frame.messages])

    def _refused(self, reason: str) -> None:
        sender = self._hello.node if self._hello else "unknown"
        self._node.refused(f"{sender}@{self._address.rpartition(':')[0]}", reason)

    def _goodbye(self, reason: str) -> None:
        self._refused(reason)
        self._frames.clear()
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(framing.pack((peer.GOODBYE, reason)))
            self._transport.close()

    def close(self) -> None:
        """Close the connection."""
        if self._transport is not None:
            self._transport.close()

    def abort(self) -> None:
        """Close it at once, for the sake of others."""
        self._node.strangers.pop(self, None)
        if self._transport is not None:
            self._transport.abort()
