"""Generates the table in the top-level README from the raw results."""

import statistics
from typing import Any, Final

from comparison.report import table
from paxoskv.tools.compare.results import Results
from paxoskv.tools.compare.tables import format_number

_SYSTEMS: Final = {"leaderless": "Paxos mode", "raft": "Raft mode", "etcd": "etcd 3.4"}
_WRITES: Final = {"mix": "writes", "connections": "shared"}
_ROWS: Final[tuple[tuple[str, str, str, dict[str, Any]], ...]] = (
    ("Durable writes/s, 256 tasks sharing a client", "clients", "ops_per_s", {**_WRITES, "clients": 256}),
    ("The same with a client for each task", "clients", "ops_per_s", {"connections": "own"}),
    ("Linearizable reads/s, 256 tasks", "clients", "ops_per_s", {"mix": "reads"}),
    ("Median write latency in ms, one task", "clients", "p50_ms", {**_WRITES, "clients": 1}),
    ("Outage in ms when a node (the leader, if any) is killed", "failure", "nobody_ms", {"fault": "kill"}),
    ("Outage in ms when it is paused", "failure", "nobody_ms", {"fault": "pause"}),
)


def overview_table(results: Results) -> str:
    """Compare both modes with etcd, each through its public client."""
    rows = [
        [
            title,
            *[
                format_number(statistics.median(results.values(scenario, system, figure, **point)))
                for system in _SYSTEMS
            ],
        ]
        for title, scenario, figure, point in _ROWS
    ]
    return table(["Public client, default settings", *_SYSTEMS.values()], rows)
