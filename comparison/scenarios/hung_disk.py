"""Adds a hung disk to the failure scenario, and a pause that outlasts the keepalive of etcd's client."""

import os
from typing import Final

from comparison import disks
from comparison.systems.etcd import KEEPALIVE_S, KEEPALIVE_TIMEOUT_S, KeepaliveEtcd, TunedEtcd
from paxoskv.tools.compare.load import Measurement
from paxoskv.tools.compare.results import Results
from paxoskv.tools.compare.scenario import Trial
from paxoskv.tools.compare.scenarios.failure import CLOSED_LOOP_TIMEOUT_S, Failure
from paxoskv.tools.compare.system import Layout
from paxoskv.tools.compare.tables import Cell
from paxoskv.tools.load.timeline import BIN_S

LONG_PAUSE: Final = "long pause"
_LONG_PAUSE_S: Final = KEEPALIVE_S + KEEPALIVE_TIMEOUT_S + 4
_NO_OPEN_LOOP: Final = (
    f"has no open-loop driver, and shows only its outage, with a {CLOSED_LOOP_TIMEOUT_S:g} s timeout."
)
_NOTES: Final = {
    "etcd": "etcd's client has no keepalive by default, so it keeps sending a third of its calls to a paused node.",
    KeepaliveEtcd.name: f"With keepalive, it pings after {KEEPALIVE_S} s of silence, the least that gRPC allows, and "
    f"waits {KEEPALIVE_TIMEOUT_S} s for the answer.",
    TunedEtcd.name: "The short timeouts are Raft mode's election timeout and heartbeat; all others are defaults.",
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
        if trial.pace.quick:
            return
        if isinstance(trial.system, KeepaliveEtcd) and trial.wants({"fault": LONG_PAUSE}):
            trial.start()
            self.measure(trial, LONG_PAUSE, trial.system.pause, after_s=_LONG_PAUSE_S)
        if trial.system.syncs and os.geteuid() == 0 and trial.wants({"fault": "stall"}):
            mounted = disks.mount_for(trial)
            trial.start(Layout(mounted.folders))
            self.measure(trial, "stall", mounted.freeze)

    def notes(self, results: Results) -> list[str]:
        caveats = [_NOTES[system] for system in results.systems(self.name) if system in _NOTES]
        for system in results.systems(self.name):
            samples = [each["data"] for each in results.select(self.name, system, fault=LONG_PAUSE)]
            if last := Cell.of([_last_failure_s(each) for each in samples]):
                caveats.append(
                    f"With {_LONG_PAUSE_S} s of load after the pause, the last call of '{results.title(system)}' "
                    f"failed after {last} s."
                )
        if any(results.select(self.name, fault="stall")):
            caveats.append("A disk is hung with `fsfreeze`.")
        return [*super().notes(results), *caveats]


def _last_failure_s(sample: Measurement) -> float:
    """Return the time from the fault to the last failed call, or 0 if none failed."""
    last = max((index for index, count in enumerate(sample["timeline"]["errors"]) if count), default=0)
    return max(0.0, last * BIN_S - float(sample["fault_s"]))
