"""Serves pages of this node's records to a node that syncs or bootstraps.

In a move, every new replica syncs, including this node if it stays. A page is built once for all that ask at about the
same time, and this node's own sync keeps pace with the joining nodes so that it is one of them.
"""

from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from math import inf
from typing import Final, NamedTuple

from msgspec.structs import replace

from paxoskv.core.cluster.quorum import ReplicaSet
from paxoskv.core.rare_branches import RareBranch
from paxoskv.core.scan import LocalPages
from paxoskv.paxos.acceptor import Acceptor
from paxoskv.paxos.component import Component
from paxoskv.paxos.context import Context
from paxoskv.paxos.messages import SyncPage, SyncRequest
from paxoskv.paxos.records import parse
from paxoskv.paxos.storage_reads import StorageReads
from paxoskv.paxos.transit import Transit

# A joining node that makes no progress for this long no longer holds back this node's sync.
_JOINER_WAIT_S: Final = 1.0
# Any page of the current epoch is safe to use (M5), but every key written since it was built is disputed.
_LIFETIME_S: Final = 0.25
_PAGES_MAX: Final = 4

_SHARES_PAGE: Final = RareBranch("sync page is shared", "paxos")

Groups = frozenset[ReplicaSet]
"""The replica sets whose keys a page has."""


class Built(NamedTuple):
    """A page, and the circumstances in which it was built."""

    page: SyncPage
    groups: Groups
    uncommitted: list[bytes]
    """The keys whose latest vote the page omits (D1)."""
    at: float


class SharedPages:
    """The pages that were just built, kept for the other replicas that sync the same keys."""

    def __init__(self) -> None:
        self._built: deque[Built] = deque()

    def add(self, built: Built) -> None:
        """Keep a page, in place of the oldest if there are too many."""
        self._built.append(built)
        if len(self._built) > _PAGES_MAX:
            self._built.popleft()

    def find(self, groups: Groups, start: bytes) -> SyncPage | None:
        """Return the part from `start` on of the newest page that spans that key."""
        pages = [built.page for built in self._built if built.groups == groups and _spans(built.page, start)]
        return _rest(pages[-1], start) if pages else None

    def has_page(self, start: bytes) -> bool:
        """Whether any page spans the key."""
        return any([_spans(built.page, start) for built in self._built])

    def omitted_votes(self, groups: Groups, start: bytes) -> list[bytes]:
        """Return the keys from `start` on whose vote was uncommitted when any of the pages was built."""
        return [key for built in self._built if built.groups == groups for key in built.uncommitted if key >= start]

    def deadline(self) -> float:
        """Return when the oldest page expires."""
        return self._built[0].at + _LIFETIME_S if self._built else inf

    def expire(self, now: float) -> None:
        """Drop the pages that are too old."""
        while self.deadline() <= now:
            self._built.popleft()

    def clear(self) -> None:
        """Drop all pages."""
        self._built.clear()


def _spans(page: SyncPage, key: bytes) -> bool:
    """Whether the page covers the key, and is worth sending from there on."""
    return page.start <= key and (page.following is None or _has_long_tail(page, key, page.following))


def _has_long_tail(page: SyncPage, key: bytes, following: bytes) -> bool:
    # Sources whose pages end at different keys would otherwise stay out of step, and every page would take two rounds.
    return key < following and 2 * bisect_left(page.keys, key) <= len(page.keys)


def _rest(page: SyncPage, start: bytes) -> SyncPage:
    first = bisect_left(page.keys, start)
    return replace(
        page,
        start=start,
        keys=page.keys[first:],
        promised=page.promised[first:],
        versions=page.versions[first:],
        registers=page.registers[first:],
        fraction=page.fraction * (1 - first / max(len(page.keys), 1)),
    )


