"""What a throttled, killed or paused node costs a client that writes at a fixed rate.

The fault hits the Raft leader, or the preferred node. A throttled node is stopped for 50 ms in every 100, as by a CPU
quota, at 1,000 writes per second. The other faults come at half of the rate that 256 tasks reach in the same round.
"""

import statistics
from dataclasses import replace
from functools import partial
from typing import Final

from bench.clusters import MODES, scenario_runner
from bench.measuring import Figures, command, interleave, median_ratio, show
from paxoskv.tools.compare.load import Load, Measurement
from paxoskv.tools.compare.scenario import Pace, Trial
from paxoskv.tools.compare.scenarios.failure import Failure
from paxoskv.tools.compare.scenarios.throttled import throttle

FAULTS: Final = ("throttle", "none", "kill", "pause")
_LOAD: Final = Load(256, keys=1000, rate=1000, driver="client", timeline=True)


class _BusyFault(Failure):
    """Records one sample of one fault."""

    def __init__(self, fault: str) -> None:
        self.fault = fault

    def run(self, trial: Trial) -> None:
        system = trial.system
        trial.start()
        if self.fault == "throttle":
            seconds = trial.pace.pick(10.0, 2.0)
            self.measure(trial, self.fault, partial(throttle, system, seconds), load=_LOAD, after_s=seconds)
            return
        capacity = system.drive(replace(_LOAD, rate=0.0, seconds=1.0, fill=True))["ops_per_s"]
        inject = {"kill": system.kill, "pause": system.pause}.get(self.fault, lambda node: None)
        self.measure(trial, self.fault, inject, load=replace(_LOAD, rate=max(capacity / 2, 1.0)))


def _summarize(samples: list[Measurement]) -> dict[str, float]:
    return {
        "writes per s": statistics.median([each["ops_per_s"] for each in samples]),
        "p99 ms": statistics.median([each["p99_ms"] for each in samples]),
        "slowest ms": statistics.median([each["slowest_ms"] for each in samples]),
        "worst ms": max([each["slowest_ms"] for each in samples]),
        "errors": sum([each["errors_count"] for each in samples]),
    }


def measure(quick: bool) -> Figures:
    """Measure each fault in five interleaved rounds. The row without a fault shows the machine's own noise."""
    figures: Figures = {}
    with scenario_runner() as run:

        def sample(fault: str, mode: str) -> Measurement:
            return run(_BusyFault(fault), MODES[mode](), Pace(quick=quick), _LOAD)[0]

        for fault in FAULTS:
            found = interleave({mode: partial(sample, fault, mode) for mode in MODES}, 1 if quick else 5)
            figures[fault] = {mode: _summarize(samples) for mode, samples in found.items()}
            paxos, raft = ([each["p99_ms"] for each in found[mode]] for mode in MODES)
            figures[fault]["paxos"]["p99 ratio"] = median_ratio(paxos, raft)
    return figures


def present(figures: Figures) -> None:
    """Print one table for each quantity."""
    show(figures, "Writes per second", "writes per s", 0)
    show(figures, "p99 (ms)", "p99 ms")
    show(figures, "p99 over Raft mode's", "p99 ratio", 2)
    show(figures, "Slowest call, median of the rounds (ms)", "slowest ms", 0)
    show(figures, "Slowest call of any round (ms)", "worst ms", 0)
    show(figures, "Errors in all rounds", "errors", 0)


if __name__ == "__main__":
    command(__doc__, measure, present)()
