"""Anti-entropy: compares versions with the other replicas in the background (protocol.md section 9).

Handoff entries are bounded and lost on restart, so a write can stay on a bare majority until it is read. Each node
therefore pages through its keys after a link is lost or returns, after dropping entries, and periodically. Hinted
handoff repairs the differences. A replica that knows of its own outage does not wait for these passes; see `catch_up`.
"""

from typing import Final

from paxoskv.paxos.component import Component
from paxoskv.paxos.context import Context
from paxoskv.paxos.maintain.hinted_handoff import HintedHandoff
from paxoskv.paxos.messages import Page, Pages
from paxoskv.paxos.read.scanner import Scanner
from paxoskv.paxos.register import is_tombstone
from paxoskv.paxos.transit import Transit

# Delay after a reconnect, since links often return together.
_CALM_S: Final = 5.0
# Minimum interval between periodic passes, in seconds and as a multiple of the last pass's duration.
_REST_S: Final = 600.0
_REST_TIMES: Final = 20
# Delay between pages. The shorter one applies after a page with at least _BUSY_KEYS differences.
_PAGE_S: Final = 0.05
_BUSY_S: Final = 0.005
_BUSY_KEYS: Final = 32
# Delay after a page without differences while the CPU budget is spent.
_YIELD_S: Final = 0.25
_TIMEOUT_S: Final = 10.0
# Interval between checks for an overdue page.
_POLL_S: Final = 0.5
_KEYS_MAX: Final = 256
# Repair backlog above which the pass pauses.
_BEHIND_MAX: Final = 4096
_NEVER: Final = float("inf")


