"""Restart time, after all nodes are killed and after one has missed writes."""

import time
from typing import Final

from paxoskv.tools.compare.load import Load
from paxoskv.tools.compare.results import Results
from paxoskv.tools.compare.scenario import Scenario, Trial
from paxoskv.tools.compare.tables import Column, Table

_KEYS: Final = 100_000


class Recovery(Scenario):
    name = "recovery"
    title = "Recovery"
    method = (
        f"With {_KEYS:,} keys stored, all nodes are killed and restarted. Then one follower misses a sample's worth of "
        "writes. Times run from process start to the first read (etcd: health check). A Paxos node serves while it is "
        "still being repaired."
    )
    samples, other_s = (1, 1), (20.0, 20.0)

    def run(self, trial: Trial) -> None:
        system = trial.system
        trial.start()
        trial.warm_up(Load(256, keys=_KEYS, fill=True), 0.1)
        system.stop()
        trial.record({"what": "all killed"}, {"all_s": _restart(trial, system.numbers()), "keys": _KEYS})
        if system.nodes_max == 1:
            return
        leader = system.require_leader()
        victim = next(node for node in system.numbers() if node != leader)
        running = system.start_load(Load(seconds=trial.pace.seconds, keys=_KEYS, driver="client"))
        trial.stack.callback(running.stop)
        running.wait_measuring()
        system.kill(victim)
        missed = running.result()["operations"]
        trial.record({"what": "one away"}, {"ready_s": _restart(trial, [victim]), "missed": missed})

    def tables(self, results: Results) -> list[Table]:
        figures = {"seconds for all nodes": "all_s", "seconds for one node": "ready_s", "writes it missed": "missed"}
        return [Table("Restart", [Column(label, figure, {}) for label, figure in figures.items()])]


def _restart(trial: Trial, numbers: list[int]) -> float:
    trial.show("restarting")
    began = time.monotonic()
    for number in numbers:
        trial.system.start_node(number)
    for number in numbers:
        trial.system.wait_ready(number)
    return time.monotonic() - began
