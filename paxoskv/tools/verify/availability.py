"""Measures how long clients were without service during faults."""

import bisect
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Final

from paxoskv.tools.verify.clients import ClientLog
from paxoskv.tools.verify.nemesis import Incident

SEVERAL: Final = "several"
"""The kind reported for overlapping faults, which together may leave no quorum."""


@dataclass(slots=True)
class Availability:
    """The longest gaps between successful operations during one kind of fault, in seconds."""

    incidents: int = 0
    others_gap_s: float = 0.0
    """For clients that prefer an unaffected node."""
    own_gap_s: float = 0.0
    """For clients that prefer an affected node."""
    succeeded: int = 0
    failed: int = 0
    """The calls that ended during these faults. They are not counted under SEVERAL."""


def availability(
    incidents: Sequence[Incident], logs: Sequence[ClientLog], began: float, ended: float
) -> dict[str, Availability]:
    """Return the longest gaps by fault kind. A gap that overlaps several faults counts only under SEVERAL.

    The logs count from the monotonic time `began`. The load stopped at `ended`, so nothing later is an outage.
    """
    spans = [(each.start - began, min(each.finish or ended, ended) - began) for each in incidents]
    found: dict[str, Availability] = {}
    together: set[int] = set()
    for incident, (start, finish) in zip(incidents, spans, strict=True):
        if not incident.started:
            continue  # It stays in `spans`, because it may have started halfway.
        of_kind = found.setdefault(incident.kind, Availability())
        of_kind.incidents += 1
        of_kind.succeeded += sum(_count(log.successes, start, finish) for log in logs)
        of_kind.failed += sum(_count(log.failures, start, finish) for log in logs)
        gaps = [(before, after, log.node) for log in logs for before, after in _gaps(log, start, finish)]
        first, last = min([gap[0] for gap in gaps], default=start), max([gap[1] for gap in gaps], default=finish)
        near = [index for index, span in enumerate(spans) if span[0] <= last and first <= span[1]]
        for before, after, node in gaps:
            met = [index for index in near if spans[index][0] <= after and before <= spans[index][1]]
            if len(met) > 1:
                together.update(met)
            seen = found.setdefault(SEVERAL if len(met) > 1 else incident.kind, Availability())
            gap_s = after - max(before, start)
            if any(node in incidents[index].nodes for index in met):
                seen.own_gap_s = max(seen.own_gap_s, gap_s)
            else:
                seen.others_gap_s = max(seen.others_gap_s, gap_s)
    if together:
        found[SEVERAL].incidents = len(together)
    return found


def _count(times: Sequence[float], start: float, finish: float) -> int:
    return max(0, bisect.bisect_right(times, finish) - bisect.bisect_left(times, start))


def _gaps(log: ClientLog, start: float, finish: float) -> Iterator[tuple[float, float]]:
    """Yield the gaps between successes that overlap `start` to `finish`. An open gap ends at `finish`."""
    successes = log.successes
    first, last = bisect.bisect_left(successes, start), bisect.bisect_right(successes, finish)
    earlier = successes[first - 1] if first else 0.0
    later = successes[last] if last < len(successes) else finish
    for success, after in pairwise([earlier, *successes[first:last], later]):
        before = log.resumed.get(success, success)
        if max(before, start) <= finish:
            yield before, after
