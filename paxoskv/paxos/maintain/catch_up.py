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

from typing import Final

from paxoskv.paxos.acceptor import Acceptor
from paxoskv.paxos.ballot import VERSION_MAX, is_bound
from paxoskv.paxos.component import Component
from paxoskv.paxos.context import Context
from paxoskv.paxos.maintain.walk import Comparison, Walk
from paxoskv.paxos.messages import Missed, Pages
from paxoskv.paxos.move.store import MapStore

# The keys in a page, and the requested keys at which the next page waits. Under load both are `_BUSY_KEYS`.
_PAGE_KEYS: Final = 2048
_WINDOW_KEYS: Final = 4096
_BUSY_KEYS: Final = 512
# Under full load, the pause after a page as a multiple of the time that the page took.
_PAUSE_FACTOR: Final = 3.0
_PAUSE_S_MAX: Final = 0.2
# Time without an arrival after which the requested keys are compared again. It doubles while none arrives.
_STALL_S: Final = 0.5
_STALL_S_MAX: Final = 8.0
_NEVER: Final = float("inf")


class CatchUp(Component):
    """Knows whether this replica may lack acknowledged writes, and fetches them."""

    def __init__(self, context: Context, acceptor: Acceptor, maps: MapStore, walk: Walk) -> None:
        self._context = context
        self._acceptor = acceptor
        self._maps = maps
        self.walk = walk
        self.client_load = 0.0
        """From 0 for an idle cluster to 1 for a busy one. The driver sets it, since repairs look like any write."""
        self.compared_keys = 0
        """Keys that the peers have listed since the last suspicion."""
        self.wanted: dict[bytes, int] = {}
        """The versions that have been requested, and are not durable here yet."""
        self._unchecked: list[tuple[bytes, bytes | None]] = []
        """The key ranges that remain to be compared, in order."""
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
        return bool(self._unchecked or self.wanted or self._maps.lacks_keys) and bool(self.walk.groups())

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
        self.walk.current, self.compared_keys = None, 0

    def peer_lost(self, peer: int) -> None:
        """Note if the others could now choose writes without any peer of this node seeing them."""
        self._was_cut_off = not self.walk.is_enough(self._context.up)

    def peer_up(self, peer: int) -> None:
        """Suspect missed writes when a quorum may have returned."""
        if self._was_cut_off:
            self.suspect()
            self._was_cut_off = not self.walk.is_enough(self._context.up)

    def map_changed(self) -> None:
        """Start an unfinished pass again, since the keys and their replicas have changed (M3)."""
        if self._unchecked or self.wanted:
            self.wanted = {}
            self._begin_pass()

    # The pass.

    def tick(self) -> None:
        """Note the keys that have arrived, and request a page if one is due."""
        if not self.is_lagging or not self.walk.can_compare():
            return
        if not self._unchecked and not self.wanted:
            self._begin_pass()  # A move has finished without this node.
        self._note_arrivals()
        now, comparison = self._context.now, self.walk.current
        if comparison is not None:
            self.walk.retry(comparison)
        elif self.wanted and self._recheck_at <= now:
            later = [key for key in self.wanted if key >= self._recheck_from]
            self._request(min(later or self.wanted), None, True)
        elif self._unchecked and self._count_requested() < (_BUSY_KEYS if self.client_load else _WINDOW_KEYS):
            if self._page_began_at is not None:
                pause_s = min(_PAUSE_FACTOR * (now - self._page_began_at), _PAUSE_S_MAX)
                self._page_began_at, self._next_page_at = None, now + self.client_load * pause_s
            if self._next_page_at <= now:
                self._page_began_at = now
                self._request(self._unchecked[0][0], self._unchecked[0][1], False)
            else:
                self._context.wake_by(self._next_page_at)

    def _count_requested(self) -> int:
        """Count the wanted keys, except those that only wait for a recheck."""
        return len(self.wanted) - list(self.wanted.values()).count(VERSION_MAX)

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
        sources = [peer for peer in self._sources if peer in context.up]
        peers = sources if self.walk.is_enough(sources) and not is_recheck else self.walk.peers()
        self.walk.request(request, peers, lambda comparison: self._compare(comparison, is_recheck))

    def _compare(self, comparison: Comparison, is_recheck: bool) -> None:
        """Request the keys that the peers have newer. A recheck only decides which requested keys are still needed."""
        context, end = self._context, comparison.end
        own = comparison.versions(context.node)
        self._sources = [node for node in comparison.pages if node != context.node]
        listed: set[bytes] = set()
        lacking: dict[bytes, int] = {}
        holders: dict[bytes, int] = {}
        for peer in self._sources:
            for key, version in comparison.versions(peer).items():
                if context.is_local(key):
                    listed.add(key)
                    # Nothing satisfies an unknown version, so the key waits for a recheck. A blank hides one (H5).
                    newest = VERSION_MAX if not version or is_bound(version) else version
                    if newest > own.get(key, 0) and newest > lacking.get(key, 0):
                        lacking[key], holders[key] = newest, peer
        for key in self._find_stored(lacking):
            del lacking[key]
        if is_recheck:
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
        self._finish_if_complete()
        context.wake_by(context.now)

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
        self.walk.current, self._page_began_at, self._stall_s = None, None, _STALL_S
        if self._maps.lacks_keys:
            self._maps.finish_catch_up()

    def deadline(self) -> float:
        """Return when the next tick is needed."""
        if not self.is_lagging or not self.walk.can_compare():
            return _NEVER
        return self._context.now + self._context.timing.tick_s
