"""Throughput and latency by number of clients: through the client library, and from a load generator."""

from dataclasses import replace
from typing import Final

from paxoskv.tools.compare.load import Load
from paxoskv.tools.compare.results import Point, Results
from paxoskv.tools.compare.scenario import Scenario, Trial
from paxoskv.tools.compare.tables import Column, Table, count_of

# Each has a connection to every node, and processes are often limited to 1,024 descriptors.
_CLIENT_OBJECTS_MAX: Final = 256


class PublicClient(Scenario):
    name = "clients"
    title = "One client process"
    method = (
        "One process calls the system's client library with default settings. Each client is a task with one call in "
        "flight. Tasks share one client object and its connections."
    )
    samples, other_s = (5, 3), (5.0, 2.0)
    uses_workload = True
    ignored_options = frozenset({"route"})

    def __init__(self, smaller_counts: tuple[int, ...] = (1, 16)) -> None:
        """`smaller_counts` are numbers of clients to measure besides the workload's own."""
        self._smaller_counts = smaller_counts

    def run(self, trial: Trial) -> None:
        trial.start_warm(trial.workload)
        load = replace(trial.workload, driver="client")
        counts = tuple(min(count, load.clients) for count in self._smaller_counts)
        for each in _sweep(load, counts, trial.pace.quick):
            trial.sample(point_of(each) | {"connections": "shared"}, each)
        if not trial.pace.quick and "client-each" not in trial.system.lacks:
            load = replace(load, driver="client-each", clients=min(load.clients, _CLIENT_OBJECTS_MAX))
            trial.sample(point_of(load) | {"connections": "own"}, load)

    def tables(self, results: Results) -> list[Table]:
        mix = results.workload.mix
        shared = {"mix": mix, "connections": "shared"}
        others = [] if mix == "reads" else _by_clients(results, self.name, "ops_per_s", {"mix": "reads"}, "reads, ")
        others += _by_clients(results, self.name, "ops_per_s", {"connections": "own"}, f"{mix}, own connections, ")
        return [
            Table(
                f"{mix.capitalize()} per second",
                _by_clients(results, self.name, "ops_per_s", shared),
                "lines",
                "higher",
            ),
            Table("Median latency in ms", _by_clients(results, self.name, "p50_ms", shared), None, "lower"),
            Table("p99 latency in ms", _by_clients(results, self.name, "p99_ms", shared), "lines", "lower"),
            Table("Operations per second", others, "bars", "higher"),
        ]

    def notes(self, results: Results) -> list[str]:
        notes = ["With a fixed rate, each call instead starts when it is due."] if results.workload.rate else []
        if any(results.select(self.name, connections="own")):
            notes.append("Under 'own connections', each task has its own client object.")
        return notes


class ServerCapacity(Scenario):
    name = "throughput"
    title = "Server capacity"
    method = (
        "A load generator pipelines requests over a few shared connections, without retries. It costs less CPU than "
        "the client library, so these figures show what the nodes can do, not what one application process gets."
    )
    samples, other_s = (3, 1), (3.0, 2.0)
    uses_workload = True

    def run(self, trial: Trial) -> None:
        load = trial.workload
        trial.start_warm(load)
        for each in _sweep(load, () if trial.pace.quick else (min(4 * load.clients, 1000),), trial.pace.quick):
            trial.sample(point_of(each), each)

    def tables(self, results: Results) -> list[Table]:
        def columns(figure: str) -> list[Column]:
            mixes = dict.fromkeys((results.workload.mix, "reads"))
            return [each for mix in mixes for each in _by_clients(results, self.name, figure, {"mix": mix}, f"{mix}, ")]

        return [
            Table("Operations per second", columns("ops_per_s"), "bars", "higher"),
            Table("p99 latency in ms", columns("p99_ms"), None, "lower" if results.workload.rate else None),
            Table("CPU microseconds per operation, over all nodes", columns("server_cpu_us")),
        ]

    def notes(self, results: Results) -> list[str]:
        return ["This load has a fixed rate, so it shows latency and not capacity."] if results.workload.rate else []


def _sweep(load: Load, other_counts: tuple[int, ...], is_quick: bool) -> list[Load]:
    """Return the load at each number of clients, and its read-only form. An open loop has no clients to vary."""
    counts = {load.clients} if load.rate else {load.clients, *other_counts}
    loads = [replace(load, clients=count) for count in sorted(counts)]
    return loads if is_quick or load.mix != "writes" else [*loads, replace(load, read_ratio=1.0)]


def point_of(load: Load) -> Point:
    """Return the parameters under which a load is recorded. An open loop has 0 clients."""
    return {"mix": load.mix, "clients": 0 if load.rate else load.clients}


def _by_clients(results: Results, scenario: str, figure: str, point: Point, prefix: str = "") -> list[Column]:
    return [
        Column(prefix + (count_of(count, "client") if count else "open loop"), figure, point | {"clients": count})
        for count in results.points(scenario, "clients", **point)
    ]
