"""Rule M5: decides what a replica may store from the pages of the old replicas."""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from paxoskv.core.cluster.placement import Placement
from paxoskv.core.cluster.quorum import majority
from paxoskv.paxos.ballot import is_bound
from paxoskv.paxos.messages import SyncPage
from paxoskv.paxos.register import EMPTY


def merge_pages(placement: Placement, node: int, pages: Mapping[int, SyncPage]) -> tuple[SyncPage, list[bytes]]:
    """Merge pages, by sender, up to the end of the shortest. Return what `node` must store, and the disputed keys.

    The senders must include a majority of each key's old replicas. A register is stored only if such a majority reports
    it, so that it is chosen. A copy of any other would be a vote that could make it look chosen after a higher ballot
    has superseded it. A key that is blank on any page is disputed, and its bound is stored as a promise (H7).

    The node compares its own vote with the sources' only for the keys that the result lists. A key is left out if the
    node's own page shows that it already had the sources' vote and all their promises. Any vote that it has cast since
    then keeps those promises. They include the promise floor, so every key is listed if the own page had a lower one.
    """
    shortest = min(pages.values(), key=lambda page: (page.following is None, page.following or b""))
    blanks = _blank_keys(pages.values(), shortest.following)
    differing = _differing_keys(pages.values(), shortest) | blanks
    reports: dict[bytes, list[tuple[int, int, bytes, int]]] = {}
    for sender, page in pages.items() if differing else ():
        for key, ballot, version, register in _rows(page):
            if key in differing:
                reports.setdefault(key, []).append((version, ballot, register, sender))
    promise_floor = max([page.promise_floor for page in pages.values()])
    may_skip = node in pages and pages[node].promise_floor == promise_floor
    # What all senders report is chosen, and each of them has it already.
    rows = [] if may_skip else [row for row in _rows(shortest) if row[0] not in differing]
    disputed: list[bytes] = []
    for key, reported in reports.items():
        version, promised, register, _ = max(reported)
        votes = 0
        for report in reported:
            votes += report[0] == version
            promised = max(promised, report[1])
        if key in blanks or (version and votes < majority(placement.replicas(key).old)):
            disputed.append(key)
            version, register = 0, EMPTY
        # A replica that stays usually has the record already, and need not load it.
        if not may_skip or (version, promised, register, node) not in reported:
            rows.append((key, promised, version, register))
    merged = SyncPage(
        shortest.number,
        shortest.start,
        tuple([row[0] for row in rows]),
        tuple([row[1] for row in rows]),
        tuple([row[2] for row in rows]),
        tuple([row[3] for row in rows]),
        shortest.following,
        max([page.floor for page in pages.values()]),
        epoch=shortest.epoch,
        fraction=shortest.fraction,
        time_floor=max([page.time_floor for page in pages.values()]),
        promise_floor=promise_floor,
    )
    return merged, disputed


def _rows(page: SyncPage) -> Iterator[tuple[bytes, int, int, bytes]]:
    return zip(page.keys, page.promised, page.versions, page.registers, strict=True)


def _blank_keys(pages: Iterable[SyncPage], end: bytes | None) -> set[bytes]:
    """Return the keys before `end` that are blank on some page."""
    rows = [row for page in pages if not all(page.registers) for row in _rows(page)]
    return {key for key, _, version, _ in rows if is_bound(version) and (end is None or key < end)}


def _differing_keys(pages: Iterable[SyncPage], shortest: SyncPage) -> set[bytes]:
    """Return the keys in the range of `shortest` that are not the same in all pages."""
    differing: set[bytes] = set()
    expected = _columns(shortest, shortest.following)
    for page in pages:
        columns = _columns(page, shortest.following)
        if columns[0] == expected[0]:
            for column, other in zip(columns[1:], expected[1:], strict=True):
                if column != other:
                    rows = zip(columns[0], column, other, strict=True)
                    differing.update([key for key, one, another in rows if one != another])
        else:
            unmatched = set(zip(*columns, strict=True)).symmetric_difference(zip(*expected, strict=True))
            differing.update([row[0] for row in unmatched])
    return differing


def _columns(page: SyncPage, end: bytes | None) -> list[tuple[Any, ...]]:
    """Return the columns to compare, up to key `end`. A version determines its register (A3)."""
    count = len(page.keys) if end is None else bisect_left(page.keys, end)
    return [page.keys[:count], page.promised[:count], page.versions[:count]]
