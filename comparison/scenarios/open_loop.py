"""Latency at a fixed request rate, measured from each request's scheduled time."""

from typing import Final

from paxoskv.tools.compare.load import Load
from paxoskv.tools.compare.results import Results
from paxoskv.tools.compare.scenario import Scenario, Trial
from paxoskv.tools.compare.tables import Column, Table

_SUSTAINED_SHARE: Final = 0.9
_JITTER_RATE: Final = 1000
_JITTER_SAMPLES: Final = 10


class OfferedLoad(Scenario):
    name = "offered-load"
    title = "Latency by offered load"
    method = (
        f"The load generator writes {Load().keys:,} keys at a fixed rate. Latency counts from the scheduled time. "
        f"A row ends with the first rate at which the system completed less than {_SUSTAINED_SHARE:.0%}."
    )
    samples, other_s = (4, 2), (4.0, 3.0)
    needs_open_loop = True

    def run(self, trial: Trial) -> None:
        trial.start_warm(trial.workload)
        for rate in trial.pace.pick([1000, 4000, 12_000, 32_000], [1000, 4000]):
            if trial.sample({"rate": rate}, Load(256, rate=rate))["ops_per_s"] < _SUSTAINED_SHARE * rate:
                break

    def tables(self, results: Results) -> list[Table]:
        def columns(figure: str) -> list[Column]:
            return [Column(f"{rate:,}/s", figure, {"rate": rate}) for rate in results.points(self.name, "rate")]

        return [
            Table("Median latency in ms", columns("p50_ms")),
            Table("p99 latency in ms", columns("p99_ms"), "lines"),
        ]


class Jitter(Scenario):
    name = "jitter"
    title = "Tail latency"
    method = (
        f"The load generator sends {_JITTER_RATE:,} writes per second to {Load().keys:,} keys, for the length of "
        f"{_JITTER_SAMPLES} samples."
    )
    samples, other_s = (_JITTER_SAMPLES, _JITTER_SAMPLES), (0.0, 0.0)
    needs_open_loop = True

    def run(self, trial: Trial) -> None:
        trial.start_warm(trial.workload)
        load = Load(seconds=_JITTER_SAMPLES * trial.pace.seconds, rate=_JITTER_RATE)
        trial.record({"rate": _JITTER_RATE}, trial.system.drive(load) | {"seconds": load.seconds})

    def tables(self, results: Results) -> list[Table]:
        figures = {"median": "p50_ms", "p99": "p99_ms", "p99.9": "p999_ms", "maximum": "max_ms"}
        return [Table("Latency in ms", [Column(label, figure, {}) for label, figure in figures.items()])]
