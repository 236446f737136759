"""What the published run measures: exactly the rows that docs/benchmarks.md and the README show."""

from typing import Final, Literal, NamedTuple

from comparison.scenarios import large_values, processes, workloads
from paxoskv.tools.compare.report import verdict
from paxoskv.tools.compare.results import Point, Results
from paxoskv.tools.compare.runner import Part
from paxoskv.tools.compare.scenarios.failure import RESOLUTION_MS
from paxoskv.tools.compare.tables import Cell

SECONDS: Final = 2.0
ROUNDS: Final = 5
"""Of each headline row."""
OTHER_ROUNDS: Final = 3

PAXOS: Final = "leaderless-compiled"
SPREAD: Final = "leaderless-spread-compiled"
INTERPRETED: Final = "leaderless"
RAFT: Final = "raft-compiled"
RAFT_ROUTINGS: Final = (RAFT, "raft-spread-compiled", "raft-followers-compiled")
ETCD: Final = "etcd"
TUNED_ETCD: Final = "etcd-tuned"
_MODES: Final = (PAXOS, RAFT)
_MAIN: Final = (*_MODES, ETCD)


class Figure(NamedTuple):
    """A published figure, and the systems on which it is measured. Ratios are those of the first system."""

    title: str
    scenario: str
    point: Point
    systems: tuple[str, ...] = _MAIN
    key: str = "ops_per_s"
    rounds: int = OTHER_ROUNDS

    def cell(self, results: Results, system: str) -> Cell | None:
        """Return one system's median and range."""
        return Cell.of(list(self._by_round(results, system).values()))

    def compare(self, results: Results, rival: str) -> verdict.Comparison | None:
        """Compare the first system with `rival`."""
        better: Literal["higher", "lower"] = "higher" if self.key.endswith("_per_s") else "lower"
        resolution = RESOLUTION_MS if self.scenario == "failure" and self.key.endswith("_ms") else 0.0
        ours, theirs = self._by_round(results, self.systems[0]), self._by_round(results, rival)
        return verdict.compare(ours, theirs, better, resolution)

    def _by_round(self, results: Results, system: str) -> dict[int, float]:
        return results.by_round(self.scenario, system, self.key, **self.point) if system in self.systems else {}


def _throughput(title: str, workload: str) -> Figure:
    return Figure(title, "processes", {"workload": workload}, (*_MAIN, INTERPRETED), rounds=ROUNDS)


def _fault(title: str, scenario: str, point: Point, key: str) -> Figure:
    return Figure(title, scenario, point, (*_MAIN, TUNED_ETCD), key, ROUNDS)


THROUGHPUT: Final = (
    _throughput("Overwrites/s", processes.OVERWRITES),
    _throughput("Inserts/s", processes.INSERTS),
    _throughput("Reads/s", processes.READS),
    _throughput("Two-key transactions/s", processes.TRANSACTIONS),
)
_SLOW_LINKS: Final = {"case": large_values.SLOW_LINKS}
CASES: Final = (
    Figure("Transactions/s on ten hot keys", "transfer", {"op": "rmw", "accounts": 10}),
    Figure("Uncached overwrites/s", "workloads", {"workload": workloads.BEYOND_CACHE}),
    Figure("Uncached reads/s", "workloads", {"workload": workloads.UNCACHED_READS}),
    Figure("`expire` calls/s on large values", "large-values", {"case": large_values.EXPIRE}, _MODES),
    Figure("Large puts/s on slow links", "large-values", _SLOW_LINKS),
    Figure("The same with `spread`", "large-values", _SLOW_LINKS, (SPREAD, RAFT, ETCD)),
    *(
        Figure(f"{region}, {kind} key, ms", "wide-area", {"kind": kind, "best": True}, key=f"p50_ms_{node}")
        for kind in ("own", "shared")
        for node, region in enumerate(("West US", "Central US", "Asia"), 1)
    ),
)
FAULTS: Final = (
    _fault("Frozen: outage, ms", "failure", {"fault": "pause"}, "nobody_ms"),
    _fault("Killed: outage, ms", "failure", {"fault": "kill"}, "nobody_ms"),
    _fault("Throttled: p99 latency, ms", "throttled", {"rate": 1000}, "p99_ms"),
)
FAULT_DETAILS: Final = (
    _fault("Throttled: p90 latency, ms", "throttled", {"rate": 1000}, "p90_ms"),
    *(
        _fault(f"{state}: {title}", "failure", {"fault": fault}, key)
        for title, key in (("slowest call, ms", "slowest_ms"), ("failed calls", "errors_count"))
        for state, fault in (("Frozen", "pause"), ("Killed", "kill"))
    ),
)
SCALE_OUT: Final = (
    Figure("3 nodes", "more-nodes", {"nodes": 3}, (PAXOS, SPREAD, *RAFT_ROUTINGS), "estimated_ops_per_s"),
    Figure("9 nodes, three shards", "more-nodes", {"nodes": 9}, (PAXOS, SPREAD), "estimated_ops_per_s"),
    Figure("9 nodes, three separate clusters", "more-nodes", {"nodes": 3}, RAFT_ROUTINGS, "separate_ops_per_s"),
)
_ALL: Final = (*_MAIN, "zookeeper", "gryadka", "pysyncobj", "redis")
_WRITES: Final = {"mix": "writes", "connections": "shared"}
ONE_PROCESS: Final = (
    Figure("Overwrites/s, 256 tasks", "clients", {**_WRITES, "clients": 256}, _ALL),
    Figure("Median ms, one task", "clients", {**_WRITES, "clients": 1}, _ALL, "p50_ms"),
)

FIGURES: Final = (*THROUGHPUT, *CASES, *FAULTS, *FAULT_DETAILS, *SCALE_OUT, *ONE_PROCESS)
PARTS: Final = tuple(Part(each.scenario, each.systems, each.rounds, each.point) for each in FIGURES)
SCENARIOS: Final = tuple(dict.fromkeys(each.scenario for each in PARTS))
SYSTEMS: Final = tuple(dict.fromkeys(system for each in PARTS for system in each.systems))
