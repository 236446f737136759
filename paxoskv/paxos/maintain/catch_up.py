"""Catching up: a replica that may have missed writes fetches them, and so learns when it has them all.

A replica cannot tell what it has missed, and the peers' handoff queues are bounded and lost on restart. It therefore
counts as lagging from every start, every loss of its quorum, and every call of `suspect`, until it has been through all
its keys (protocol.md section 9):

    1. It asks enough peers for a page of versions that they and itself are a quorum of each of its replica sets.
    2. It asks the peer with the newest version for each key that it lacks. Hinted handoff delivers those.
    3. It goes on to the next page while they arrive, and has caught up once all of them are on its disk.

Every acknowledged write is durable on a quorum, which shares a node with the quorum of step 1. So the replica then has
each write that was acknowledged before the suspicion, or a later version. Writes that come after a page was listed do
not count, so a pass ends under any load.
"""

from collections.abc import Collection
from typing import Final

from paxoskv.core.cluster.quorum import ReplicaSet, is_quorum
from paxoskv.paxos.acceptor import Acceptor
from paxoskv.paxos.ballot import VERSION_MAX
from paxoskv.paxos.component import Component
from paxoskv.paxos.context import Context
from paxoskv.paxos.messages import Missed, Page, Pages
from paxoskv.paxos.move.store import MapStore
from paxoskv.paxos.read.scanner import Scanner
from paxoskv.paxos.transit import Transit

# The keys in a page, and the requested keys at which the next page waits. Under load both are `_BUSY_KEYS`.
_PAGE_KEYS: Final = 2048
_WINDOW_KEYS: Final = 4096
_BUSY_KEYS: Final = 512
# Under full load, the pause after a page as a multiple of the time that the page took.
_PAUSE_FACTOR: Final = 3.0
_PAUSE_S_MAX: Final = 0.2
# Time after which a page is requested from all peers.
_LATE_S: Final = 0.25
# Time without an arrival after which the requested keys are compared again. It doubles while none arrives.
_STALL_S: Final = 0.5
_STALL_S_MAX: Final = 8.0
_OWN_PAGE_S_MAX: Final = 10.0
_NEVER: Final = float("inf")


class _Comparison:
    """One page that has been requested from the peers and from the local acceptor."""

    def __init__(self, request: Pages, is_recheck: bool, began: float) -> None:
        self.request = request
        self.is_recheck = is_recheck
        """It only decides which of the requested keys are still needed."""
        self.began = began
        self.versions: dict[int, dict[bytes, int]] = {}
        """By node. Version 0 means that the node has a record, but could not report its version."""
        self.ends: list[bytes] = []
        """End keys of the pages that stop before the end of the range."""
        self.asked: dict[int, int] = {}
        """By peer: the `Transit` mark at which its page became late, or 0."""
        self.attempt = 0
        self.late_at = 0.0


