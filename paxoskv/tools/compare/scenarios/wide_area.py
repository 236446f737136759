"""Three regions, with the round trips of section 3.2 of the CASPaxos paper (Rystsov, 2018)."""

from dataclasses import replace
from typing import Any, Final

from paxoskv.tools.compare.load import Load
from paxoskv.tools.compare.results import Results
from paxoskv.tools.compare.scenario import Scenario, Trial
from paxoskv.tools.compare.tables import Column, Table

_REGIONS: Final = {1: "West US", 2: "Central US", 3: "Southeast Asia"}
_ROUND_TRIPS_S: Final = {frozenset((1, 2)): 0.0218, frozenset((1, 3)): 0.169, frozenset((2, 3)): 0.1892}
_KINDS: Final = {"own": "read and swap a region's own key", "shared": "write a key that all regions write"}
_BEST_LEADER: Final = 1
_WORST_LEADER: Final = 3


class WideArea(Scenario):
    name = "wide-area"
    title = "Three regions"
    method = (
        "Relays delay peer traffic to round trips of 22 ms between the two US regions, and 169 and 189 ms from them to "
        "Asia, as in the CASPaxos paper. One load-generator client in each region uses its local node. The leader, if "
        "there is one, is in the best region, West US, unless the table says otherwise."
    )
    samples, other_s = (0, 0), (20.0, 10.0)
    needs_replicas = True

    def run(self, trial: Trial) -> None:
        system = trial.system
        trial.start_linked({pair: each / 2 for pair, each in _ROUND_TRIPS_S.items()}, max(_ROUND_TRIPS_S.values()))
        system.move_leader(_BEST_LEADER)
        leader = system.require_leader()
        for kind in _KINDS:
            _measure(trial, kind, leader)
        if not trial.pace.quick and trial.wants({"kind": "own", "best": False}):
            system.move_leader(_WORST_LEADER)
            if (moved := system.require_leader()) != leader:
                _measure(trial, "own", moved)

    def tables(self, results: Results) -> list[Table]:
        def columns(**point: Any) -> list[Column]:
            return [Column(name, f"p50_ms_{region}", point) for region, name in _REGIONS.items()]

        best = [
            Table(f"Median ms to {action}", columns(kind=kind, best=True), "bars", "lower")
            for kind, action in _KINDS.items()
        ]
        return best + [
            Table(f"Median ms to {action}, with the leader in {name}", columns(kind=kind, leader=region))
            for kind, action in _KINDS.items()
            for region, name in _REGIONS.items()
            if region != _BEST_LEADER
        ]


def _measure(trial: Trial, kind: str, leader: int | None) -> None:
    trial.show(_KINDS[kind])
    seconds = max(trial.pace.seconds, trial.pace.pick(4.0, 2.0))
    load = Load(1, seconds, keys=1, prefix="shared/", timeout_s=15.0, route="any")
    running = {}
    for region in _REGIONS:
        own = replace(load, op="rmw", prefix=f"region-{region}/")
        running[region] = trial.system.start_load(own if kind == "own" else load, [region])
        trial.stack.callback(running[region].stop)
    data: dict[str, Any] = {}
    for region, process in running.items():
        found = process.result()
        data |= {f"{name}_{region}": found[name] for name in ("p50_ms", "p99_ms", "ops_per_s", "operations", "errors")}
    trial.record({"kind": kind, "leader": leader, "best": leader in (None, _BEST_LEADER)}, data)
