"""What the published runs measure: exactly the rows that docs/benchmarks.md and the README show."""

from collections.abc import Sequence
from typing import Final, NamedTuple

from comparison.scenarios import host_faults, large_values, processes, workloads
from comparison.scenarios.host_faults import Fault
from comparison.systems import ETCD_BY_TIMEOUT, RAFT_BY_TIMEOUT
from paxoskv.tools.compare.report import conclusion
from paxoskv.tools.compare.report.conclusion import Figure, Line
from paxoskv.tools.compare.report.verdict import Comparison
from paxoskv.tools.compare.results import Results
from paxoskv.tools.compare.runner import Part
from paxoskv.tools.compare.scenarios import workers

SECONDS: Final = 2.0
ROUNDS: Final = 5
"""Of each fault and each row of the conclusion."""
OTHER_ROUNDS: Final = 3
# Rates that are bound by the CPU vary the most.
THROUGHPUT_ROUNDS: Final = 8
ROUNDS_MAX: Final = 25
"""Further rounds end at this number."""

PAXOS: Final = "leaderless-compiled"
SPREAD: Final = "leaderless-spread-compiled"
GATEWAY: Final = "leaderless-gateway-compiled"
INTERPRETED: Final = "leaderless"
RAFT: Final = "raft-compiled"
RAFT_ROUTINGS: Final = (RAFT, "raft-spread-compiled", "raft-followers-compiled")
ETCD: Final = "etcd"
LEADER_ETCD: Final = "etcd-leader"
FAST_TIMEOUT_MS: Final = 100
"""The election timeout that etcd's tuning guide gives as its example for a fast network."""
FAST_RAFT: Final = RAFT_BY_TIMEOUT[FAST_TIMEOUT_MS].name
FAST_ETCD: Final = ETCD_BY_TIMEOUT[FAST_TIMEOUT_MS].name


class Row(NamedTuple):
    """A published figure. If a system has several variants, all are measured and the best is shown."""

    figure: Figure
    rounds: int = OTHER_ROUNDS
    paxos: tuple[str, ...] = (PAXOS,)
    raft: tuple[str, ...] = (RAFT,)
    etcd: tuple[str, ...] = (ETCD, LEADER_ETCD)
    others: tuple[str, ...] = ()
    """Further systems, which get a cell but no comparison."""
    client: str = ""
    """How paxoskv is called, for the README."""
    paxos_row: Row | None = None
    """The row that has Paxos mode's figure, if this one measures only its rivals."""

    @property
    def systems(self) -> tuple[str, ...]:
        """All systems on which the figure is measured."""
        return (*self.paxos, *self.raft, *self.etcd, *self.others)

    def titled(self, title: str, client: str = "") -> Row:
        """Return the same row under another title."""
        return self._replace(figure=self.figure._replace(title=title), client=client)

    def line(self, results: Results) -> Line | None:
        """Compare Paxos mode with Raft mode and etcd."""
        source = self.paxos_row or self
        rivals = [self.figure.series(results, each) for each in (self.raft, self.etcd)]
        return Line.of(self.figure, source.figure.series(results, source.paxos), rivals)

    def comparisons(self, results: Results) -> list[Comparison]:
        """Return the comparisons of `line` that were measured."""
        line = self.line(results)
        return [each for each in line.against if each] if line else []

    def part(self, systems: tuple[str, ...], rounds: int) -> Part:
        """Return the samples to take."""
        return Part(self.figure.scenario, systems, rounds, self.figure.point)


def _throughput(title: str, workload: str) -> Row:
    return Row(Figure(title, "processes", {"workload": workload}), THROUGHPUT_ROUNDS, others=(INTERPRETED,))


def _region(title: str, node: int, kind: str) -> Row:
    figure = Figure(f"{title}, {kind} key, ms", "wide-area", {"kind": kind, "best": True}, f"p50_ms_{node}")
    return Row(figure, ROUNDS, etcd=(ETCD,))


def _fault(title: str, fault: Fault, key: str) -> Row:
    return Row(Figure(title, fault.scenario, {}, key), ROUNDS, raft=(FAST_RAFT,), etcd=(FAST_ETCD,))


OVERWRITES: Final = _throughput("Overwrites/s", processes.OVERWRITES)
_READS: Final = _throughput("Reads/s", processes.READS)
_TRANSACTIONS: Final = _throughput("Two-key transactions/s", processes.TRANSACTIONS)
_ONE_KEY: Final = Row(conclusion.ONE_KEY, ROUNDS, etcd=(ETCD,))
_EXPIRE: Final = Row(
    Figure("`expire` calls/s on large values", "large-values", {"case": large_values.EXPIRE}), ROUNDS, etcd=()
)
_SLOW_LINKS: Final = Row(
    Figure("Large puts/s on slow links", "large-values", {"case": large_values.SLOW_LINKS}), ROUNDS
)
_SPREAD_LINKS: Final = _SLOW_LINKS._replace(paxos=(SPREAD,))
_WRITES: Final = {"mix": "writes", "connections": "shared"}
_ONE_CALL: Final = Row(conclusion.ONE_CALL._replace(point=_WRITES | {"clients": 1}), ROUNDS)