class CatchUp(Component):
    """Knows whether this replica may lack acknowledged writes, and fetches them."""

    def __init__(
        self,
        context: Context,
        acceptor: Acceptor,
        maps: MapStore,
        transit: Transit,
        scanner: Scanner,
    ) -> None:
        self._context = context
        self._acceptor = acceptor
        self._maps = maps
        self._transit = transit
        self._scanner = scanner
        self.client_load = 0.0
        """From 0 for an idle cluster to 1 for a busy one. The driver sets it, since repairs look like any write."""
        self.compared_keys = 0
        """Keys that the peers have listed since the last suspicion."""
        self.wanted: dict[bytes, int] = {}
        """The versions that have been requested, and are not durable here yet."""
        self._unchecked: list[tuple[bytes, bytes | None]] = []
        """The key ranges that remain to be compared, in order."""
        self._comparison: _Comparison | None = None
        self._sources: list[int] = []
        """The peers that completed the last page's quorum. Only they are asked for the next, unless they are late."""
        self._was_cut_off = False
        self._page_began_at: float | None = None
        """When the last page was requested, until the pause after it has been chosen."""
        self._next_page_at = 0.0
        self._polled_sequence = 0
        self._recheck_at = 0.0
        self._recheck_from = b""
        self._stall_s = _STALL_S
        self.suspect()

    @property
    def is_lagging(self) -> bool:
        """Whether this replica may lack writes that were acknowledged before the last suspicion."""
        return bool(self._unchecked or self.wanted or self._maps.lacks_keys) and bool(self._groups())

    def _groups(self) -> list[ReplicaSet]:
        """Return the replica sets that this node shares with others."""
        node = self._context.node
        return [group for group in self._context.placement.groups if node in group.nodes and len(group.nodes) > 1]

    def _is_quorum(self, peers: Collection[int]) -> bool:
        nodes = [self._context.node, *peers]
        return all([is_quorum(group, nodes) for group in self._groups()])

    def _can_compare(self) -> bool:
        # A move has its own copying, and pages would make a new replica fetch its keys twice.
        context = self._context
        return context.serving and context.placement.map.move is None and self._is_quorum(context.up)

    # Reasons to compare.

    def suspect(self) -> None:
        """Compare every key again. A joining node copies them all anyway."""
        if not self._context.joining:
            self._begin_pass()

    def _begin_pass(self) -> None:
        # A pass in progress goes on and wraps around, so that repeated suspicions cannot starve the last keys.
        start = self._unchecked[0][0] if self._unchecked else b""
        self._unchecked = [(start, None)]
        if start:
            self._unchecked.append((b"", start))
        self._comparison, self.compared_keys = None, 0

    def peer_lost(self, peer: int) -> None:
        """Note if the others could now choose writes without any peer of this node seeing them."""
        self._was_cut_off = not self._is_quorum(self._context.up)

    def peer_up(self, peer: int) -> None:
        """Suspect missed writes when a quorum may have returned."""
        if self._was_cut_off:
            self.suspect()
            self._was_cut_off = not self._is_quorum(self._context.up)

    def map_changed(self) -> None:
        """Start an unfinished pass again, since the keys and their replicas have changed (M3)."""
        if self._unchecked or self.wanted:
            self.wanted = {}
            self._begin_pass()

    # The pass.

    def tick(self) -> None:
        """Note the keys that have arrived, and request a page if one is due."""
        if not self.is_lagging or not self._can_compare():
            return
        if not self._unchecked and not self.wanted:
            self._begin_pass()  # A move has finished without this node.
        self._note_arrivals()
        now, comparison = self._context.now, self._comparison
        if comparison is not None:
            self._retry(comparison)
        elif self.wanted and self._recheck_at <= now:
            later = [key for key in self.wanted if key >= self._recheck_from]
            self._request(min(later or self.wanted), None, True)
        elif self._unchecked and len(self.wanted) < (_BUSY_KEYS if self.client_load else _WINDOW_KEYS):
            if self._page_began_at is not None:
                pause_s = min(_PAUSE_FACTOR * (now - self._page_began_at), _PAUSE_S_MAX)
                self._page_began_at, self._next_page_at = None, now + self.client_load * pause_s
            if self._next_page_at <= now:
                self._page_began_at = now
                self._request(self._unchecked[0][0], self._unchecked[0][1], False)
            else:
                self._context.wake_by(self._next_page_at)

    def _note_arrivals(self) -> None:
        store = self._acceptor.store
        if not self.wanted or store.durable == self._polled_sequence:
            return
        self._polled_sequence = store.durable
        if arrived := self._find_stored(self.wanted):
            for key in arrived:
                del self.wanted[key]
            self._stall_s = _STALL_S
            self._postpone_recheck()
            self._finish_if_complete()

    def _find_stored(self, versions: dict[bytes, int]) -> list[bytes]:
        """Return the cached keys that have these versions, or later ones, on disk."""
        resident = self._acceptor.records.resident
        keys = [key for key in versions if key in resident]
        stored = self._acceptor.store.read(keys, use=False)[0]
        return [key for index, key in enumerate(keys) if stored[index] >= versions[key]]

    def _postpone_recheck(self) -> None:
        self._recheck_at = self._context.now + self._context.timeout(self._stall_s)

    def _request(self, start: bytes, end: bytes | None, is_recheck: bool) -> None:
        context = self._context
        limit = _BUSY_KEYS if self.client_load else _PAGE_KEYS
        request = Pages(context.next_batch(), start, end, limit, True, context.epoch)
        comparison = self._comparison = _Comparison(request, is_recheck, context.now)
        comparison.late_at = context.now + context.timeout(_LATE_S)
        sources = [peer for peer in self._sources if peer in context.up]
        for peer in sources if self._is_quorum(sources) and not is_recheck else self._peers():
            self._ask(comparison, peer)

        def found(versions: dict[bytes, int], registers: dict[bytes, bytes], following: bytes | None) -> None:
            self._record_page(comparison, context.node, versions, following)

        self._scanner.read(start, end, limit, True, found)

    def _peers(self) -> list[int]:
        return sorted({node for group in self._groups() for node in group.nodes if node in self._context.up})

    def _ask(self, comparison: _Comparison, peer: int) -> None:
        comparison.asked[peer] = 0
        self._context.send(peer, comparison.request)

    def _retry(self, comparison: _Comparison) -> None:
        """Ask the other peers for a late page. Repeat a request only once a later ping shows that it is not queued."""
        context, transit = self._context, self._transit
        if context.node not in comparison.versions and comparison.began + _OWN_PAGE_S_MAX <= context.now:
            self._comparison = None  # The requests to a hung disk may be dropped.
            return
        if self._is_quorum(comparison.versions):
            return
        is_late = comparison.late_at <= context.now
        if is_late:
            comparison.attempt += 1
            comparison.late_at = context.now + context.timeout(_LATE_S, comparison.attempt)
        for peer in self._peers():
            if peer in comparison.versions:
                continue
            mark = comparison.asked.get(peer, 0)
            if (is_late and peer not in comparison.asked) or (mark and transit.is_settled(peer, mark)):
                self._ask(comparison, peer)
            elif is_late:
                comparison.asked[peer] = mark or transit.mark()
                transit.ping(peer)

    def on_page(self, sender: int, message: Page) -> bool:
        """Handle a peer's page. Returns False if it answers another request."""
        comparison = self._comparison
        if comparison is None or message.number != comparison.request.number:
            return False
        if not self._is_quorum(comparison.versions):
            versions = dict(zip(message.keys, message.versions, strict=True))
            self._record_page(comparison, sender, versions, message.following)
        return True

    def _record_page(
        self, comparison: _Comparison, node: int, versions: dict[bytes, int], following: bytes | None
    ) -> None:
        if comparison is not self._comparison:
            return
        comparison.versions[node] = versions
        if following is not None:
            comparison.ends.append(following)
        if self._context.node in comparison.versions and self._is_quorum(comparison.versions):
            self._comparison = None
            self._compare(comparison)
            self._finish_if_complete()
            self._context.wake_by(self._context.now)

    def _compare(self, comparison: _Comparison) -> None:
        context = self._context
        end = min(comparison.ends, default=None)
        own = comparison.versions.pop(context.node)
        self._sources = list(comparison.versions)
        listed: set[bytes] = set()
        lacking: dict[bytes, int] = {}
        holders: dict[bytes, int] = {}
        for peer, versions in comparison.versions.items():
            for key, version in versions.items():
                if (end is None or key < end) and context.is_local(key):
                    listed.add(key)
                    # Nothing satisfies an unknown version, so the key waits for a recheck.
                    newest = version or VERSION_MAX
                    if newest > own.get(key, 0) and newest > lacking.get(key, 0):
                        lacking[key], holders[key] = newest, peer
        for key in self._find_stored(lacking):
            del lacking[key]
        if comparison.is_recheck:
            lacking = self._settle_wanted(comparison.request.start, end, lacking)
        else:
            if not self.wanted:
                self._postpone_recheck()
            self.wanted.update(lacking)
            self.compared_keys += len(listed)
            range_end = self._unchecked.pop(0)[1]
            if end is not None and (range_end is None or end < range_end):
                self._unchecked.insert(0, (end, range_end))
        for peer in self._sources:
            if keys := tuple([key for key in lacking if holders[key] == peer]):
                context.send(peer, Missed(keys, context.epoch))

    def _settle_wanted(self, start: bytes, end: bytes | None, lacking: dict[bytes, int]) -> dict[bytes, int]:
        """Keep, and return, the wanted keys in the range that are still lacking.

        The others have arrived and been evicted, or were tombstones that have been collected.
        """
        kept: dict[bytes, int] = {}
        for key in [key for key in self.wanted if key >= start and (end is None or key < end)]:
            if key in lacking:
                kept[key] = self.wanted[key] = min(self.wanted[key], lacking[key])
            else:
                del self.wanted[key]
        if end is not None and any([key >= end for key in self.wanted]):
            self._recheck_from = end
        else:
            self._recheck_from = b""
            self._postpone_recheck()
            self._stall_s = min(2 * self._stall_s, _STALL_S_MAX)
        return kept

    def _finish_if_complete(self) -> None:
        if self._unchecked or self.wanted:
            return
        self._comparison, self._page_began_at, self._stall_s = None, None, _STALL_S
        if self._maps.lacks_keys:
            self._maps.finish_catch_up()

    def deadline(self) -> float:
        """Return when the next tick is needed."""
        if not self.is_lagging or not self._can_compare():
            return _NEVER
        return self._context.now + self._context.timing.tick_s