class PageSource(Component):
    """Answers `SyncRequest`. `deliver` takes this node's own page."""

    def __init__(
        self,
        context: Context,
        acceptor: Acceptor,
        pages: LocalPages,
        transit: Transit,
        storage: StorageReads,
        deliver: Callable[[SyncPage], None],
    ) -> None:
        self._context = context
        self._acceptor = acceptor
        self._pages = pages
        self._transit = transit
        self._storage = storage
        self._deliver = deliver
        self._shared = SharedPages()
        self._reading: dict[tuple[Groups, bytes], list[int]] = {}
        """By the page that is being read: the nodes that wait for it."""
        self._joiners: dict[int, tuple[bytes | None, float]] = {}
        """For each receiver that is not a source itself: where its last page ended, and until when to wait for it."""

    def on_sync_request(self, sender: int, request: SyncRequest) -> None:
        """Send the records that the sender needs, from a recent page if there is one."""
        context = self._context
        # A repeated request has a new number, so it is recognized by its start.
        if context.joining or not self._transit.admits(sender, request.start):
            return
        if context.placement.map.move is None:
            # A bootstrapping node needs all keys, and promises as of after the loss of its predecessor's disk (N5).
            self._read(request, None, lambda page, _: self._reply(sender, page))
            return
        groups = self._moving_to(sender)
        self._shared.expire(context.now)
        if (page := self._shared.find(groups, request.start)) is not None:
            _SHARES_PAGE.hit()
            self._send(sender, page)
            return
        waiting = self._reading.setdefault((groups, request.start), [])
        # A repeated request means that the read may have been lost.
        if not waiting or sender in waiting:
            self._read(request, groups, lambda page, omitted: self._share(Built(page, groups, omitted, context.now)))
        if sender not in waiting:
            waiting.append(sender)

    def _moving_to(self, receiver: int) -> Groups:
        """Return the replica sets whose keys the receiver syncs from this node."""
        node, groups = self._context.node, self._context.placement.groups
        return frozenset([group for group in groups if group.is_joint and node in group.old and receiver in group.new])

    def _read(self, request: SyncRequest, groups: Groups | None, then: Callable[[SyncPage, list[bytes]], None]) -> None:
        """Read a page, and pass it on with the keys whose uncommitted vote it omits."""

        def found(keys: Sequence[bytes], blobs: Mapping[bytes, bytes], following: bytes | None) -> None:
            if request.epoch == self._context.epoch:  # A later map may have started a purge.
                then(*self._build(groups, request, keys, blobs, following))

        self._pages.page(request.start, None, found, self._context.now)

    def _share(self, built: Built) -> None:
        self._shared.add(built)
        for receiver in self._reading.pop((built.groups, built.page.start), []):
            self._send(receiver, built.page)

    def _send(self, receiver: int, page: SyncPage) -> None:
        context = self._context
        is_source = any([group.is_joint and receiver in group.old for group in context.placement.groups])
        if not is_source and (receiver not in self._joiners or self._joiners[receiver][0] != page.following):
            self._joiners[receiver] = (page.following, context.now + _JOINER_WAIT_S)
            context.wake_by(context.now)
        self._reply(receiver, page)

    def _reply(self, receiver: int, page: SyncPage) -> None:
        if receiver == self._context.node:
            self._deliver(page)
        else:
            self._transit.reply(receiver, page.start, page, sum(map(len, page.keys + page.registers)))

    def omitted_votes(self, own_page: SyncPage) -> list[bytes]:
        """Return at least the keys whose vote was uncommitted when the page just sent to this node was built."""
        return self._shared.omitted_votes(self._moving_to(self._context.node), own_page.start)

    def own_page_due_at(self, start: bytes, earliest: float, may_lead: bool) -> float:
        """Return when this node should request its own page from `start`, if its throttle allows it at `earliest`.

        It goes as soon as the page has been built for a joining node, whose throttle then sets the pace. Otherwise it
        waits for those nodes to request that page or, with `may_lead`, the one before. They wait for nobody.
        """
        if self._shared.has_page(start) and any([end is None or start < end for end, _ in self._joiners.values()]):
            return 0.0
        for end, wait_until in self._joiners.values():
            if end is not None and (end < start if may_lead else end <= start):
                earliest = max(earliest, wait_until)
        return earliest

    def deadline(self) -> float:
        """Return when a page expires."""
        return self._shared.deadline()

    def tick(self) -> None:
        """Free the pages that have expired."""
        self._shared.expire(self._context.now)

    def map_changed(self) -> None:
        """Forget the pages of the previous epoch, which lack the votes cast since (M3)."""
        self._shared.clear()
        self._reading, self._joiners = {}, {}

    def _select(self, groups: Groups | None, keys: Sequence[bytes]) -> Sequence[bytes]:
        placement = self._context.placement
        if groups is None or len(groups) == len(placement.groups):
            return keys
        return [key for key in keys if placement.replicas(key) in groups]

    def _build(
        self,
        groups: Groups | None,
        request: SyncRequest,
        keys: Sequence[bytes],
        blobs: Mapping[bytes, bytes],
        following: bytes | None,
    ) -> tuple[SyncPage, list[bytes]]:
        records = self._acceptor.records
        wanted = self._select(groups, keys)
        # A record that was evicted during the scan ends this page, and is loaded for the next.
        self._storage.load(records.missing([key for key in wanted if key not in blobs]))
        # A promise may be reported before it is durable, but a vote may not (D1).
        durable = zip(
            *self._acceptor.store.read([key for key in wanted if key in records.resident], use=False), strict=True
        )
        rows: list[tuple[bytes, int, int, bytes]] = []
        room = self._context.capacity.page_bytes
        examined = len(keys)
        uncommitted: list[bytes] = []
        for key in wanted:
            record = records.resident.get(key)
            if room < 0 or (record is None and key not in blobs):
                following, examined = key, keys.index(key)
                break
            if record is None:
                promised, version, register = parse(key, blobs[key])
            else:
                promised, (version, register) = record.promised, next(durable)
                if record.accepted > version:
                    uncommitted.append(key)
            if promised:
                rows.append((key, promised, version, register))
                room -= len(key) + len(register) + 24
        page = SyncPage(
            request.number,
            request.start,
            tuple([row[0] for row in rows]),
            tuple([row[1] for row in rows]),
            tuple([row[2] for row in rows]),
            tuple([row[3] for row in rows]),
            following,
            self._acceptor.floor,
            epoch=request.epoch,
            fraction=examined / max(records.estimated_count, examined, 1),
            time_floor=self._acceptor.time_floor,
            promise_floor=self._acceptor.promise_floor,
        )
        return page, uncommitted