class AntiEntropy(Component):
    """Runs comparison passes, one page at a time."""

    def __init__(
        self,
        context: Context,
        scanner: Scanner,
        handoff: HintedHandoff,
        transit: Transit,
        pace: float,
    ) -> None:
        """`pace` scales all intervals."""
        self.counters = {"audited_keys": 0, "audits": 0}
        self._context = context
        self._scanner = scanner
        self._handoff = handoff
        self._transit = transit
        self._pace = pace
        self._start: bytes | None = None
        """Where the next page begins, None between two passes."""
        self._began = 0.0
        self._due_at = _NEVER
        """When the next pass starts; 0.0 if one has been triggered."""
        self._number = 0
        """Request number of the current page."""
        self._own: dict[bytes, int] = {}
        """Local versions in the current page."""
        self._deleted: set[bytes] = set()
        """Local tombstones in the current page."""
        self._ends: list[bytes] = []
        """End keys of the pages that stop before the end of the key space."""
        self._theirs: dict[int, dict[bytes, int] | None] = {}
        """Each peer's versions; None until it replies."""
        self._overdue_mark = 0
        """The `Transit` mark at which the current page timed out, or 0."""
        self._lost_entries = 0
        self._wake = 0.0

    def peer_up(self, peer: int) -> None:
        """Trigger a pass, since the peer may have missed writes."""
        self._trigger_pass()

    def peer_lost(self, peer: int) -> None:
        """Trigger a pass, since the peer's last writes may have reached only some replicas."""
        self._trigger_pass()

    def _trigger_pass(self) -> None:
        if self._start is None and self._due_at:
            self._wake = self._context.now + _CALM_S * self._pace
        self._due_at = 0.0

    def map_changed(self) -> None:
        """Start a new pass after a change of map. It fills in replicas that missed the move."""
        self._start, self._number, self._due_at = None, 0, _NEVER
        self._trigger_pass()

    def _peers(self) -> list[int]:
        """Return the reachable nodes that share slots with this one. None during a move, which copies the same keys."""
        context = self._context
        if context.placement.map.move is not None or not context.serving:
            return []
        shared = [group.nodes for group in context.placement.groups if context.node in group.nodes]
        return sorted({node for nodes in shared for node in nodes if node in context.up})

    def tick(self) -> None:
        """Request the next page when it is due."""
        context = self._context
        if self._wake > context.now:
            return
        if self._handoff.lost_entries != self._lost_entries:
            self._lost_entries = self._handoff.lost_entries
            self._due_at = 0.0
        if (self._start is None and self._due_at > context.now) or not (peers := self._peers()):
            return
        if self._start is None:
            self._start, self._began, self._due_at = b"", context.now, _NEVER
        if max(map(self._handoff.behind, peers)) > _BEHIND_MAX:
            self._wake = context.now + _PAGE_S * self._pace
            return
        if self._awaits_page(peers):
            self._wake = context.now + context.timeout(_POLL_S)
            return
        self._wake = context.now + context.timeout(_TIMEOUT_S)
        self._theirs, self._overdue_mark = {}, 0
        number = self._number = context.next_batch()
        start = self._start

        def found(versions: dict[bytes, int], registers: dict[bytes, bytes], following: bytes | None) -> None:
            # Ask peers after the local read, so that Accepts in flight have reached them too.
            if self._number == number:
                self._own = versions
                self._deleted = {key for key, register in registers.items() if is_tombstone(register)}
                self._ends = [] if following is None else [following]
                self._theirs = dict.fromkeys(peers)
                for peer in peers:
                    context.send(peer, Pages(number, start, None, _KEYS_MAX, True, context.epoch))

        self._scanner.read(start, None, _KEYS_MAX, True, found)

    def _awaits_page(self, peers: list[int]) -> bool:
        """Whether an overdue page may still arrive. On a thin link it waits behind repairs, and so would the next."""
        late = [peer for peer in peers if self._number and self._theirs.get(peer, ()) is None]
        if late and not self._overdue_mark:
            self._overdue_mark = self._transit.mark()
        late = [peer for peer in late if not self._transit.is_settled(peer, self._overdue_mark)]
        for peer in late:
            self._transit.ping(peer)
        return bool(late)

    def on_page(self, sender: int, message: Page) -> bool:
        """Handle a peer's page. Returns False if it answers another request."""
        if message.number != self._number:
            return False
        if sender in self._theirs:
            self._theirs[sender] = dict(zip(message.keys, message.versions, strict=True))
            if message.following is not None:
                self._ends.append(message.following)
            if None not in self._theirs.values():
                self._compare()
        return True

    def _compare(self) -> None:
        end = min(self._ends, default=None)
        own = [(key, version) for key, version in self._own.items() if end is None or key < end]
        now = self._context.now
        pages = {peer: theirs or {} for peer, theirs in self._theirs.items()}
        pause = _YIELD_S if self._context.scan_budget.is_spent else _PAGE_S
        for peer, theirs in pages.items():
            lacking = [key for key, version in own if self._lacks(peer, key, version, theirs.get(key))]
            self._handoff.add(peer, lacking)
            if len(lacking) >= _BUSY_KEYS:
                pause = _BUSY_S
            elif lacking:
                pause = min(pause, _PAGE_S)
        self.counters["audited_keys"] += len(own)
        self._number = 0
        self._own, self._deleted, self._theirs = {}, set(), {}
        self._start = end
        self._wake = now + pause * self._pace
        self._began += max(pause - _PAGE_S, 0.0) * self._pace  # Yielding must not lengthen the rest between passes.
        if end is None:
            self.counters["audits"] += 1
            self._due_at = min(self._due_at, now + max(_REST_S * self._pace, _REST_TIMES * (now - self._began)))

    def _lacks(self, peer: int, key: bytes, version: int, theirs: int | None) -> bool:
        if theirs is not None:
            return 0 < theirs < version  # 0 means that the peer's version is unknown.
        if peer not in self._context.placement.replicas(key).nodes:
            return False
        # A peer may already have collected the tombstone, but the key's home must be the last to drop it.
        return key not in self._deleted or self._context.placement.home(key) == peer

    def status(self) -> dict[str, int]:
        """Counters."""
        return self.counters

    def deadline(self) -> float:
        """Return when the next tick is needed."""
        if not self._peers():
            return _NEVER
        return self._wake if self._start is not None else max(self._wake, self._due_at)
