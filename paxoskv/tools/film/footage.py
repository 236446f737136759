"""Loads trace files, groups them by cluster and converts them to animation data."""

from collections.abc import Callable, Sequence
from itertools import chain
from pathlib import Path
from typing import Any

from paxoskv.tools.film.reel import EVENTS_MAX, Cut, Reel, make_reel
from paxoskv.wire.trace import merging, reading
from paxoskv.wire.trace.reading import NotATrace


def make_reels(
    paths: Sequence[Path],
    cut: Cut,
    events_max: int = EVENTS_MAX,
    progress: Callable[[int], object] = lambda count: None,
) -> list[Reel]:
    """Return one reel per trace, in file order. Traces from live nodes of the same cluster are merged.

    Raises NotATrace if a file is invalid or no event passes the filter.
    """
    clusters: dict[Any, list[Path]] = {}
    for number, path in enumerate(paths):
        begin = next(reading.read(path))
        # Simulated traces and already merged traces each cover a whole cluster.
        alone = begin["source"] != "live" or "node" not in begin
        clusters.setdefault(number if alone else (begin.get("cluster"), begin["mode"]), []).append(path)
    reels = []
    for cluster, files in clusters.items():
        if isinstance(cluster, int):
            events = reading.read(files[0], progress)
        else:
            events = iter(merging.merge([reading.read(path, progress) for path in files]))
        reel = make_reel(events, cut, events_max)
        if not reel.events:
            names = ", ".join(map(str, files))
            raise NotATrace(f"nothing of {names} is left to show: {why_empty(cut)}")
        reels.append(reel)
    return reels


def why_empty(cut: Cut) -> str:
    """Explain why an animation has no events."""
    asked = chain(
        [] if cut.start is None else [f"--from {cut.start:g}"],
        [] if cut.end is None else [f"--to {cut.end:g}"],
        [] if cut.keys is None else [f"--key {key}" for key in sorted(cut.keys)],
    )
    words = " ".join(asked)
    return f"no event is within {words}" if words else "it has no events"
