"""What an application sees when one of three nodes fails: errors, the slowest call, and miscounted increments.

This is the `failure` scenario of `paxoskv compare` under full load, with more faults and a recovery. 64 tasks increment
counters through one client with default settings. The fault hits the Raft leader, or the preferred node.
Partitions use proxies in this process, which add latency.
"""

from dataclasses import replace
from functools import partial
from typing import Final

import paxoskv.sync
from bench.clusters import MODES, scenario_runner, stall_disk
from bench.measuring import Figures, command, show
from paxoskv.tools.compare.load import Load, Measurement
from paxoskv.tools.compare.modes import Mode
from paxoskv.tools.compare.scenario import Pace, Trial
from paxoskv.tools.compare.scenarios.failure import Failure

FAULTS: Final = ("SIGKILL", "SIGSTOP", "hung disk", "partition")
WORKLOADS: Final = {"random keys": 1000, "hot key": 1}
_LOAD: Final = Load(64, op="incr", driver="client", timeline=True)
_TIMEOUT_S: Final = 60.0


class _Failover(Failure):
    """Records one sample per workload, in each of which a fault begins and ends."""

    def __init__(self, fault: str) -> None:
        self.fault = fault
        self.faults = {fault: fault}

    def run(self, trial: Trial) -> None:
        system = trial.system
        if self.fault == "partition":
            trial.start_linked({}, 0.0)
        else:
            trial.start()
        for keys in WORKLOADS.values():
            load = replace(trial.workload, keys=keys, prefix=f"{keys}/")
            inject, heal = (partial(_set_fault, system, self.fault, active) for active in (True, False))
            sample = self.measure(trial, self.fault, inject, heal, load)
            # Reading through the recovered node also flushes out any copies of writes that it still holds.
            with paxoskv.sync.connect(system.endpoints([sample["victim"]]), discover=False, timeout=_TIMEOUT_S) as kv:
                sample["total"] = sum(int(found.value) for found in kv.scan(load.prefix))


def _set_fault(system: Mode, fault: str, active: bool, node: int) -> None:
    if fault == "SIGKILL" and active:
        system.kill(node)
    elif fault == "SIGKILL":
        system.start_node(node)
        system.wait_ready(node)
    elif fault == "SIGSTOP":
        (system.pause if active else system.resume)(node)
    elif fault == "hung disk":
        stall_disk(system, node, active)
    elif fault == "partition":
        # The hardest kind to detect: no connection breaks, and the node still answers the client's pings.
        system.layout.links.set_stalled(node, active)


def _summarize(sample: Measurement) -> dict[str, float]:
    return {
        "ms": max(sample["max_ms"] or 0, sample["slowest_failure_ms"]),
        "errors": sum(sample["errors"].values()),
        "miscounted": abs(sample["total"] - sample.get("acknowledged_increments", 0)),
    }


def measure(quick: bool) -> Figures:
    """Measure each fault. The row without a fault shows the machine's own noise."""
    figures: Figures = {}
    with scenario_runner() as run:
        for mode in ("paxos",) if quick else MODES:
            for fault in ("none", *FAULTS):
                samples = run(_Failover(fault), MODES[mode]("--fault-injection"), Pace(quick=quick), _LOAD)
                figures[f"{mode}, {fault}"] = dict(zip(WORKLOADS, map(_summarize, samples), strict=True))
    return figures


def present(figures: Figures) -> None:
    """Print one table for each quantity."""
    show(figures, "Slowest call (ms)", "ms", 0)
    show(figures, "Errors", "errors", 0)
    show(figures, "Difference between the counters' total and the acknowledged increments", "miscounted", 0)


if __name__ == "__main__":
    command(__doc__, measure, present)()
