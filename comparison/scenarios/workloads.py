"""The basic workloads of one application process, within the cache and beyond it."""

from dataclasses import replace
from typing import Final

from comparison.systems.etcd import Etcd
from paxoskv.tools.compare.load import Load
from paxoskv.tools.compare.results import Results
from paxoskv.tools.compare.scenario import Scenario, Trial
from paxoskv.tools.compare.system import Layout, System
from paxoskv.tools.compare.tables import Cell, Column, Table

_LOAD: Final = Load(256, driver="client", warmup_s=0.3)
# Inserts come last, because they grow the store.
_CACHED: Final = {
    f"overwrite {_LOAD.keys:,} keys": _LOAD,
    "linearizable reads": replace(_LOAD, read_ratio=1.0),
    "insert new keys": replace(_LOAD, distribution="latest"),
}
# The sample beyond the cache spans several checkpoints, so that it pays for them.
_LONGER: Final = 4


class Workloads(Scenario):
    name = "workloads"
    title = "Basic workloads"
    method = (
        f"{_LOAD.clients} tasks share the public client, with default settings and {_LOAD.value_size}-byte values. The "
        "last workload has its own cluster, in which paxoskv's cache is smaller than the data. The memory of other "
        f"systems is not limited. Its sample is {_LONGER} times as long, so that it includes checkpoints."
    )
    samples, other_s = (3 + _LONGER, 3 + _LONGER), (20.0, 10.0)

    def why_unfit(self, system: type[System]) -> str | None:
        return "its driver cannot insert" if "insert" in system.lacks else None

    def run(self, trial: Trial) -> None:
        trial.start_warm(replace(_LOAD, fill=True))
        for name, load in _CACHED.items():
            trial.sample({"workload": name}, load)

        keys, cache = trial.pace.pick((150_000, "10m"), (30_000, "2m"))
        trial.start(Layout(trial.folders(), cache_bytes=cache))
        trial.warm_up(Load(keys=keys, fill=True), 0.1)
        longer = replace(trial, pace=replace(trial.pace, seconds=_LONGER * trial.pace.seconds))
        name = f"overwrite {keys:,} keys with --cache-bytes {cache}"
        longer.sample({"workload": name}, replace(_LOAD, keys=keys, warmup_s=trial.pace.seconds / 2))

    def tables(self, results: Results) -> list[Table]:
        def columns(figure: str) -> list[Column]:
            return [Column(name, figure, {"workload": name}) for name in self._measured(results)]

        return [
            Table("Operations per second", columns("ops_per_s"), "bars", "higher"),
            Table("p99 latency in ms", columns("p99_ms")),
            Table("CPU microseconds per operation, over all nodes", columns("server_cpu_us")),
        ]

    def notes(self, results: Results) -> list[str]:
        notes = []
        for system in results.systems(self.name):
            ratios = {name: self._over_etcd(results, system, name) for name in self._measured(results)}
            if system != Etcd.name and any(ratios.values()):
                figures = "; ".join(f"{name}, {ratio}" for name, ratio in ratios.items() if ratio)
                notes.append(f"Throughput of {results.title(system)} over etcd's in the same round: {figures}.")
        return notes

    def _measured(self, results: Results) -> list[str]:
        return list(dict.fromkeys(record["point"]["workload"] for record in results.select(self.name)))

    def _over_etcd(self, results: Results, system: str, workload: str) -> Cell | None:
        own, etcd = (
            {each["repeat"]: each["data"]["ops_per_s"] for each in results.select(self.name, name, workload=workload)}
            for name in (system, Etcd.name)
        )
        return Cell.of([rate / etcd[repeat] for repeat, rate in own.items() if etcd.get(repeat)])
