"""Rule M5: every new replica of a moving range, including one that stays, syncs from a majority of the old replicas.

One pass in key order covers all ranges. Each page goes through these steps before the next is requested:

1. Collect it from a majority of every old replica set.
2. Store its promises, floors and chosen registers (`merge`).
3. Get an identity write chosen for each disputed key. A read would not do: it can leave unchosen votes in place.

A page is requested from a bare majority at first. The other replicas are asked too once one of those stops sending.
"""

from collections.abc import Callable
from math import inf
from typing import Final

from paxoskv.core import operations
from paxoskv.core.cluster.quorum import is_majority, majority
from paxoskv.core.operations import Operation
from paxoskv.core.rare_branches import RareBranch
from paxoskv.core.results import Result
from paxoskv.core.scan import InternalReply
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos.acceptor import Acceptor
from paxoskv.paxos.admission.pending_loads import PendingLoads
from paxoskv.paxos.component import Component
from paxoskv.paxos.context import Context
from paxoskv.paxos.durability import Durability
from paxoskv.paxos.messages import SyncPage, SyncRequest
from paxoskv.paxos.move.merge import merge_pages
from paxoskv.paxos.move.requests import PageRequests
from paxoskv.paxos.move.source import PageSource
from paxoskv.paxos.move.store import MapStore
from paxoskv.paxos.move.throttle import Throttle

_PROPOSAL_TIMEOUT_S: Final = 10.0
_PROPOSAL_TIMEOUT_S_MAX: Final = 640.0
_READ_TIMES: Final = 3
_COMMIT_S_MAX: Final = 5.0

_UNCOMMITTED_VOTE: Final = RareBranch("sync disputes an uncommitted vote", "paxos")
_LATER_VOTE: Final = RareBranch("sync disputes a vote that the sources lack", "paxos")
_SAVES_CURSOR: Final = RareBranch("sync saves its cursor midway", "paxos")


