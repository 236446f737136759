"""The sweep: what has expired or was deleted, and no agenda has, is found in the order of the keys.

It goes through this node's own keys, those in memory and those in storage alike, by the pages that scans are made of.
So storage needs no index of expiries, which every write would have to keep. A pass over keys of which none expires is
followed by a long pause, so that who does not use expiry pays next to nothing.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

from paxoskv.core.scan import LocalPages

# They hold a node up for some milliseconds.
_PAGE_KEYS: Final = 512
# Between two pages; hardly any after one in which so many were found.
_PAGE_S: Final = 0.125
_BUSY_S: Final = 0.01
_BUSY_KEYS: Final = 32
# Between two passes, when there will be more to find, and when not.
_PASS_S: Final = 1.0
_IDLE_S: Final = 60.0
# A page that never comes, since the disk hangs, is waited for this long.
_PATIENCE_S: Final = 10.0


class Findings(NamedTuple):
    """Of a page."""

    keys: int
    """How many are now on their way out, and were not before."""
    expiring: bool
    """Some have an expiry."""


class Sweep:
    """One node's sweep, a page at a time."""

    def __init__(
        self, pages: LocalPages, look: Callable[[list[bytes], dict[bytes, bytes]], Findings], pace: float = 1.0
    ) -> None:
        """`look` takes a page's keys, and what storage has of some. All pauses are `pace` times as long."""
        self.counters = {"sweeps": 0}
        self._pages = pages
        self._look = look
        self._pace = pace
        self._start = b""
        self._wake = 0.0
        self._number = 0
        """Of the last page that was asked for."""
        self._is_of_use = False
        """This pass has found something, or what the next one may."""
        self._now = 0.0

    def tick(self, now: float, with_memory: bool, is_behind: bool) -> None:
        """Take the next page, if it is time, unless who sees to the findings `is_behind`; with keys that were never
        saved only if some of those may expire."""
        self._now = now
        if now < self._wake:
            return
        if is_behind:
            self._wake = now + _BUSY_S
            return
        number = self._number = self._number + 1
        self._wake = now + _PATIENCE_S

        def found(keys: list[bytes], blobs: dict[bytes, bytes], following: bytes | None) -> None:
            if self._number == number:
                self._go_on(self._look(keys, blobs), following)

        if with_memory:
            self._pages.page(self._start, None, found, now, _PAGE_KEYS)
        else:
            self._pages.saved(self._start, found, _PAGE_KEYS)

    def _go_on(self, findings: Findings, following: bytes | None) -> None:
        self._is_of_use = self._is_of_use or findings.expiring or findings.keys > 0
        pause = _BUSY_S if findings.keys >= _BUSY_KEYS else _PAGE_S
        if following is None:
            self.counters["sweeps"] += 1
            pause = _PASS_S if self._is_of_use else _IDLE_S
            self._is_of_use = False
        self._start = following or b""
        self._wake = self._now + pause * self._pace

    def deadline(self) -> float:
        """When the next tick is of use."""
        return self._wake
