"""What the published run measures: the headline rows of the top-level README, and a few other samples."""

from typing import Final, NamedTuple

from comparison.scenarios import workloads
from comparison.scenarios.hung_disk import LONG_PAUSE
from paxoskv.tools.compare.results import Point, Results
from paxoskv.tools.compare.runner import Part
from paxoskv.tools.compare.scenarios.failure import RESOLUTION_MS
from paxoskv.tools.compare.tables import Cell

SECONDS: Final = 2.0
ROUNDS: Final = 5
"""Of each headline row."""
OTHER_ROUNDS: Final = 3
REPEAT_ROUNDS: Final = 3
MODES: Final = ("leaderless", "raft")
MAIN: Final = (*MODES, "etcd")
ETCD_VARIANTS: Final = ("etcd-keepalive", "etcd-tuned")


class Headline(NamedTuple):
    """A row of the README."""

    title: str
    scenario: str
    figure: str
    point: Point
    systems: tuple[str, ...] = MAIN
    resolution: float = 0.0
    """A range up to this size is never wide."""

    def part(self, rounds: int) -> Part:
        """Return the samples that this row needs."""
        return Part(self.scenario, self.systems, rounds, self.point)

    def wide_systems(self, results: Results, rounds: range) -> list[str]:
        """Return the systems whose range in these rounds is wider than half its median."""
        found = []
        for system in self.systems:
            records = results.select(self.scenario, system, **self.point)
            values = [each["data"].get(self.figure) for each in records if each["repeat"] in rounds]
            cell = Cell.of([each for each in values if each is not None])
            if cell and cell.high - cell.low > max(cell.median / 2, self.resolution):
                found.append(system)
        return found


def _pause(title: str, figure: str, resolution: float = 0.0) -> Headline:
    return Headline(title, "failure", figure, {"fault": "pause"}, (*MAIN, *ETCD_VARIANTS), resolution)


def _workload(title: str, name: str) -> Headline:
    return Headline(title, "workloads", "ops_per_s", {"workload": name})


_WRITES: Final = {"mix": "writes", "connections": "shared"}
PAUSE: Final = (
    _pause("Longest time without a successful write, ms", "nobody_ms", RESOLUTION_MS),
    _pause("Slowest call, ms (the timeout is 5,000)", "slowest_ms", RESOLUTION_MS),
    _pause("Failed calls", "errors_count"),
)
OVERVIEW: Final = (
    Headline("Overwrites/s, 256 tasks sharing a client", "clients", "ops_per_s", {**_WRITES, "clients": 256}),
    Headline("Overwrites/s, 256 tasks with a client each", "clients", "ops_per_s", {"connections": "own"}),
    _workload("Overwrites/s, blocking client with 16 threads", workloads.THREADS),
    _workload("Overwrites/s, cache cut to a seventh of the store", workloads.BEYOND_CACHE),
    _workload("Inserts of new keys/s", workloads.INSERTS),
    Headline("Linearizable reads/s", "clients", "ops_per_s", {"mix": "reads"}),
    Headline("Two-key transactions/s, rare conflicts", "transfer", "ops_per_s", {"op": "rmw", "accounts": 10_000}),
    Headline("Two-key transactions/s on ten hot keys", "transfer", "ops_per_s", {"op": "rmw", "accounts": 10}),
    Headline("Median write latency of one task, ms", "clients", "p50_ms", {**_WRITES, "clients": 1}),
)
HEADLINES: Final = (*PAUSE, *OVERVIEW)
_OTHERS: Final = ("zookeeper", "gryadka", "pysyncobj", "redis")
PARTS: Final = (
    *(each.part(ROUNDS) for each in HEADLINES),
    Part("clients", MAIN, OTHER_ROUNDS, {"clients": 16}),
    Part("clients", _OTHERS, OTHER_ROUNDS, {"connections": "shared", "clients": 1}),
    Part("clients", _OTHERS, OTHER_ROUNDS, {"connections": "shared", "clients": 256}),
    Part("throughput", MAIN, OTHER_ROUNDS, {"mix": "writes", "clients": 256}),
    Part("failure", (*MAIN, "etcd-tuned"), OTHER_ROUNDS, {"fault": "kill"}),
    Part("failure", ("etcd-keepalive",), OTHER_ROUNDS, {"fault": LONG_PAUSE}),
    Part("wide-area", MAIN, OTHER_ROUNDS, {"best": True}),
    Part("more-nodes", MODES, OTHER_ROUNDS, {"nodes": 3}),
    Part("more-nodes", MODES, OTHER_ROUNDS, {"nodes": 9}),
)
SCENARIOS: Final = tuple(dict.fromkeys(each.scenario for each in PARTS))
SYSTEMS: Final = (*MAIN, *ETCD_VARIANTS, *_OTHERS)
_FIRST: Final = range(ROUNDS)
_REPEAT: Final = range(ROUNDS, ROUNDS + REPEAT_ROUNDS)


def repeats(results: Results) -> list[Part]:
    """Return further rounds for the wide rows. Only the first rounds decide, so no row is repeated twice."""
    return [each.part(_REPEAT.stop) for each in HEADLINES if each.wide_systems(results, _FIRST)]


def describe_repeats(results: Results) -> str:
    """State the rule for wide rows, how often it applied, and what stayed wide."""
    wide = [each for each in HEADLINES if each.wide_systems(results, _FIRST)]
    text = (
        f"The {len(HEADLINES)} rows of the project's README have {ROUNDS} rounds, and other figures {OTHER_ROUNDS}. If "
        f"a system's range in such a row is wider than half its median (and than {RESOLUTION_MS:g} ms, after a fault), "
        f"the row is repeated once on all its systems, for {REPEAT_ROUNDS} rounds. All rounds are pooled, and none is "
        f"dropped. Other figures are not repeated, even if they are wide. Rows that needed a repeat: {len(wide)}."
    )
    lines = []
    for row in wide:
        again = [results.title(system) for system in row.wide_systems(results, _REPEAT)]
        rounds = min(len(results.values(row.scenario, each, row.figure, **row.point)) for each in row.systems)
        if again:
            outcome = f"wide again in the repeat, for {'; '.join(again)}"
        else:
            outcome = "not wide within the repeat" if rounds >= _REPEAT.stop else "the repeat is incomplete"
        lines.append(f"- {row.title}: {outcome}.")
    return "\n\n".join(filter(None, [text, "\n".join(lines)]))
