"""Workloads other than overwrites of cached keys by asyncio tasks: threads, inserts and a store beyond its cache."""

from dataclasses import replace
from typing import Final

from paxoskv.tools.compare.load import Load
from paxoskv.tools.compare.results import Results
from paxoskv.tools.compare.scenario import Scenario, Trial
from paxoskv.tools.compare.system import Layout, System
from paxoskv.tools.compare.tables import Column, Table

_LOAD: Final = Load(256, driver="client", warmup_s=0.3)
ONE_THREAD: Final = "blocking client, 1 thread"
THREADS: Final = "blocking client, 16 threads"
INSERTS: Final = "inserts"
BEYOND_CACHE: Final = "store beyond its cache"
UNCACHED_READS: Final = "reads beyond the cache"
# Inserts come last, because they grow the store.
_CACHED: Final = {
    ONE_THREAD: replace(_LOAD, driver="blocking", clients=1),
    THREADS: replace(_LOAD, driver="blocking", clients=16),
    INSERTS: replace(_LOAD, distribution="latest"),
}
_LARGE_KEYS: Final = 150_000
_SMALL_CACHE: Final = "10m"
# The sample beyond the cache spans several checkpoints, so that it pays for them.
_LONGER: Final = 4


class Workloads(Scenario):
    name = "workloads"
    title = "Threads, inserts and a small cache"
    method = (
        "Threads share one `paxoskv.sync` client and overwrite keys; other systems get as many goroutines on one "
        f"client. In the other columns, {_LOAD.clients} tasks share a client. Inserts write keys that did not exist. "
        f"Beyond the cache, four processes overwrite or read {_LARGE_KEYS:,} keys, and paxoskv has `--cache-bytes "
        f"{_SMALL_CACHE}`, about a seventh of what those need. The files fit the page cache, and the memory of other "
        f"systems is not limited. These overwrites run {_LONGER} times as long, to include checkpoints."
    )
    samples, other_s = (4 + _LONGER, 4 + _LONGER), (20.0, 10.0)

    def why_unfit(self, system: type[System]) -> str | None:
        return "its driver cannot insert" if "insert" in system.lacks else None

    def run(self, trial: Trial) -> None:
        if any(trial.wants({"workload": name}) for name in _CACHED):
            trial.start_warm(replace(_LOAD, fill=True))
        for name, load in _CACHED.items():
            trial.sample({"workload": name}, load)
        if not any(trial.wants({"workload": name}) for name in (BEYOND_CACHE, UNCACHED_READS)):
            return

        keys, cache = trial.pace.pick((_LARGE_KEYS, _SMALL_CACHE), (_LARGE_KEYS // 5, "2m"))
        trial.start(Layout(trial.folders(), cache_bytes=cache))
        trial.warm_up(Load(keys=keys, fill=True), 0.1)
        longer = replace(trial, pace=replace(trial.pace, seconds=_LONGER * trial.pace.seconds))
        load = replace(_LOAD, keys=keys, processes=4, warmup_s=trial.pace.seconds / 2)
        longer.sample({"workload": BEYOND_CACHE}, load)
        # The same seed would draw the keys that the overwrites left in the cache.
        trial.sample({"workload": UNCACHED_READS}, replace(load, read_ratio=1.0, seed=load.seed + 1))

    def tables(self, results: Results) -> list[Table]:
        def columns(figure: str) -> list[Column]:
            return [Column(name, figure, {"workload": name}) for name in self._measured(results)]

        return [
            Table("Operations per second", columns("ops_per_s"), "bars", "higher"),
            Table("p99 latency in ms", columns("p99_ms")),
            Table("CPU microseconds per operation, over all nodes", columns("server_cpu_us")),
        ]

    def _measured(self, results: Results) -> list[str]:
        return list(dict.fromkeys(record["point"]["workload"] for record in results.select(self.name)))
