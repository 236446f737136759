"""Rules N6 and N7: reunites voters whose data directories hold different node lists (protocol.md section 7).

Earlier releases replace the list of an unpinned directory when it is started with an edited cluster.toml, so an
upgraded cluster may be split between two lists. At most one of them can have made progress, and all voters end up with
that one. A later list has a higher last id, and is no shorter.
"""

from paxoskv.wire.peer import PeerHello


class NodeLists:
    """Collects the handshakes of voters with another list, and decides when to take theirs."""

    def __init__(self, node: int, nodes: tuple[int, ...]) -> None:
        self._node = node
        self._nodes = nodes
        self._hellos: dict[int, PeerHello] = {}
        """The latest handshake of each such voter, including those not known to belong to this cluster."""
        self._trusted: set[int] = set()

    def should_take(self, hello: PeerHello, is_trusted: bool, is_pinned: bool) -> bool:
        """Record a handshake, and return whether this node must restart with the sender's list.

        `is_trusted`: the sender has this cluster's id or a known disk. `is_pinned`: peers may count on this node's pin.
        """
        if hello.joining or hello.nodes == self._nodes or self._node not in hello.nodes:
            return False
        self._hellos[hello.node] = hello
        if not is_trusted:
            self._trusted.discard(hello.node)
            return False
        self._trusted.add(hello.node)
        if max(hello.nodes) > max(self._nodes):
            return not is_pinned or self.has_had_quorum(hello)
        return self.blocks_own_list(hello)

    def has_had_quorum(self, later: PeerHello) -> bool:
        """Whether a later list has made progress, so that no majority can have pinned this node's (N6)."""
        return later.map_epoch > 0 or any(
            hello.node > max(self._nodes) and (hello.nodes, hello.cluster_id) == (later.nodes, later.cluster_id)
            for hello in self._hellos.values()
        )

    def blocks_own_list(self, earlier: PeerHello) -> bool:
        """Whether so many nodes have pinned an earlier list that this node's can never have had a quorum (N7)."""
        pinned = [
            node
            for node, hello in self._hellos.items()
            if hello.pinned and hello.nodes == earlier.nodes and node in self._nodes and node in self._trusted
        ]
        # Each list since the earlier one is longer or lacks one of its nodes, and so needs all but this many of them.
        size = len(earlier.nodes)
        spare = (size - 2) // 2 if len(self._nodes) > size else (size - 3) // 2
        return earlier.map_epoch > 0 or len(pinned) > max(spare, 0)
