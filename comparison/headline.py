"""Generates the tables in README.md and docs/benchmarks.md from the raw results."""

from typing import Final

from comparison.results import Results
from comparison.scenarios.contract import number, significant, silence, table
from comparison.scenarios.throughput import THROUGH_ONE, by_clients

_MODES: Final = {"leaderless": "Paxos mode", "raft": "Raft mode"}
_SYSTEMS: Final = _MODES | {"etcd": "etcd 3.4"}
_FAULTS: Final = {"kill": "Node killed", "pause": "Node paused", "stall": "Disk hangs"}
_OVERVIEW_ROWS: Final = (
    ("Durable writes/s, 256 clients", "ops_per_s", "writes", 256, number),
    ("Linearizable reads/s, 256 clients", "ops_per_s", "reads", 256, number),
    ("Median write latency in ms, 1 client", "p50_ms", "writes", 1, significant),
)
_THROUGHPUT_ROWS: Final = (
    ("leaderless", "writes", "Paxos"),
    ("leaderless", THROUGH_ONE, "Paxos, one node"),
    ("leaderless-compiled", "writes", "Paxos, compiled"),
    ("leaderless-compiled", THROUGH_ONE, "Paxos, compiled, one node"),
    ("raft", "writes", "Raft"),
    ("raft-compiled", "writes", "Raft, compiled"),
    ("etcd", "writes", "etcd 3.4"),
    ("etcd", THROUGH_ONE, "etcd 3.4, leader only"),
)


def overview_table(results: Results) -> str:
    """Compare the default builds of both modes with etcd."""
    rows = [
        [title, *(show(results.median("throughput", system, figure, mix=mix, clients=clients)) for system in _SYSTEMS)]
        for title, figure, mix, clients, show in _OVERVIEW_ROWS
    ]
    return table(["Load generator, same two cores", *_SYSTEMS.values()], rows)


def throughput_table(results: Results) -> str:
    """Tabulate writes per second by number of clients."""
    clients = results.points("throughput", "clients", mix="writes")
    rows = [
        [title, *(number(results.median("throughput", system, "ops_per_s", mix=mix, clients=n)) for n in clients)]
        for system, mix, title in _THROUGHPUT_ROWS
    ]
    return by_clients(clients, rows)


def failure_table(results: Results) -> str:
    """Tabulate outages by fault. etcd is omitted because its results reflect the harness's client timeout."""
    rows = [
        [title, *(silence(results.median("failure", mode, "nobody_ms", fault=fault)) for mode in _MODES)]
        for fault, title in _FAULTS.items()
    ]
    return table(["Fault", *_MODES.values()], rows)
