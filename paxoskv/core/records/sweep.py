"""A background scan for expired keys, tombstones, orphaned promises and guards that no timer tracks.

It pages through this node's keys, so storage needs no expiry index that every write would have to maintain. A pass that
finds nothing is followed by a long pause, and slows down while the CPU budget is spent.

Listing unsaved keys needs an index that slows down writes. A busy node saves its keys soon, so a pass reads only
storage if a checkpoint has begun since the previous pass began. An idle node may never checkpoint, so any other pass
includes the unsaved keys. Either way, one of the next three passes sees a record (X16).
"""

from collections.abc import Callable
from typing import Final, NamedTuple

from paxoskv.core.scan import LocalPages
from paxoskv.core.scan_budget import ScanBudget

# A page of this size blocks the node for a few milliseconds.
_PAGE_KEYS: Final = 512
# Pause between pages, and the shorter pause after a page with at least _BUSY_KEYS findings.
_PAGE_S: Final = 0.125
_BUSY_S: Final = 0.01
_BUSY_KEYS: Final = 32
# Pause after a page without findings while the budget is spent, unless this pass or the last has found _BUSY_KEYS.
_YIELD_S: Final = 0.75
# If keys may expire, a slowed pass still ends within this time, since the timer wheel reaches only ten minutes ahead.
_EXPIRING_PASS_S: Final = 480.0
# Pause between passes, with and without findings.
_PASS_S: Final = 1.0
_IDLE_S: Final = 60.0
# Once this many passes in a row have found nothing, another would find nothing either, until a key gets an expiry, a
# tombstone, a guard or a bare promise. The pause lasts until then, or for this multiple of a pass.
_UNCHANGED_PASSES: Final = 3
_UNCHANGED_REST_TIMES: Final = 50
# Timeout for a page when the disk hangs.
_TIMEOUT_S: Final = 10.0


class Findings(NamedTuple):
    """What the sweep found in one page."""

    keys: int
    """Number of keys newly scheduled for removal."""
    expiring: bool
    """Whether any key has an expiry."""
    tombstones: int = 0
    """Number of tombstones, whether or not they can be collected."""


class Sweep:
    """One node's sweep, a page at a time."""

    def __init__(
        self,
        pages: LocalPages,
        inspect: Callable[[list[bytes], dict[bytes, bytes]], Findings],
        budget: ScanBudget,
        pace: float = 1.0,
    ) -> None:
        """`inspect` receives a page's keys and their stored records. `pace` scales all pauses."""
        self.counters = {"sweeps": 0}
        self.tombstones = 0
        """Number of tombstones that the last pass has seen, or this one if that is more."""
        self._tombstones_seen = 0
        self._pages = pages
        self._inspect = inspect
        self._budget = budget
        self._pace = pace
        self._start = b""
        self._wake = 0.0
        self._number = 0
        """Number of the last page requested."""
        self._is_page_pending = False
        self._found = self._found_before = 0
        """Number of keys to remove that this pass has found, and that the last one found."""
        self._page_count = self._page_count_before = 0
        self._key_count = 0
        """Number of keys that this pass has seen."""
        self._is_expiring, self._was_expiring = False, True
        """Whether this pass, and the last one, has seen a key with an expiry. The first pass must assume so."""
        self._checkpoints = -1
        """Number of checkpoints before this pass began. The first pass cannot tell yet whether the node is idle."""
        self._is_idle = False
        """Whether no checkpoint began during the previous pass or the pause after it."""
        self._slow_s = _YIELD_S
        self._now = 0.0
        self._state: object = None
        self._unchanged_passes = 0
        """Number of passes begun since the state last changed, or a pass found something."""
        self._rest_until = 0.0

    def tick(self, now: float, expiry_seen: bool, is_behind: bool, key_count: int, state: object = None) -> None:
        """Request the next page if it is due and the consumer is not behind.

        `expiry_seen`: a key has been given an expiry since the start, so every pass includes unsaved keys.
        `key_count` estimates the size of the store. `state` must change whenever a pass could find something new.
        """
        self._now = now
        if now < self._wake:
            return
        if is_behind:
            self._wake = now + _BUSY_S
            return
        if state != self._state or self._is_page_pending:  # A pass whose page has timed out proves nothing.
            self._state, self._unchanged_passes = state, 0
        if not self._start and self._unchanged_passes >= _UNCHANGED_PASSES and now < self._rest_until:
            self._wake = now + _IDLE_S * self._pace
            return
        number = self._number = self._number + 1
        self._wake, self._is_page_pending = now + _TIMEOUT_S, True

        def found(keys: list[bytes], blobs: dict[bytes, bytes], following: bytes | None) -> None:
            if self._number == number:
                self._is_page_pending = False
                self._key_count += len(keys)
                self._schedule_next(self._inspect(keys, blobs), following)

        self._slow_s = self._slow_pause(expiry_seen, key_count)
        if not self._start:
            self._unchanged_passes += 1
            self._is_idle, self._checkpoints = self._checkpoints == self._pages.checkpoints, self._pages.checkpoints
        if expiry_seen or self._is_idle:
            self._pages.page(self._start, None, found, now, _PAGE_KEYS)
        else:
            self._pages.saved(self._start, found, _PAGE_KEYS)

    def _schedule_next(self, findings: Findings, following: bytes | None) -> None:
        self._is_expiring = self._is_expiring or findings.expiring
        self._page_count += 1
        self._found += findings.keys
        self._tombstones_seen += findings.tombstones
        self.tombstones = max(self.tombstones, self._tombstones_seen)
        pause = _BUSY_S if findings.keys >= _BUSY_KEYS else _PAGE_S
        if self._budget.is_spent and not findings.keys and max(self._found, self._found_before) < _BUSY_KEYS:
            pause = self._slow_s
        if following is None:
            self.counters["sweeps"] += 1
            pause = _IDLE_S
            if self._found or self._is_expiring:
                pause, self._unchanged_passes = _PASS_S, 0
            self._rest_until = self._now + _UNCHANGED_REST_TIMES * self._page_count * _PAGE_S * self._pace
            self._is_expiring, self._was_expiring = False, self._is_expiring
            self._page_count, self._page_count_before = 0, self._page_count
            self._key_count = 0
            self.tombstones, self._tombstones_seen = self._tombstones_seen, 0
            self._found, self._found_before = 0, self._found
        self._start = following or b""
        self._wake = self._now + pause * self._pace

    def _slow_pause(self, expiry_seen: bool, key_count: int) -> float:
        if not (expiry_seen or self._is_expiring or self._was_expiring):
            return _YIELD_S
        # A page of large records has fewer keys.
        page_keys = self._key_count / self._page_count if self._key_count else _PAGE_KEYS
        pages = max(self._page_count_before, self._page_count, int(key_count / page_keys), 1)
        return min(max(_EXPIRING_PASS_S / pages, _PAGE_S), _YIELD_S)

    def deadline(self) -> float:
        """Return when the next tick is due."""
        return self._wake
