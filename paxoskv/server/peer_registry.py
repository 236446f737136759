"""What a node knows of the others and their disks, and whom it takes for whom; protocol.md section 7.

A vote stands on a disk that remembers it. Whether one does its own node cannot always tell: another disk may be in its
place, or an older copy of it. The others can.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from paxoskv.core.errors import ProtocolError
from paxoskv.wire import framing, peer

_NODES_SHOWN_MAX: Final = 16
# A new node waits for so long to meet all the others, if they are new as well, since keys have homes then;
_BEGIN_S: Final = 10.0
# and for so long once somebody has met them all. They were up then, so links are made by now, or cannot be.
_LINKS_S: Final = 2.0


def format_nodes(nodes: Sequence[int]) -> str:
    """Ids for a sentence."""
    return ", ".join(map(str, nodes[:_NODES_SHOWN_MAX])) + (", ..." if len(nodes) > _NODES_SHOWN_MAX else "")


class PeerRegistry:
    """One node's."""

    def __init__(self, own: peer.PeerHello, uuids: Mapping[int, str], voters: Iterable[int]) -> None:
        """`own` is how the node introduces itself; `uuids` and `voters` are what its disk remembers."""
        self.incarnations: dict[int, int] = {}
        """The last ones that were heard of."""
        self.commits: dict[int, int] = {}
        """How many each one's disk had, when it last said so."""
        self.voters = set(voters)
        self._own = own
        self._others = frozenset(own.nodes) - {own.node}
        self._uuids = dict(uuids)
        self._nonces: dict[int, int] = {}
        self._previous_nonces: dict[int, int] = {}
        """Of the processes before those."""
        self._founding: dict[int, bool] = {}
        """Those to whom there was a link, and whether they take the cluster for the one that it began as."""
        self._founders: set[int] = set()
        """Those who had met all others when they voted first."""
        self._vouched_s = float("inf")
        """How long after the start one of them was met."""

    def check(self, hello: peer.PeerHello, expected: int | None = None) -> None:
        """Raise ProtocolError, with a sentence, unless this is a node of our cluster on the disk that we know."""
        own = self._own
        if hello.cluster != own.cluster:
            raise ProtocolError(
                f"node {hello.node} belongs to cluster {framing.shown(hello.cluster)}, node {own.node} to "
                f"{own.cluster!r}; check the addresses in cluster.toml"
            )
        if hello.mode != own.mode:
            raise ProtocolError(f"it runs in {hello.mode} mode, this cluster in {own.mode} mode")
        if hello.epoch != own.epoch:
            raise ProtocolError(
                f"its configuration has epoch {hello.epoch}, this node's {own.epoch}; give both the same cluster.toml"
            )
        if hello.nodes != own.nodes:
            # Majorities of one list need not meet those of another, and a key's home would not be the same.
            raise ProtocolError(
                f"its cluster.toml has the nodes {format_nodes(hello.nodes)}, this node's "
                f"{format_nodes(own.nodes)}; give both "
                "the same"
            )
        for name in ("key_bytes_max", "value_bytes_max"):
            theirs, ours = getattr(hello, name), getattr(own, name)
            if theirs != ours:
                # What the larger one allows would not fit the other's frames, and would break the connection each time.
                raise ProtocolError(
                    f"its cluster.toml has {name} = {theirs}, this node's {ours}; give both the same file, and start "
                    "them again"
                )
        if expected is not None and hello.node != expected:
            raise ProtocolError(f"node {hello.node} answers at the address of node {expected}; check cluster.toml")
        if hello.node == own.node:
            raise ProtocolError(f"another process runs as node {own.node}; every node needs an id of its own")
        if hello.node not in self._others:
            raise ProtocolError(f"node {hello.node} is not in this node's cluster.toml")
        self._check_disk(hello)

    def _check_disk(self, hello: peer.PeerHello) -> None:
        number = hello.node
        known = self._uuids.get(number)
        if known is not None and known != hello.storage_uuid:
            raise ProtocolError(
                f"node {number} has another disk than the one this cluster knows (storage {hello.storage_uuid}, not "
                f"{known}). A node that lost its disk would break its promises: bring the old disk back, or put a new "
                "node with an id of its own in its place (docs/guides/replace-a-node.md)"
            )
        if hello.process_nonce == self._previous_nonces.get(number):
            raise ProtocolError(
                f"node {number} is started twice: another process has come as incarnation {self.incarnations[number]} "
                f"while the one of incarnation {hello.incarnation} still runs. See docs/operating.md, 'One disk twice'"
            )
        commits = self.commits.get(number, 0)
        is_another = hello.process_nonce != self._nonces.get(number)
        if is_another and hello.commits < commits:
            raise ProtocolError(
                f"node {number} has forgotten what it has voted: its disk had {commits} commits and was started with "
                f"{hello.commits}. Either it was restored from a copy, or loses what it was told to "
                "keep. Put a new node "
                "with an id of its own in its place (docs/guides/replace-a-node.md)"
            )
        if hello.incarnation < self.incarnations.get(number, 0) + is_another:
            raise ProtocolError(
                f"node {number} was already here as incarnation {self.incarnations[number]}, and claims "
                f"{hello.incarnation} now: either it is started twice, or its disk was restored from a copy. See "
                "docs/operating.md, 'One disk twice'"
            )

    def record_hello(self, hello: peer.PeerHello) -> tuple[bool, bool]:
        """Take note of a node that was found right. Whether its disk is new here, and whether its incarnation is."""
        number = hello.node
        is_new_disk = number not in self._uuids
        is_new = self.incarnations.get(number) != hello.incarnation
        self._uuids[number] = hello.storage_uuid
        if self._nonces.get(number, hello.process_nonce) != hello.process_nonce:
            self._previous_nonces[number] = self._nonces[number]
        self._nonces[number] = hello.process_nonce
        self.incarnations[number] = hello.incarnation
        return is_new_disk, is_new

    def record_connection(self, hello: peer.PeerHello) -> None:
        """That one has taken this node for the one that it knows, if it knew any."""
        self._founding[hello.node] = hello.founding

    def record_heartbeat(self, number: int, commits: int, votes: bool, founder: bool) -> bool:
        """What a node says of its disk; see `peer.Kept`. Whether it is news that it votes."""
        self.commits[number] = commits
        if founder:
            self._founders.add(number)
        is_news = votes and number not in self.voters
        if is_news:
            self.voters.add(number)
        return is_news

    @property
    def unmet(self) -> list[int]:
        """Those to whom there was no link yet."""
        return sorted(number for number in self._others if number not in self._founding)

    @property
    def is_new_cluster(self) -> bool:
        """This node has met all others, and all take the cluster for the one that it began as.

        Where the disks of some nodes are gone, new ones in their places could else be taken for a new cluster. But who
        was there refuses them, so that they never meet everybody.
        """
        return not self.unmet and all(self._founding.values())

    def may_vote(self, caught_up: bool, uptime_s: float) -> bool:
        """Whether a node that never has may begin to, so long after its start. To be asked again and again."""
        if self.is_new_cluster:
            return True
        if not all(self._founding.values()):
            return caught_up
        if self._founders.isdisjoint(self._founding):
            return caught_up and uptime_s > _BEGIN_S
        # Somebody is down, or a link between others missing. Who had met all before it voted has met this very disk.
        self._vouched_s = min(self._vouched_s, uptime_s)
        return uptime_s > self._vouched_s + _LINKS_S
