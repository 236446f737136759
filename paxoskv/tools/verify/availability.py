"""Measures how long clients were without service during faults."""

import bisect
import time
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


def availability(incidents: Sequence[Incident], logs: Sequence[ClientLog], began: float) -> dict[str, Availability]:
    """Return the longest gaps by fault kind. A gap that overlaps several faults counts only under SEVERAL."""
    now = time.monotonic()
    spans = [(each.start - began, (now if each.finish is None else each.finish) - began) for each in incidents]
    found: dict[str, Availability] = {}
    together: set[int] = set()
    for incident, (start, finish) in zip(incidents, spans, strict=True):
        found.setdefault(incident.kind, Availability()).incidents += 1
        gaps = [(before, after, log.node) for log in logs for before, after in _gaps(log.successes, start, finish)]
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


def _gaps(successes: Sequence[float], start: float, finish: float) -> Iterator[tuple[float, float]]:
    """Return the gaps between successes that overlap `start` to `finish`. An open gap ends at `finish`."""
    first, last = bisect.bisect_left(successes, start), bisect.bisect_right(successes, finish)
    before = successes[first - 1] if first else 0.0
    return pairwise([before, *successes[first:last], successes[last] if last < len(successes) else finish])
