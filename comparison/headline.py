"""Generates the tables in the top-level README from the raw results."""

import statistics
from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from comparison.report import table
from comparison.scenarios import workloads
from paxoskv.tools.compare.results import Results
from paxoskv.tools.compare.tables import format_number


class _Row(NamedTuple):
    title: str
    scenario: str
    figure: str
    point: dict[str, Any]


def _workload(title: str, name: str) -> _Row:
    return _Row(title, "workloads", "ops_per_s", {"workload": name})


_SYSTEMS: Final = ("leaderless", "raft", "etcd")
_WRITES: Final = {"mix": "writes", "connections": "shared"}
_PAUSE: Final = (
    _Row("Longest time without a successful write, ms", "failure", "nobody_ms", {"fault": "pause"}),
    _Row("Slowest call, ms (the timeout is 5,000)", "failure", "slowest_ms", {"fault": "pause"}),
    _Row("Failed calls", "failure", "errors_count", {"fault": "pause"}),
)
_OVERVIEW: Final = (
    _Row("Overwrites/s, 256 tasks sharing a client", "clients", "ops_per_s", {**_WRITES, "clients": 256}),
    _Row("Overwrites/s, 256 tasks with a client each", "clients", "ops_per_s", {"connections": "own"}),
    _workload("Overwrites/s, blocking client with 16 threads", workloads.THREADS),
    _workload("Overwrites/s, cache cut to a seventh of the store", workloads.BEYOND_CACHE),
    _workload("Inserts of new keys/s", workloads.INSERTS),
    _Row("Linearizable reads/s", "clients", "ops_per_s", {"mix": "reads"}),
    _Row("Two-key transactions/s, rare conflicts", "transfer", "ops_per_s", {"op": "rmw", "accounts": 10_000}),
    _Row("Two-key transactions/s on ten hot keys", "transfer", "ops_per_s", {"op": "rmw", "accounts": 10}),
    _Row("Median write latency of one task, ms", "clients", "p50_ms", {**_WRITES, "clients": 1}),
)


def pause_table(results: Results) -> str:
    """Show what a paused node costs in both modes and in etcd."""
    return _table(results, "One of three nodes is paused", _PAUSE)


def overview_table(results: Results) -> str:
    """Compare both modes with etcd, each through its public client."""
    return _table(results, "Public client", _OVERVIEW)


def _table(results: Results, title: str, rows: Iterable[_Row]) -> str:
    def median(row: _Row, system: str) -> str:
        return format_number(statistics.median(results.values(row.scenario, system, row.figure, **row.point)))

    etcd = f"etcd {results.about['systems']['etcd']['versions']['etcd']}"
    cells = [[row.title, *[median(row, system) for system in _SYSTEMS]] for row in rows]
    return table([title, "Paxos mode", "Raft mode", etcd], cells)
