"""What an application sees when a node fails."""

import itertools
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import ClassVar, Final

from paxoskv.tools.compare.load import Load, Measurement
from paxoskv.tools.compare.results import Results
from paxoskv.tools.compare.scenario import Scenario, Trial
from paxoskv.tools.compare.tables import Column, Table
from paxoskv.tools.load.timeline import BIN_S

_LOAD: Final = Load(16, keys=1000, rate=1000, driver="client", timeline=True)
CLOSED_LOOP_TIMEOUT_S: Final = 0.1
"""For drivers without an open loop. It bounds how much their waiting can add to an outage."""
# Scheduling alone causes delays of this size.
RESOLUTION_MS: Final = 30.0
# A single shard prefers its lowest id.
PREFERRED_NODE: Final = 1


class Failure(Scenario):
    name = "failure"
    title = "Node failure"
    method = (
        f"The client library starts {_LOAD.rate:,.0f} writes per second while one node of three fails for good: the "
        "leader or preferred node. The outage is the longest time in which no write succeeded, in steps of 10 ms. New "
        "calls start whether or not earlier ones have returned, so it does not depend on the call timeout of "
        f"{_LOAD.timeout_s:g} s. A call that reaches that timeout counts as failed and as that slow. "
        "The load continues for 4 s after the fault (2 s in a quick run), or for 1.5 election timeouts."
    )
    faults: ClassVar[dict[str, str]] = {"kill": "node killed", "pause": "node paused"}
    samples, other_s = (0, 0), (18.0, 9.0)
    needs_replicas = True

    def run(self, trial: Trial) -> None:
        for fault, inject in (("kill", trial.system.kill), ("pause", trial.system.pause)):
            if trial.wants({"fault": fault}):
                trial.start()
                self.measure(trial, fault, inject)

    def measure(
        self,
        trial: Trial,
        fault: str,
        inject: Callable[[int], None],
        heal: Callable[[int], None] | None = None,
        load: Load = _LOAD,
        victim: int = PREFERRED_NODE,
        after_s: float = 0.0,
    ) -> Measurement:
        """Load the running cluster, inject the fault into the leader or else `victim`, and record the effect.

        The default victim is Paxos mode's preferred node. `heal` ends the fault halfway through the remaining load.
        That load lasts at least `after_s`.
        """
        system = trial.system
        trial.show(self.faults.get(fault, fault))
        victim = system.require_leader() or victim
        before_s = trial.pace.pick(1.0, 0.5)
        # Only a killed node closes its connections. Otherwise an election waits for its timeout.
        election_s = system.election_s[1] if system.election_s and fault != "kill" else 0.0
        after_s = max(after_s, trial.pace.pick(4.0, 2.0), 1.5 * election_s)
        load = replace(load, seconds=before_s + after_s, fill=True)
        if "open-loop" in system.lacks:
            load = replace(load, rate=0.0, timeout_s=CLOSED_LOOP_TIMEOUT_S)
        running = system.start_load(load)
        trial.stack.callback(running.stop)
        running.wait_measuring()
        time.sleep(before_s)
        injected_at = time.time()
        inject(victim)
        if heal is not None:
            time.sleep(after_s / 2)
            heal(victim)
        found = running.result()
        found["victim"] = victim
        found["fault_s"] = injected_at - found["began_unix"]
        found |= measure_outage(found["timeline"]["ok"], found["fault_s"], load.seconds)
        if load.rate:
            found |= {
                "errors_count": sum(found["errors"].values()),
                "slowest_ms": max(found["max_ms"] or 0, found["slowest_failure_ms"]),
            }
        trial.record({"fault": fault}, found)
        return found

    def tables(self, results: Results) -> list[Table]:
        def columns(figure: str) -> list[Column]:
            return [Column(label, figure, {"fault": fault}) for fault, label in self.faults.items()]

        return [
            Table("Outage in ms", columns("nobody_ms"), "bars", "lower", RESOLUTION_MS),
            Table("Slowest call in ms", columns("slowest_ms"), "bars", "lower", RESOLUTION_MS),
            Table("Failed calls", columns("errors_count"), None, "lower"),
        ]

    def notes(self, results: Results) -> list[str]:
        timeouts = [
            f"{results.title(system)} {' to '.join(f'{each:g}' for each in sorted(set(seconds)))} s"
            for system in results.systems(self.name)
            if (seconds := results.about["systems"][system].get("election_s"))
        ]
        unfinished = {
            f"{results.title(record['system'])} ({self.faults[record['point']['fault']]})"
            for record in results.select(self.name)
            if record["data"].get("unfinished") and record["point"]["fault"] in self.faults
        }
        notes = {
            "Wait before an election, which is random within a range": timeouts,
            "In some rounds the outage lasted to the end, so these figures are lower bounds": sorted(unfinished),
        }
        return [f"{text}: {'; '.join(items)}." for text, items in notes.items() if items]


def measure_outage(successes: Sequence[int], fault_s: float, end_s: float) -> dict[str, float]:
    """Find the longest run of empty bins after the fault. A timeline omits the bins after its last reply."""
    bins = [
        successes[index] if index < len(successes) else 0 for index in range(int(fault_s / BIN_S), int(end_s / BIN_S))
    ]
    gaps = [0 if is_served else len(list(run)) for is_served, run in itertools.groupby(bins, bool)] or [0]
    gap_ms = round(max(gaps) * BIN_S * 1000)
    return {"nobody_ms": gap_ms, "unfinished": gap_ms > RESOLUTION_MS and gaps[-1] == max(gaps)}
