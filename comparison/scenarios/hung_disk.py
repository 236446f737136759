"""Adds a hung disk to the failure scenario."""

from comparison import disks
from paxoskv.compare.scenario import Trial
from paxoskv.compare.scenarios.failure import CLOSED_LOOP_TIMEOUT_S, Failure
from paxoskv.compare.system import Layout


class FailureWithHungDisk(Failure):
    method = (
        f"{Failure.method} Disks are hung with `fsfreeze`. The drivers of Gryadka and PySyncObj have no open loop, "
        f"so they use a {CLOSED_LOOP_TIMEOUT_S:g} s timeout and report only the outage."
    )
    faults = Failure.faults | {"stall": "disk hangs"}
    other_s = (35.0, 12.0)

    def run(self, trial: Trial) -> None:
        super().run(trial)
        if trial.system.syncs and not trial.pace.quick:
            mounted = disks.Disks(trial.folders(1)[0], 3)
            # In reverse order: a process that waits for a frozen disk cannot be killed.
            for step in (mounted.stop, trial.system.stop, mounted.thaw_all):
                trial.stack.callback(step)
            trial.start(Layout(mounted.folders))
            self.measure(trial, "stall", mounted.freeze)