class Sync(Component):
    """This node's sync in the current epoch."""

    def __init__(
        self,
        context: Context,
        store: MapStore,
        acceptor: Acceptor,
        durability: Durability,
        pending_loads: PendingLoads,
        source: PageSource,
        requests: PageRequests,
        read_own: Callable[[SyncRequest], None],
        propose: Callable[[Operation], None],
    ) -> None:
        """`read_own` requests a page from the local acceptor. `propose` runs a get through the proposer."""
        self.counters = {"synced_keys": 0, "sync_disputes": 0}
        self._context = context
        self._store = store
        self._acceptor = acceptor
        self._durability = durability
        self._pending_loads = pending_loads
        self._source = source
        self._requests = requests
        self._read_own = read_own
        self._propose = propose
        self._throttle = Throttle(context)
        self.map_changed()

    def map_changed(self) -> None:
        """Forget all work in progress, and continue from the store's cursor."""
        context = self._context
        self.pages = self.copied_keys = 0
        self.steps = 0
        """Grows whenever the sync makes progress, even within a page."""
        self.fraction = 0.0
        self._requests.clear()
        self._sources = [group for group in context.placement.groups if group.is_joint and context.node in group.new]
        self._cursor = self._store.latest.cursor if self._sources else None
        """Start of the current page, or None when there is nothing left to do."""
        self._received: dict[int, SyncPage] = {}
        self._uncommitted: list[bytes] = []
        """Keys whose vote was not yet committed when this node read its own page."""
        self._merged: SyncPage | None = None
        self._is_installed = False
        self._disputed: dict[bytes, Operation | None] = {}
        """The current page's unresolved keys, each with its proposal if one is in flight."""
        self._proposal_s = _PROPOSAL_TIMEOUT_S
        """Doubles when a proposal times out, since a large value may need longer on a thin link."""
        self._responsive: set[int] = set()
        """The senders of the last page, which are asked first."""
        self._requested_at = 0.0
        self._read_s = 0.0
        """How long the last page took to collect."""
        self._attempt = 0
        self._wake = 0.0

    @property
    def is_complete(self) -> bool:
        """Whether the map and all synced data are durable."""
        durable = self._store.durable
        return durable.epoch == self._context.epoch and (not self._sources or durable.cursor is None)

    @property
    def is_ready(self) -> bool:
        """Whether the sync is complete, and the disk still takes writes."""
        return self.is_complete and self._context.now < self._durability.uncommitted_since + _COMMIT_S_MAX

    @property
    def position(self) -> tuple[bytes | None, bool]:
        """The start of the current page or None at the end, and whether that page has been requested."""
        return self._cursor, self._attempt > 0

    def status(self) -> dict[str, int]:
        """Counters."""
        return self.counters

    def deadline(self) -> float:
        """Return when the next step or retry is due."""
        if self._cursor is None or not self._context.serving:
            return inf
        if self._attempt:
            return self._wake
        # A page that is read ahead saves the joining nodes a wait, but under load it would be out of date.
        return self._source.own_page_due_at(self._cursor, self._wake, may_lead=self._throttle.is_idle)

    def tick(self) -> None:
        """Start or retry the current step."""
        context = self._context
        if self._cursor is None or self.deadline() > context.now:
            return
        self._wake = context.now + context.timeout(context.timing.resend_s, self._attempt)
        self._attempt += 1
        if self._merged is None:
            self._request(self._cursor)
        elif self._is_installed:
            self.steps += self._requests.is_link_busy()
            self._resolve()
        else:
            self._install(self._merged)

    def _request(self, start: bytes) -> None:
        """Ask a bare majority of each old replica set, and all replicas once a majority is no longer in sight."""
        context = self._context
        # A page takes far longer than a round trip, and an early retry would have it read twice.
        read_s = min(_READ_TIMES * self._read_s, context.timing.timeout_s_max)
        self._wake += read_s
        sending: list[int] = []
        if self._attempt == 1:
            self._throttle.begin_page()
            self._requested_at = context.now
        else:
            sending = self._watch_senders(context.timeout(context.timing.resend_s) + read_s)
        asked: set[int] = set()
        for group in self._sources:
            nodes = [node for node in group.old if node == context.node or node in context.up]
            # Spread the reads: staying replicas prefer leaving ones, and new replicas prefer staying ones.
            nodes.sort(key=group.new.__contains__, reverse=context.node not in group.old)
            nodes.sort(key=lambda node: (node != context.node, node not in self._responsive))
            if self._attempt == 1:
                asked.update(nodes[: majority(group.old)])
            else:
                asked.update(sending if is_majority(group.old, [*self._received, *sending]) else nodes)
        self._ask(asked.difference(self._received), start)

    def _ask(self, nodes: set[int], start: bytes) -> None:
        context = self._context
        request = SyncRequest(context.next_batch(), start, epoch=context.epoch)
        for node in sorted(nodes):
            if node == context.node:
                self._read_own(request)
            else:
                self._requests.ask(node, request)

    def _watch_senders(self, silence_s: float) -> list[int]:
        """Return the sources whose pages seem to be arriving, and wake up when one has been silent for this long."""
        context, sending = self._context, []
        for node in context.placement.map.ids:
            if (silent_at := self._requests.arriving_at(node) + silence_s) > context.now:
                sending.append(node)
                self._wake = min(self._wake, silent_at)
                self.steps += self._requests.is_overdue(node)
        return sending

    def ask_spare_sources(self) -> None:
        """Turn to all replicas, because one has answered a ping but sent no page. Its disk may hang."""
        if self._cursor is not None and self._attempt > 1:
            others = {node for group in self._sources for node in group.old if not self._requests.is_awaited(node)}
            self._ask(others.intersection(self._context.up).difference(self._received), self._cursor)

    def on_sync_page(self, sender: int, page: SyncPage) -> None:
        """Collect a source's page, or continue with the merged page now that its records are loaded."""
        context = self._context
        if page.epoch == context.epoch:
            self._requests.record_page(sender, page.start)
        if page is self._merged:
            self._install(page)
        # Any page of this epoch was read after the epoch check, so its request number does not matter.
        elif self._merged is None and page.epoch == context.epoch and page.following != page.start == self._cursor:
            self.steps += sender not in self._received
            self._received[sender] = page
            if sender == context.node:
                self._note_uncommitted_votes(page)
            if all([is_majority(group.old, self._received) for group in self._sources]):
                merged, disputed = merge_pages(context.placement, context.node, self._received)
                self._merged, self._disputed = merged, dict.fromkeys(disputed)
                self._dispute_uncommitted_votes(merged.following)
                self._read_s = context.now - self._requested_at
                self._wake = context.now + context.timeout(context.timing.resend_s)
                context.wake_by(self._wake)
                self._responsive, self._received = set(self._received), {}
                self._requests.drop_held()
                self._install(merged)

    def _note_uncommitted_votes(self, own_page: SyncPage) -> None:
        """Remember to dispute the votes that this node's page, which it has just received, omits (D1).

        The merged page leaves out a key on which that page agrees with the others, so `_install` would not check it.
        If the page was built earlier, a vote that it omits may have been evicted since.
        """
        self._uncommitted = self._keys_with_later_vote(own_page) + self._source.omitted_votes(own_page)

    def _dispute_uncommitted_votes(self, end: bytes | None) -> None:
        keys, self._uncommitted = self._uncommitted, []
        for key in keys:
            if key not in self._disputed and (end is None or key < end):
                _UNCOMMITTED_VOTE.hit()
                self._disputed[key] = None

    def _keys_with_later_vote(self, page: SyncPage) -> list[bytes]:
        """Return the keys whose resident record has a later vote than the page.

        Such a vote may be older than a promise that the sources report.
        """
        resident = self._acceptor.records.resident
        return [
            key
            for key, version in zip(page.keys, page.versions, strict=True)
            if key in resident and resident[key].accepted > version
        ]

    def _install(self, page: SyncPage) -> None:
        context, acceptor = self._context, self._acceptor
        if self._is_installed or self._durability.is_stalled or acceptor.records.is_under_memory_pressure:
            return
        if not context.serving or not self._pending_loads.has(context.node, page, page.keys):
            return
        for key in self._keys_with_later_vote(page):
            if key not in self._disputed:
                _LATER_VOTE.hit()
                self._disputed[key] = None
        acceptor.adopt(page.keys, page.promised, page.versions, page.registers)
        acceptor.raise_floor(page.floor)
        acceptor.raise_time_floor(page.time_floor)
        acceptor.raise_promise_floor(page.promise_floor)
        context.note_floor(ballots.ballot_of(page.floor))
        context.note_floor(page.promise_floor)
        self._durability.journal(page)
        self._is_installed = True
        self.copied_keys += len(page.keys)
        self.counters["synced_keys"] += len(page.keys)
        self.counters["sync_disputes"] += len(self._disputed)
        self._resolve()

    def _resolve(self) -> None:
        """Propose the disputed keys, or finish the page if there are none."""
        context = self._context
        if not self._disputed:
            self._finish_page()
        reply = InternalReply(self._on_result, needs_accept=True)
        for key in [key for key, proposal in self._disputed.items() if proposal is None]:
            operation = Operation(operations.GET, key, deadline=context.now + self._proposal_s, reply=reply)
            self._disputed[key] = operation
            context.begin_internal_read()
            context.background += 1
            self._propose(operation)

    def _on_result(self, operation: Operation, result: Result) -> None:
        context = self._context
        context.background -= 1
        if self._disputed.get(operation.key) is not operation:
            return  # It belongs to an earlier epoch.
        if result.status < operations.ERROR_STATUS_MIN:
            del self._disputed[operation.key]
            self.steps += 1
            if not self._disputed:
                self._finish_page()
        else:
            # Other replicas probably dispute the same key, so retry after a random delay.
            self._disputed[operation.key] = None
            if context.now >= operation.deadline and self._requests.is_link_busy():
                self._proposal_s = min(2 * self._proposal_s, _PROPOSAL_TIMEOUT_S_MAX)
            self._wake = context.now + context.rng.uniform(0, context.timeout(context.timing.tick_s, self._attempt))
            context.wake_by(self._wake)

    def _finish_page(self) -> None:
        assert self._merged is not None
        self._cursor = self._merged.following
        self.pages += 1
        self.steps += 1
        self.fraction += self._merged.fraction
        self._merged, self._is_installed, self._attempt = None, False, 0
        if self._cursor is None or not self.pages % self._context.capacity.sync_save_pages:
            self._store.save_cursor(self._cursor)
            if self._cursor is not None:
                _SAVES_CURSOR.hit()
        self._wake = self._throttle.next_page_at()
        self._context.wake_by(self.deadline())
