"""Adds a hung disk to the failure scenario."""

import os
from typing import Final

from comparison import disks
from paxoskv.tools.compare.results import Results
from paxoskv.tools.compare.scenario import Trial
from paxoskv.tools.compare.scenarios.failure import CLOSED_LOOP_TIMEOUT_S, Failure
from paxoskv.tools.compare.system import Layout

_NO_OPEN_LOOP: Final = (
    f"has no open-loop driver, and shows only its outage, with a {CLOSED_LOOP_TIMEOUT_S:g} s timeout."
)
_NOTES: Final = {
    "etcd": "etcd's client has no keepalive by default, so it keeps sending a third of its calls to a paused node; its "
    "failed calls grow with the length of the fault. Its outage varies widely, because it can take several elections.",
    "zookeeper": "ZooKeeper is not warmed up here, and its figures depend on whether its session is on the leader. "
    "They include this Go client's reconnection; the Java client may recover sooner.",
    "gryadka": f"Gryadka {_NO_OPEN_LOOP}",
    "pysyncobj": f"PySyncObj {_NO_OPEN_LOOP}",
}


class FailureWithHungDisk(Failure):
    faults = Failure.faults | {"stall": "disk hangs"}
    other_s = (35.0, 12.0)

    def run(self, trial: Trial) -> None:
        super().run(trial)
        if trial.system.syncs and not trial.pace.quick and os.geteuid() == 0:
            mounted = disks.Disks(trial.folders(1)[0], 3)
            # In reverse order: a process that waits for a frozen disk cannot be killed.
            for step in (mounted.stop, trial.system.stop, mounted.thaw_all):
                trial.stack.callback(step)
            trial.start(Layout(mounted.folders))
            self.measure(trial, "stall", mounted.freeze)

    def notes(self, results: Results) -> list[str]:
        caveats = [_NOTES[system] for system in results.systems(self.name) if system in _NOTES]
        return [*super().notes(results), "A disk is hung with `fsfreeze`, in full runs as root.", *caveats]
