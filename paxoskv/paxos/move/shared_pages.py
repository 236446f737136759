"""The pages that a source has just built in a move, kept for the other replicas that sync the same keys."""

from bisect import bisect_left
from collections import deque
from math import inf
from typing import Final, NamedTuple

from msgspec.structs import replace

from paxoskv.core.cluster.quorum import ReplicaSet
from paxoskv.paxos.messages import SyncPage

# Any page of the current epoch is safe to use (M5), but every key written since it was built is disputed.
_LIFETIME_S: Final = 0.25
_PAGES_MAX: Final = 4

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
    """A small cache of pages."""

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
