"""Carries the positions of Redis SCAN cursors between nodes."""

from paxoskv.frontends.redis.cursors import Cursors, Position
from paxoskv.server.context import NodeContext
from paxoskv.server.peers.links import PeerLinks
from paxoskv.wire import framing
from paxoskv.wire.peer import PeerHello
from paxoskv.wire.scan_cursor import CursorPosition, CursorQuery


class CursorExchange:
    """Connects a node's `Cursors` to its peer links. Implements `CursorPeers`."""

    def __init__(self, context: NodeContext, links: PeerLinks, own: PeerHello) -> None:
        self.cursors = Cursors(own.node, own.incarnation, own.process_nonce, self)
        self._context = context
        self._links = links

    def is_member(self, node: int) -> bool:
        """Whether the node belongs to the cluster."""
        return node in self._context.cluster_map.ids

    def announce(self, cursor: int, position: Position) -> None:
        """Send a new cursor to the peers."""
        self._send(list(self._links.by_node), CursorPosition(cursor, position))

    def query(self, cursor: int) -> list[int]:
        """Ask the peers for a position, and return their ids."""
        return self._send(list(self._links.by_node), CursorQuery(cursor))

    def receive(self, node: int, message: CursorQuery | CursorPosition) -> None:
        """Handle a peer's message."""
        if isinstance(message, CursorQuery):
            self._send([node], CursorPosition(message.cursor, self.cursors.find(message.cursor)))
        else:
            self.cursors.record(node, message.cursor, message.position)

    def _send(self, nodes: list[int], message: CursorQuery | CursorPosition) -> list[int]:
        """Return the nodes that were sent the message."""
        frame, recipients = framing.pack(message), []
        for node in nodes:
            link = self._links.by_node.get(node)
            if link is not None and link.up:
                link.send_if_writable(frame)
                recipients.append(node)
        return recipients
