"""A node that runs only half of the time, as under a CPU quota. By default, its stalls cause no election."""

import time
from dataclasses import replace
from typing import Final

from paxoskv.tools.compare.load import Load
from paxoskv.tools.compare.results import Results
from paxoskv.tools.compare.scenario import Scenario, Trial
from paxoskv.tools.compare.scenarios.failure import PREFERRED_NODE
from paxoskv.tools.compare.system import System
from paxoskv.tools.compare.tables import Column, Table

_LOAD: Final = Load(keys=1000, driver="client", fill=True, warmup_s=0.3)
RATE: Final = 1000
_RATES: Final = (300, RATE)
_STALL_S: Final = 0.05
# The sample spans enough stalls for a percentile.
_LONGER: Final = 2


class Throttled(Scenario):
    name = "throttled"
    title = "Throttled node"
    method = (
        f"One client starts writes at a fixed rate. The leader or preferred node is stopped for {_STALL_S * 1000:g} ms "
        f"in every {_STALL_S * 2000:g}, as by a CPU quota. The sample begins with the first stall and is {_LONGER} "
        "times the usual length. Latency counts from when a write was due."
    )
    samples, other_s = (2 * _LONGER, _LONGER), (6.0, 3.0)
    needs_replicas = needs_open_loop = True

    def run(self, trial: Trial) -> None:
        system, seconds = trial.system, _LONGER * trial.pace.seconds
        for rate in (each for each in trial.pace.pick(_RATES, (RATE,)) if trial.wants({"rate": each})):
            trial.show(f"rate={rate}")
            trial.start()  # A used cluster may already avoid the node.
            victim = system.require_leader() or PREFERRED_NODE
            running = system.start_load(replace(_LOAD, rate=rate, seconds=seconds))
            trial.stack.callback(running.stop)
            running.wait_measuring()
            throttle(system, seconds, victim)
            trial.record({"rate": rate}, running.result())

    def tables(self, results: Results) -> list[Table]:
        def columns(figure: str) -> list[Column]:
            return [Column(f"{rate:,} writes/s", figure, {"rate": rate}) for rate in _RATES]

        return [
            Table("p90 latency in ms", columns("p90_ms"), "bars", "lower"),
            Table("p99 latency in ms", columns("p99_ms"), None, "lower"),
        ]


def throttle(system: System, seconds: float, node: int) -> None:
    """Pause and resume a node in turn, and return after about `seconds`."""
    for _ in range(round(seconds / _STALL_S / 2)):
        system.pause(node)
        time.sleep(_STALL_S)
        system.resume(node)
        time.sleep(_STALL_S)
