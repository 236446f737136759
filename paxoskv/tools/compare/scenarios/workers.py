"""Pre-fork workers, the way that Gunicorn, uWSGI and Celery run Python: many processes with one blocking call each."""

import itertools
from dataclasses import replace
from typing import Final

from paxoskv.tools.compare.load import Load
from paxoskv.tools.compare.results import Point, Results
from paxoskv.tools.compare.scenario import Scenario, Trial
from paxoskv.tools.compare.system import System
from paxoskv.tools.compare.tables import Column, Table, count_of

COUNTS: Final = (1, 8, 64)
OPERATIONS: Final = ("put", "get")
PAUSE_MS: Final = 50
_QUICK_COUNTS: Final = (8,)
_LOAD: Final = Load(driver="workers", warmup_s=0.3)


def point_of(workers: int, op: str, pause_ms: int = 0) -> Point:
    """Return the parameters of one sample."""
    return {"workers": workers, "op": op, "pause_ms": pause_ms}


class Workers(Scenario):
    name = "workers"
    title = "Pre-fork workers"
    method = (
        "Each worker is a process with its own blocking client and one call in flight, as under Gunicorn or Celery. "
        f"Workers put or get {_LOAD.value_size}-byte values on {_LOAD.keys:,} keys, back to back or with a pause of "
        f"{PAUSE_MS} ms after each call. CPU time is that of all threads during the sample, divided by its calls, so "
        "it includes what nodes and clients use while they are idle. Real workers have their own machines, so the "
        "nodes' CPU time says more about capacity than the rate does."
    )
    samples, other_s = (2 * len(COUNTS) * len(OPERATIONS), len(OPERATIONS)), (8.0, 2.0)

    def why_unfit(self, system: type[System]) -> str | None:
        return "its driver has no workers" if "workers" in system.lacks else None

    def run(self, trial: Trial) -> None:
        trial.start_warm(Load(keys=_LOAD.keys, fill=True))
        pauses_ms, counts = trial.pace.pick(((0, PAUSE_MS), COUNTS), ((0,), _QUICK_COUNTS))
        for pause_ms, op, count in itertools.product(pauses_ms, OPERATIONS, counts):
            load = replace(_LOAD, clients=count, read_ratio=float(op == "get"), pause_s=pause_ms / 1000)
            # A client settles after some calls, which a worker that pauses takes longer to make.
            trial.sample(point_of(count, op, pause_ms), replace(load, warmup_s=_LOAD.warmup_s + 14 * load.pause_s))

    def tables(self, results: Results) -> list[Table]:
        return [*_tables(0, "back to back"), *_tables(PAUSE_MS, f"with pauses of {PAUSE_MS} ms")]

    def notes(self, results: Results) -> list[str]:
        notes = []
        if any(results.select(self.name, pause_ms=PAUSE_MS)):
            notes.append(
                f"With pauses, a worker makes at most {1000 // PAUSE_MS} calls a second, so a single worker's p99 is "
                "about its slowest call."
            )
        if {"etcd", "etcd-leader"} & set(results.systems(self.name)):
            notes.append("The workers of etcd's Go client are separate processes too, and not goroutines.")
        return notes


def _tables(pause_ms: int, pacing: str) -> list[Table]:
    def columns(figure: str) -> list[Column]:
        return [
            Column(f"{op}s, {count_of(count, 'worker')}", figure, point_of(count, op, pause_ms))
            for op, count in itertools.product(OPERATIONS, COUNTS)
        ]

    rate = Table(f"Calls per second, {pacing}", columns("ops_per_s"))
    return [
        # With pauses, the rate mostly shows their length.
        rate if pause_ms else replace(rate, plot="bars", better="higher"),
        Table(f"p99 latency in ms, {pacing}", columns("p99_ms"), None, "lower"),
        Table(f"Nodes' CPU microseconds per call, {pacing}", columns("server_cpu_us")),
        Table(f"Clients' CPU microseconds per call, {pacing}", columns("client_cpu_us")),
    ]
