"""Bootstrap: how a node with a new disk becomes a voter without a move (protocol.md section 7).

It applies only to a data directory that an earlier release has left `joining`, in the node list of a fully replicated
cluster at map epoch 0. A new founder copies nothing, and so accepts nothing until it votes (N8). All other joins are
moves.

The node may replace a lost disk whose votes others have counted. It pages through the key space on a quorum of voters
and handles each page as follows:

1. It raises each key's promise, and its floor, to the highest reported.
2. It stores a register only if the whole quorum reports the same version, which is therefore chosen (N4). A copy of any
   other version would be a vote that the lost disk may have promised never to cast.
3. For every other key it proposes the identity, and waits until that is chosen.

It accepts nothing for a key before step 1 (N5), and answers no Prepare or Read until all pages are on disk.
"""

from collections.abc import Callable, Sequence
from typing import Final

from paxoskv.core import operations
from paxoskv.core.cluster.quorum import is_quorum
from paxoskv.core.operations import Operation
from paxoskv.core.results import Result
from paxoskv.core.scan import InternalReply
from paxoskv.paxos.acceptor import Acceptor
from paxoskv.paxos.component import Component
from paxoskv.paxos.context import Context
from paxoskv.paxos.durability import Durability
from paxoskv.paxos.messages import SyncPage, SyncRequest
from paxoskv.paxos.move.merge import merge_pages
from paxoskv.paxos.move.requests import PageRequests

_RETRY_S: Final = 1.0
_PROPOSAL_TIMEOUT_S: Final = 10.0


class _Request:
    """An unanswered page request. Each peer has at most one, so requests do not pile up at a slow peer."""

    __slots__ = ("attempt", "retry_at", "start")

    def __init__(self, start: bytes, attempt: int, now: float) -> None:
        self.start = start
        self.attempt = attempt
        self.retry_at: float = now + _RETRY_S * 2.0 ** min(attempt, 6)


class Bootstrap(Component):
    """SyncRequest pages while this node joins."""

    def __init__(
        self,
        context: Context,
        acceptor: Acceptor,
        requests: PageRequests,
        durability: Durability,
        deliver: Callable[[SyncPage], None],
        propose: Callable[[Operation], None],
    ) -> None:
        """`deliver` passes a merged page to `install` once its records are in memory, or drops it under backpressure.
        `propose` runs a get through the proposer."""
        self.counters = {"copied_keys": 0, "disputed_keys": 0}
        self.may_copy = True
        """False on a new founder."""
        self._context = context
        self._acceptor = acceptor
        self._page_requests = requests
        self._durability = durability
        self._deliver = deliver
        self._propose = propose
        self._cursor: bytes | None = b""
        """Promises are installed for all keys before this one; None: for all keys."""
        self._requests: dict[int, _Request] = {}
        self._received: dict[int, SyncPage] = {}
        """Pages that start at the cursor, by peer."""
        self._merged: SyncPage | None = None
        """The page that waits to be installed."""
        self._disputed: list[bytes] = []
        """Keys of the last merged page that still need a proposal."""
        self._proposals_in_flight = 0
        self._retry_at = 0.0
        self._sequence = 0
        """Journal sequence number of the last installed page."""

    @property
    def caught_up(self) -> bool:
        """Every page is on disk and every disputed key is resolved."""
        return (
            self._cursor is None and not self._has_unfinished_page() and self._sequence <= self._acceptor.store.durable
        )

    def has_promises_for(self, keys: Sequence[bytes]) -> bool:
        """Whether a joining node may accept these keys (N5).

        Read repair, hinted handoff and anti-entropy resend old Accepts, which the lost disk may have had to refuse.
        """
        return self._cursor is None or not keys or max(keys) < self._cursor

    def _has_unfinished_page(self) -> bool:
        return self._merged is not None or bool(self._disputed) or self._proposals_in_flight > 0

    def peer_up(self, peer: int) -> None:
        """Start copying without waiting for a tick."""
        self.tick()

    def status(self) -> dict[str, int]:
        """Counters."""
        return self.counters

    def tick(self) -> None:
        """Start copying, or retry the step that has timed out."""
        context = self._context
        if not (context.joining and self.may_copy) or context.epoch or len(context.placement.groups) > 1:
            return
        if self._retry_at <= context.now:
            self._retry_at = context.now + _RETRY_S
            if self._merged is not None:
                self._deliver(self._merged)
            else:
                self._propose_disputed()
        self._request_pages()
        context.wake_by(self._retry_at)

    def _request_pages(self) -> None:
        context, start = self._context, self._cursor
        if start is None or self._has_unfinished_page():
            return
        for node in context.placement.map.ids:
            last = self._requests.get(node)
            if node in context.up and node not in self._received and (last is None or last.retry_at <= context.now):
                self._requests[node] = _Request(start, 0 if last is None else last.attempt + 1, context.now)
                self._page_requests.ask(node, SyncRequest(context.next_batch(), start))

    def on_sync_page(self, sender: int, page: SyncPage) -> None:
        """Collect a peer's page, and merge the pages once a quorum has answered."""
        self._page_requests.record_page(sender, page.start)
        request = self._requests.get(sender)
        # Matched by start key: a previous incarnation of this node may have used the same request number.
        if request is None or request.start != page.start:
            return
        del self._requests[sender]
        if page.start == self._cursor and page.following != page.start and self._merged is None:
            self._received[sender] = page
            if is_quorum(self._context.placement.groups[0], self._received):
                merged, self._disputed = merge_pages(self._context.placement, self._context.node, self._received)
                self._merged = merged
                self._received.clear()
                self._deliver(merged)
        self._request_pages()

    def install(self, page: SyncPage) -> None:
        """Store and journal the merged page. Its records must be in memory."""
        if page is not self._merged:
            return  # A retry has delivered it twice.
        self._acceptor.adopt(page.keys, page.promised, page.versions, page.registers)
        self._acceptor.raise_floor(page.floor)
        self._acceptor.raise_time_floor(page.time_floor)
        self._acceptor.raise_promise_floor(page.promise_floor)
        self._durability.journal(page)
        self._sequence = self._acceptor.store.sequence
        self._cursor, self._merged = page.following, None
        self.counters["copied_keys"] += len(page.keys)
        self.counters["disputed_keys"] += len(self._disputed)
        self._propose_disputed()
        self._request_pages()

    def _propose_disputed(self) -> None:
        context = self._context
        keys, self._disputed = self._disputed, []
        deadline = context.now + _PROPOSAL_TIMEOUT_S
        for key in keys:
            self._proposals_in_flight += 1
            context.begin_internal_read()
            context.background += 1
            self._propose(Operation(operations.GET, key, deadline=deadline, reply=InternalReply(self._on_result)))

    def _on_result(self, operation: Operation, result: Result) -> None:
        self._context.background -= 1
        self._proposals_in_flight -= 1
        if result.status >= operations.ERROR_STATUS_MIN:
            self._disputed.append(operation.key)
        self._request_pages()