FAULTS_CONCLUSION: Final = (
    _fault(conclusion.FROZEN.title, host_faults.FROZEN, "nobody_ms"),
    _fault(conclusion.THROTTLED.title, host_faults.THROTTLED, "p99_ms"),
    _fault(conclusion.KILLED.title, host_faults.KILLED, "nobody_ms"),
)
"""The first rows of the conclusion."""
CONCLUSION: Final = (
    Row(conclusion.OWN_KEYS, ROUNDS, etcd=(ETCD,)),
    _SPREAD_LINKS.titled("A node's uplink is the limit, with `spread`: large puts/s"),
    _ONE_CALL,
    OVERWRITES.titled("The CPU is the limit: writes/s"),
    _READS.titled("The CPU is the limit: reads/s"),
    _TRANSACTIONS.titled("The CPU is the limit: two-key transactions/s"),
    _ONE_KEY,
    _EXPIRE.titled("Small changes to large values: calls/s"),
)
_UNCACHED: Final = Row(Figure("Uncached overwrites/s", "workloads", {"workload": workloads.BEYOND_CACHE}))
_TASKS: Final = "asyncio, 256 tasks in 4 processes"
FAULTS_OVERVIEW: Final = (
    FAULTS_CONCLUSION[0].titled("Pause in writes when a node freezes", "asyncio, 500 writes/s"),
    FAULTS_CONCLUSION[1].titled("Write latency (p99) when one node is throttled", "asyncio, 500 writes/s"),
)
"""The first rows of the README's table."""
OVERVIEW: Final = (
    OVERWRITES.titled("Overwrites per second", _TASKS),
    _READS.titled("Reads per second", _TASKS),
    _TRANSACTIONS.titled("Two-key transactions per second", "asyncio, 64 tasks in 4 processes"),
    _UNCACHED.titled("Overwrites per second if the keys exceed the cache", _TASKS),
    _EXPIRE.titled("TTL changes per second on 256 KiB values", "asyncio, 16 tasks"),
)
"""The README's table. It repeats rows of `CONCLUSION` and `SPEED`, including the losses."""
SPEED: Final = (
    OVERWRITES,
    _throughput("Inserts/s", processes.INSERTS),
    _READS,
    _TRANSACTIONS,
    Row(Figure("Transactions/s on ten hot keys", "transfer", {"op": "rmw", "accounts": 10})),
    _ONE_KEY.titled("Puts/s of one key through all nodes"),
    _UNCACHED,
    Row(Figure("Uncached reads/s", "workloads", {"workload": workloads.UNCACHED_READS})),
    _EXPIRE,
    _SLOW_LINKS,
    _SPREAD_LINKS.titled("The same with `spread`"),
)
_REGION_NAMES: Final = {1: "West US", 2: "Central US", 3: "Asia"}
REGIONS: Final = tuple(_region(name, node, kind) for kind in ("own", "shared") for node, name in _REGION_NAMES.items())
FAR_LEADER: Final = tuple(
    Row(
        Figure(f"{name}, own key, leader in Asia, ms", "wide-area", {"kind": "own", "best": False}, f"p50_ms_{node}"),
        paxos=(),
        etcd=(ETCD,),
        paxos_row=_region(name, node, "own"),
    )
    for node, name in _REGION_NAMES.items()
)
"""Paxos mode has no leader, so these are compared with its figures in `REGIONS`."""

MATRIX: Final = {
    fault: (PAXOS, *([] if fault is host_faults.ONE_KEY else [GATEWAY]), FAST_RAFT, RAFT, FAST_ETCD)
    for fault in host_faults.FAULTS
}
"""The systems of each row. A gateway sends all writes of a key through one node."""
MATRIX_TITLES: Final = {
    PAXOS: "Paxos mode",
    GATEWAY: "Through a gateway",
    FAST_RAFT: f"Raft mode, {FAST_TIMEOUT_MS} ms",
    RAFT: "Raft mode, 400 ms",
    FAST_ETCD: f"etcd, {FAST_TIMEOUT_MS} ms",
}
CONDITIONS: Final = (host_faults.THROTTLED, host_faults.HEAVY_LOSS, host_faults.BUSY)
"""Under these, no node has failed, so a log needs no election to be correct."""
SWEEP: Final = {
    "Raft mode": {ms: system.name for ms, system in RAFT_BY_TIMEOUT.items()},
    "etcd": {ms: system.name for ms, system in ETCD_BY_TIMEOUT.items()},
}

