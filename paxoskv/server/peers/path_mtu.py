"""Detects an MTU black hole: a path that carries small packets and silently drops large ones.

Heartbeats are small, so such a path looks healthy until the first large write blocks its connection. The link therefore
sends padding now and then. If its connection stalls while a new one works, for this or any other reason, the path is
tested on separate connections. The evidence for a black hole is that each of them answers its small handshake and then
fails to deliver the padding. A partition or a paused peer fails the handshake too, and proves nothing.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable
from typing import Final

from paxoskv.server.context import NodeContext
from paxoskv.server.peers.outgoing import Outgoing
from paxoskv.wire import framing, peer

# Large enough to fill a jumbo frame.
_PADDING: Final = framing.pack(peer.Padding(bytes(9000)))
_INTERVAL_S: Final = 5.0
# Most peers in a large cluster share no keys with this node, and their padding would be most of its idle traffic.
_UNSHARED_INTERVAL_S: Final = 60.0
# The padding has this long to arrive, plus some round trips for TCP's slow start and retransmissions.
_DELIVERY_S: Final = 1.5
_DELIVERY_ROUND_TRIPS: Final = 8
_POLL_S: Final = 0.1
# A single failure may be a partition that began just after the handshake.
_FAILURES_MIN: Final = 2


class PathMtu:
    """Tests the path to one peer."""

    def __init__(self, context: NodeContext, node: int, connect: Callable[[], Awaitable[Outgoing | None]]) -> None:
        """`connect` returns a new connection that has completed its handshake, or None."""
        self._context = context
        self._node = node
        self._connect = connect
        self._is_suspected = asyncio.Event()
        self._padded_at = -math.inf
        self.shares_keys = True
        """Whether the peer and this node are in some replica set together."""
        self.drops_large_packets = False

    def pad_if_due(self, connection: Outgoing) -> None:
        """Send padding on the link's connection. A suspected path gets none, so that small messages keep passing."""
        now = self._context.now()
        interval_s = _INTERVAL_S if self.shares_keys else _UNSHARED_INTERVAL_S
        is_due = now - self._padded_at >= interval_s and not self._is_suspected.is_set()
        if is_due and not connection.is_blocked and not connection.transport.is_closing():
            self._padded_at = now
            connection.write(_PADDING)

    def suspect(self) -> None:
        """Test the path until it has carried a large packet."""
        self._is_suspected.set()

    async def run(self) -> None:
        """Run the tests that `suspect` asks for, until cancelled."""
        failures = 0
        while True:
            await self._is_suspected.wait()
            has_passed = await self._test()
            failures = failures + 1 if has_passed is False else 0
            if has_passed:
                self._is_suspected.clear()
                self._record(False)
            elif failures >= _FAILURES_MIN:
                self._record(True)
            if has_passed is None or self.drops_large_packets:
                await asyncio.sleep(_INTERVAL_S)

    async def _test(self) -> bool | None:
        """Return whether a new connection delivers the padding, or None if the peer cannot be asked."""
        connection = await self._connect()
        if connection is None:
            return None
        try:
            if not connection.transport.is_closing():
                connection.write(_PADDING)
            # Counted in polls rather than seconds, so that a pause of this node is not blamed on the path.
            for _ in range(math.ceil((_DELIVERY_S + _DELIVERY_ROUND_TRIPS * connection.handshake_s) / _POLL_S)):
                await asyncio.sleep(_POLL_S)
                if connection.transport.is_closing():
                    return None
                if connection.delivered_bytes == connection.written_bytes:
                    return True
            return False
        finally:
            connection.discard("the test is over")

    def _record(self, drops_large_packets: bool) -> None:
        if drops_large_packets and not self.drops_large_packets:
            reason = "new connections deliver small packets but not large ones; check the path MTU"
            self._context.log.warning("large packets lost", peer=self._node, reason=reason)
        elif self.drops_large_packets and not drops_large_packets:
            self._context.log.info("large packets pass again", peer=self._node)
        self.drops_large_packets = drops_large_packets
