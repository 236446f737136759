"""The walk over a replica's keys, which puts a page of its own versions beside the same page of its peers'.

Catching up, anti-entropy and the comparison of checksums all use it (protocol.md section 9). They differ in whose pages
they need, in their pace, and in what they do about a difference.
"""

from collections.abc import Callable, Collection
from typing import Final

from paxoskv.core.cluster.quorum import ReplicaSet, is_quorum
from paxoskv.paxos.context import Context
from paxoskv.paxos.messages import Page, Pages
from paxoskv.paxos.read.scanner import Scanner, build_page
from paxoskv.paxos.transit import Transit

# Time after which a page is requested again: from all peers if a quorum is enough, and otherwise from the late ones.
_QUORUM_LATE_S: Final = 0.25
_ALL_LATE_S: Final = 10.0
# Time after which the local page counts as lost. The requests to a hung disk may be dropped.
_OWN_PAGE_S_MAX: Final = 10.0


class Comparison:
    """One page that has been requested from the peers and from the local acceptor."""

    def __init__(self, request: Pages, on_complete: Callable[[Comparison], None], began: float) -> None:
        self.request = request
        self.on_complete = on_complete
        self.began = began
        self.pages: dict[int, Page] = {}
        """The replies so far, by node."""
        self.own_registers: dict[bytes, bytes] = {}
        """The local registers, or only their headers if the request is for keys only."""
        self.asked: dict[int, int] = {}
        """By peer: the `Transit` mark at which its page became late, or 0."""
        self.attempt = 0
        self.late_at = 0.0

    @property
    def end(self) -> bytes | None:
        """Where the shortest page stops, or None if all reach the end of the range. Only earlier keys are compared."""
        return min([page.following for page in self.pages.values() if page.following is not None], default=None)

    def versions(self, node: int) -> dict[bytes, int]:
        """Return a node's versions. 0 means that it has a record, but could not report its version."""
        page, end = self.pages[node], self.end
        return {key: version for key, version in zip(page.keys, page.versions, strict=True) if end is None or key < end}


class Walk:
    """Collects one page at a time. With `needs_all` it waits for every reachable peer, and otherwise for a quorum."""

    def __init__(self, context: Context, scanner: Scanner, transit: Transit, needs_all: bool) -> None:
        self._context = context
        self._scanner = scanner
        self._transit = transit
        self._needs_all = needs_all
        self._late_s = _ALL_LATE_S if needs_all else _QUORUM_LATE_S
        self.current: Comparison | None = None
        """The page in progress. Set it to None to abandon the page."""

    def groups(self) -> list[ReplicaSet]:
        """Return the replica sets that this node shares with others."""
        node = self._context.node
        return [group for group in self._context.placement.groups if node in group.nodes and len(group.nodes) > 1]

    def peers(self) -> list[int]:
        """Return the reachable nodes that share slots with this one."""
        return sorted({node for group in self.groups() for node in group.nodes if node in self._context.up})

    def is_enough(self, peers: Collection[int]) -> bool:
        """Whether the pages of these peers and the local one make a comparison."""
        if self._needs_all:
            return all([peer in peers for peer in self.peers()])
        return all([is_quorum(group, [self._context.node, *peers]) for group in self.groups()])

    def can_compare(self) -> bool:
        """Whether enough peers are reachable, outside a joint move, whose new replicas would get their keys twice."""
        context, peers = self._context, self.peers()
        return context.serving and not context.placement.map.is_joint and bool(peers) and self.is_enough(peers)

    def request(self, request: Pages, peers: list[int], on_complete: Callable[[Comparison], None]) -> None:
        """Ask these peers and the local acceptor for a page. Other peers are asked if it is late."""
        context = self._context
        comparison = self.current = Comparison(request, on_complete, context.now)
        comparison.late_at = context.now + context.timeout(self._late_s)

        def found(versions: dict[bytes, int], registers: dict[bytes, bytes], following: bytes | None) -> None:
            if comparison is self.current:
                comparison.own_registers = registers
                comparison.pages[context.node] = build_page(request, versions, registers, following)
                if self._needs_all:
                    self._ask(comparison, peers)
                self._finish_if_complete(comparison)

        # The side that may need repair reads last, so that Accepts in flight have reached it too.
        if not self._needs_all:
            self._ask(comparison, peers)
        self._scanner.read(request.start, request.end, request.limit, request.keys_only, found)

    def _ask(self, comparison: Comparison, peers: list[int]) -> None:
        for peer in peers:
            comparison.asked[peer] = 0
            self._context.send(peer, comparison.request)

    def retry(self, comparison: Comparison) -> None:
        """Ask the other peers for a late page. Repeat a request only once a later ping shows that it is not queued."""
        context, transit = self._context, self._transit
        if context.node not in comparison.pages and comparison.began + _OWN_PAGE_S_MAX <= context.now:
            self.current = None
            return
        if self.is_enough(comparison.pages):
            self._finish_if_complete(comparison)  # The awaited peer may have been lost.
            return
        is_late = comparison.late_at <= context.now
        if is_late:
            comparison.attempt += 1
            comparison.late_at = context.now + context.timeout(self._late_s, comparison.attempt)
        for peer in self.peers():
            if peer in comparison.pages:
                continue
            mark = comparison.asked.get(peer, 0)
            is_new = peer not in comparison.asked and (is_late or (self._needs_all and bool(comparison.asked)))
            if is_new or (mark and transit.is_settled(peer, mark)):
                self._ask(comparison, [peer])
            elif is_late:
                comparison.asked[peer] = mark or transit.mark()
                transit.ping(peer)

    def on_page(self, sender: int, message: Page) -> None:
        """Handle a peer's page, unless it answers another request."""
        comparison = self.current
        if comparison and message.number == comparison.request.number and not self.is_enough(comparison.pages):
            comparison.pages[sender] = message
            self._finish_if_complete(comparison)

    def _finish_if_complete(self, comparison: Comparison) -> None:
        if self._context.node in comparison.pages and self.is_enough(comparison.pages):
            self.current = None
            comparison.on_complete(comparison)