_SHARDED: Final = Row(
    Figure("9 nodes, three shards", "more-nodes", {"nodes": 9}, "estimated_ops_per_s"),
    paxos=(PAXOS, SPREAD),
    raft=(),
    etcd=(),
)
SCALE_OUT: Final = (
    Row(
        Figure("3 nodes", "more-nodes", {"nodes": 3}, "estimated_ops_per_s"),
        paxos=(PAXOS, SPREAD),
        raft=RAFT_ROUTINGS,
        etcd=(),
    ),
    _SHARDED,
    Row(
        Figure("9 nodes, three separate clusters", "more-nodes", {"nodes": 3}, "separate_ops_per_s"),
        paxos=(),
        raft=RAFT_ROUTINGS,
        etcd=(),
        paxos_row=_SHARDED,
    ),
)
_OTHERS: Final = ("zookeeper", "gryadka", "pysyncobj", "redis")
ONE_PROCESS: Final = (
    Row(Figure("Overwrites/s, 256 tasks", "clients", _WRITES | {"clients": 256}), others=_OTHERS),
    _ONE_CALL._replace(rounds=OTHER_ROUNDS, others=_OTHERS).titled("Median ms, one task"),
)

ROWS: Final = (*CONCLUSION, *SPEED, *REGIONS, *FAR_LEADER, *SCALE_OUT, *ONE_PROCESS)
_SWEPT: Final = tuple(name for by_timeout in SWEEP.values() for name in by_timeout.values())

FAULTS: Final = "faults"
"""Stands for all scenarios `hosts-*`."""
WORKERS: Final = workers.Workers.name
WORKERS_TITLES: Final = {
    PAXOS: "Paxos mode",
    RAFT: "Raft mode",
    LEADER_ETCD: "etcd, Go client",
    "pyetcd": "etcd, Python client",
    "redis-py": "Redis, redis-py",
}
_WORKERS_PART: Final = Part(WORKERS, tuple(WORKERS_TITLES), OTHER_ROUNDS, {})


def workers_row(title: str, count: int, op: str, pause_ms: int = 0, key: str = "ops_per_s") -> Row:
    """Return one figure of the scenario `workers`. etcd's Go client is the rival, because it is the faster one."""
    figure = Figure(title, WORKERS, workers.point_of(count, op, pause_ms), key)
    return Row(figure, etcd=(LEADER_ETCD,), others=("pyetcd", "redis-py"), client=f"blocking, {count} processes")


WORKERS_OVERVIEW: Final = (
    workers_row("Overwrites per second from pre-fork workers", 64, "put"),
    workers_row("Reads per second from pre-fork workers", 64, "get"),
)
"""The last rows of the README's table."""


class Run(NamedTuple):
    """Samples that are taken on one machine and one commit, and have one file of results."""

    name: str
    parts: tuple[Part, ...]
    rounds: int = ROUNDS
    seconds: float = SECONDS

    @property
    def scenarios(self) -> tuple[str, ...]:
        """The names of its scenarios."""
        return tuple(dict.fromkeys(each.scenario for each in self.parts))

    @property
    def systems(self) -> tuple[str, ...]:
        """The names of its systems."""
        return tuple(dict.fromkeys(system for each in self.parts for system in each.systems))


MAIN_RUN: Final = Run("main", tuple(row.part(row.systems, row.rounds) for row in ROWS))
_FAULT_PARTS: Final = (
    *(row.part(row.systems, row.rounds) for row in FAULTS_CONCLUSION),
    *(Part(fault.scenario, systems, ROUNDS, {}) for fault, systems in MATRIX.items()),
    *(Part(fault.scenario, _SWEPT, ROUNDS, {}) for fault in (host_faults.FROZEN, *CONDITIONS)),
)
SEPARATE_RUNS: Final = {
    run.name: run for run in (Run(FAULTS, _FAULT_PARTS), Run(WORKERS, (_WORKERS_PART,), OTHER_ROUNDS, seconds=1.5))
}
"""No comparison spans two runs. Each can therefore be repeated alone, without the hours that all of them take."""


def run_of(scenarios: Sequence[str]) -> Run:
    """Return the separate run that has all these scenarios, or else the main run."""
    return next((run for run in SEPARATE_RUNS.values() if scenarios and {*scenarios} <= {*run.scenarios}), MAIN_RUN)


def further_round(results: Results) -> list[Part]:
    """Return one more round for each row with too few undisturbed ones, and each undecided row of the conclusion."""
    rows = [row for row in (*FAULTS_CONCLUSION, *ROWS) if any(each.is_disturbed for each in row.comparisons(results))]
    rows += [
        row
        for row in (*FAULTS_CONCLUSION, *CONCLUSION)
        if any(each.outcome == "undecided" for each in row.comparisons(results))
    ]
    rows += [row.paxos_row for row in rows if row.paxos_row]
    wanted = [row.part((*row.paxos, *row.raft, *row.etcd), row.rounds) for row in rows]
    if any(each.is_disturbed for row in WORKERS_OVERVIEW for each in row.comparisons(results)):
        wanted.append(_WORKERS_PART)
    parts = []
    for part in wanted:
        # A round that is done has taken all its samples, so the next one must have a new number.
        rounds = 1 + max(each["repeat"] for each in results.done if each["scenario"] == part.scenario)
        if rounds < ROUNDS_MAX:
            parts.append(part._replace(rounds=rounds + 1, first_round=rounds))
    return parts
