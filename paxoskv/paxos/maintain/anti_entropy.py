"""Anti-entropy: walks over the keys in the background, and repairs the peers that lack some (protocol.md section 9).

Handoff entries are bounded and lost on restart, so a write can stay on a bare majority until it is read. A pass sends
such writes to the replicas that lack them, which needs nothing of those replicas but their pages, in any release. A
replica that knows of its own outage does not wait for this; see `catch_up`.

A *triggered* pass follows an event that may have lost entries, and reads only versions. A *periodic* pass also compares
checksums, for which every replica must read its values. That takes much longer if they are large, so each kind of pass
keeps its own position, and neither waits for the other.
"""

from typing import Final

from paxoskv.paxos.component import Component
from paxoskv.paxos.context import Context
from paxoskv.paxos.maintain.differences import Differences
from paxoskv.paxos.maintain.hinted_handoff import HintedHandoff
from paxoskv.paxos.maintain.walk import Comparison, Walk
from paxoskv.paxos.messages import ChecksumPages, Pages
from paxoskv.paxos.register import is_tombstone

# Delay after a reconnect, since links often return together. Also the rest while a difference is undecided.
_CALM_S: Final = 5.0
# Minimum interval between periodic passes, in seconds and as a multiple of the last pass's pauses. The
# multiple keeps the passes near half a percent of a core, at any size.
_REST_S: Final = 600.0
_REST_TIMES: Final = 50
# Delay between pages. The shorter one applies after a page with at least _BUSY_KEYS differences.
_PAGE_S: Final = 0.05
_BUSY_S: Final = 0.005
_BUSY_KEYS: Final = 32
# Delay after a page without differences while the CPU budget is spent.
_YIELD_S: Final = 0.25
# Interval between checks for an overdue page.
_POLL_S: Final = 0.5
_KEYS_MAX: Final = 256
# Repair backlog above which the pass pauses.
_BEHIND_MAX: Final = 4096
_NEVER: Final = float("inf")


class _Pass:
    """The position and schedule of one kind of pass."""

    def __init__(self) -> None:
        self.start: bytes | None = None
        """Where the next page begins, or None between two passes."""
        self.due_at = _NEVER
        """When the next pass may begin."""
        self.page_at = 0.0
        """When the next page of a running pass may be requested."""
        self.pages = 0
        """How many pages this pass has compared."""

    @property
    def next_at(self) -> float:
        return self.due_at if self.start is None else self.page_at


class AntiEntropy(Component):
    """Runs comparison passes, one page at a time. `pace` scales all intervals."""

    def __init__(self, context: Context, walk: Walk, handoff: HintedHandoff, pace: float) -> None:
        self.counters = {"audited_keys": 0, "audits": 0}
        self.walk = walk
        self.differences = Differences(context)
        self.compares_checksums = False
        """All members understand the request for checksums."""
        self._context = context
        self._handoff = handoff
        self._pace = pace
        self._triggered, self._periodic = _Pass(), _Pass()
        self._lost_entries = 0
        self._poll_at = 0.0
        """When to look at the page in progress again."""

    def peer_up(self, peer: int) -> None:
        """Trigger a pass, since the peer may have missed writes."""
        self._trigger_pass(_CALM_S)

    def peer_lost(self, peer: int) -> None:
        """Trigger a pass, since the peer's last writes may have reached only some replicas."""
        self._trigger_pass(_CALM_S)

    def map_changed(self) -> None:
        """Start a new pass after a change of map. It fills in replicas that missed the move."""
        self.walk.current, self._triggered = None, _Pass()
        self.differences.map_changed()
        self._trigger_pass(_CALM_S)

    def _trigger_pass(self, delay_s: float) -> None:
        now, periodic = self._context.now, self._periodic
        self._triggered.due_at = min(self._triggered.due_at, now + delay_s * self._pace)
        if periodic.next_at == _NEVER:  # The first peer has connected.
            periodic.due_at = now + _REST_S * self._pace

    def compare_checksums_now(self) -> None:
        """Begin the next periodic pass without its rest."""
        self._periodic.due_at = self._context.now
        self._context.wake_by(self._context.now)

    def tick(self) -> None:
        """Request the next page when it is due."""
        context, walk = self._context, self.walk
        if self._handoff.lost_entries != self._lost_entries:
            self._lost_entries = self._handoff.lost_entries
            self._trigger_pass(0.0)
        if self._next_at() > context.now or not walk.can_compare():
            return
        self._poll_at = context.now + context.timeout(_POLL_S)
        if walk.current is not None:
            walk.retry(walk.current)
            return
        due = self._triggered if self._triggered.next_at <= self._periodic.next_at else self._periodic
        if due.start is None:
            due.start, due.due_at, due.pages = b"", _NEVER, 0
        due.page_at = context.now + _PAGE_S * self._pace
        if max(map(self._handoff.behind, walk.peers())) <= _BEHIND_MAX:
            kind = ChecksumPages if due is self._periodic and self.compares_checksums else Pages
            request = kind(context.next_batch(), due.start, None, _KEYS_MAX, kind is Pages, context.epoch)
            walk.request(request, walk.peers(), lambda comparison: self._compare(due, comparison))

    def _compare(self, current: _Pass, comparison: Comparison) -> None:
        context = self._context
        own, own_page = comparison.versions(context.node), comparison.pages[context.node]
        pause = _YIELD_S if context.scan_budget.is_spent else _PAGE_S
        for peer, page in comparison.pages.items():
            if page != own_page and (lacking := self._find_lacking(peer, own, comparison)):
                self._handoff.add(peer, lacking)
                pause = min(pause, _BUSY_S if len(lacking) >= _BUSY_KEYS else _PAGE_S)
        if type(comparison.request) is ChecksumPages:
            self.differences.compare(comparison)
        self.counters["audited_keys"] += len(own)
        current.start, current.page_at = comparison.end, context.now + pause * self._pace
        current.pages += 1
        if current.start is None:
            self.counters["audits"] += 1
            if current is self._periodic:
                # The pages measure the pass, so that neither yielding nor an outage lengthens the rest.
                rest_s = max(_REST_S, _REST_TIMES * current.pages * _PAGE_S)
                if any([not each.is_outvoted for each in self.differences.by_key.values()]):
                    rest_s = _CALM_S
                current.due_at = min(current.due_at, context.now + rest_s * self._pace)

    def _find_lacking(self, peer: int, own: dict[bytes, int], comparison: Comparison) -> list[bytes]:
        placement, theirs, lacking = self._context.placement, comparison.versions(peer), []
        for key, version in own.items():
            if key in theirs:
                is_lacking = 0 < theirs[key] < version
            elif is_tombstone(comparison.own_registers[key]):
                # A peer may already have collected the tombstone, but the key's home must be the last to drop it.
                is_lacking = placement.home(key) == peer
            else:
                is_lacking = peer in placement.replicas(key).nodes
            if is_lacking:
                lacking.append(key)
        return lacking

    def status(self) -> dict[str, int]:
        """Counters."""
        return self.counters

    def _next_at(self) -> float:
        return min(self._triggered.next_at, self._periodic.next_at) if self.walk.current is None else self._poll_at

    def deadline(self) -> float:
        """Return when the next tick is needed."""
        return self._next_at() if self.walk.can_compare() else _NEVER
