"""The interface through which peer connections reach the rest of the node."""

from typing import Any, Protocol

from paxoskv.transactions.notes import Notes
from paxoskv.wire import peer
from paxoskv.wire.lock_queue import Ask, Place
from paxoskv.wire.scan_cursor import CursorPosition, CursorQuery


class PeerHost(Protocol):
    """Implemented by `peers.Peers`."""

    def hello(self) -> peer.PeerHello:
        """Return this node's current handshake."""

    def hello_for(self, node: int) -> peer.PeerHello:
        """Return the handshake to send to a peer."""

    def check_hello(self, hello: peer.PeerHello, expected: int | None = None) -> None:
        """Raise ProtocolError unless the handshake is from a compatible member of this cluster."""

    def incarnation_of(self, node: int) -> int:
        """Return a peer's latest known incarnation, or 0."""

    def can_skip(self, node: int) -> bool:
        """Whether large proposals to a lagging peer may be dropped."""

    def on_connected(self, hello: peer.PeerHello) -> None:
        """An outgoing connection completed its handshake."""

    def on_accepted(self, hello: peer.PeerHello) -> None:
        """An incoming connection completed its handshake."""

    def on_refused(self, node: int, refusal: peer.Refused) -> None:
        """A peer with a valid certificate answered a handshake with GOODBYE."""

    def on_corrupt_frame(self, node: int) -> None:
        """A damaged frame arrived on an outgoing connection."""

    def on_id_taken(self, witness: peer.PeerHello | None) -> None:
        """A peer knows this node's id with another data directory."""

    def on_reachable(self, node: int) -> None:
        """A silent peer is sending again."""

    def on_unreachable(self, node: int) -> None:
        """A peer disconnected or became silent."""

    def on_data(self, node: int) -> None:
        """Bytes arrived from a peer."""

    def on_partial_frame(self, node: int) -> None:
        """A peer is still sending a large frame."""

    def on_heartbeat(self, hello: peer.PeerHello, heartbeat: peer.Heartbeat) -> None:
        """A heartbeat arrived. Raises ProtocolError if it shows that the peer is incompatible."""

    def on_queue_message(self, node: int, message: Ask | Place) -> None:
        """A message about a lock's queue arrived."""

    def on_cursor_message(self, node: int, message: CursorQuery | CursorPosition) -> None:
        """A message about a Redis SCAN cursor arrived."""

    def on_notes(self, node: int, notes: Notes) -> None:
        """A message for the transaction layer arrived."""

    def on_messages(self, node: int, messages: list[Any]) -> None:
        """Engine messages arrived."""
