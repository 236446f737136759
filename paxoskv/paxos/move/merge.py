"""Rule M5: decides what a replica may store from the pages of the old replicas."""

from collections.abc import Mapping

from paxoskv.core.cluster.placement import Placement
from paxoskv.core.cluster.quorum import majority
from paxoskv.paxos.messages import SyncPage
from paxoskv.paxos.register import EMPTY


def merge_pages(placement: Placement, node: int, pages: Mapping[int, SyncPage]) -> tuple[SyncPage, list[bytes]]:
    """Merge pages, by sender, up to the end of the shortest. Return what `node` must store, and the disputed keys.

    The senders must include a majority of each key's old replicas. A register is stored only if such a majority reports
    it, so that it is chosen. A copy of any other would be a vote that could make it look chosen after a higher ballot
    has superseded it.
    """
    shortest = min(pages.values(), key=lambda page: (page.following is None, page.following or b""))
    end = shortest.following
    reports: dict[bytes, list[tuple[int, int, bytes, int]]] = {}
    for sender, page in pages.items():
        for key, ballot, version, register in zip(page.keys, page.promised, page.versions, page.registers, strict=True):
            if end is None or key < end:
                reports.setdefault(key, []).append((version, ballot, register, sender))
    rows: list[tuple[bytes, int, int, bytes]] = []
    disputed: list[bytes] = []
    for key, reported in reports.items():
        version, promised, register, _ = max(reported)
        votes = 0
        for report in reported:
            votes += report[0] == version
            promised = max(promised, report[1])
        if version and votes < majority(placement.replicas(key).old):
            disputed.append(key)
            version, register = 0, EMPTY
        # A replica that stays usually has the record already, and need not load it.
        if (version, promised, register, node) not in reported:
            rows.append((key, promised, version, register))
    merged = SyncPage(
        shortest.number,
        shortest.start,
        tuple([row[0] for row in rows]),
        tuple([row[1] for row in rows]),
        tuple([row[2] for row in rows]),
        tuple([row[3] for row in rows]),
        end,
        max([page.floor for page in pages.values()]),
        epoch=shortest.epoch,
        fraction=shortest.fraction,
        time_floor=max([page.time_floor for page in pages.values()]),
    )
    return merged, disputed
