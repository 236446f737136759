"""Generates the tables in the top-level README from the raw results."""

import statistics
from collections.abc import Iterable, Sequence

from comparison.published import ETCD_VARIANTS, MAIN, OVERVIEW, PAUSE, Headline
from comparison.report import table
from paxoskv.tools.compare.results import Results
from paxoskv.tools.compare.tables import format_number


def pause_table(results: Results) -> str:
    """Show what a paused node costs in both modes, in etcd, and in the variant of etcd with the shortest outage."""
    _, best = min(([_median(results, row, system) for row in PAUSE], system) for system in ETCD_VARIANTS)
    return _table(results, "One of three nodes is paused", PAUSE, (*MAIN, best))


def overview_table(results: Results) -> str:
    """Compare both modes with etcd, each through its public client."""
    return _table(results, "Public client", OVERVIEW, MAIN)


def _median(results: Results, row: Headline, system: str) -> float:
    return statistics.median(results.values(row.scenario, system, row.figure, **row.point))


def _table(results: Results, title: str, rows: Iterable[Headline], systems: Sequence[str]) -> str:
    etcd = f"etcd {results.about['systems']['etcd']['versions']['etcd']}"
    cells = [[row.title, *[format_number(_median(results, row, system)) for system in systems]] for row in rows]
    return table([title, *[etcd if system == "etcd" else results.title(system) for system in systems]], cells)
