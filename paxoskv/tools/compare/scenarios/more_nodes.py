"""Capacity by cluster size."""

from dataclasses import replace
from typing import Final

from paxoskv.tools.compare.results import Results
from paxoskv.tools.compare.scenario import Scenario, Trial
from paxoskv.tools.compare.system import Layout
from paxoskv.tools.compare.tables import Column, Table

CLIENTS_PER_NODE: Final = 128


class MoreNodes(Scenario):
    name = "more-nodes"
    title = "Cluster size"
    method = (
        f"The load generator runs {CLIENTS_PER_NODE} clients per node. Paxos mode keeps three replicas of each key; a "
        "single log goes to every node. All nodes share this machine, so wall-clock throughput cannot scale unless it "
        "has a core for each. Operations per CPU second of the busiest node (Linux only) estimate the capacity with a "
        "core per node."
    )
    samples, other_s = (3, 3), (15.0, 11.0)
    needs_replicas = True

    def __init__(self, sizes: tuple[int, ...] = (3, 6, 9)) -> None:
        self._sizes = sizes

    def run(self, trial: Trial) -> None:
        for count in self._sizes:
            trial.show(f"starting {count} nodes")
            trial.start(Layout(trial.folders(count)))
            load = replace(trial.workload, clients=CLIENTS_PER_NODE * count)
            trial.warm_up(load, trial.pace.pick(None, 0.1))
            trial.sample({"nodes": count}, load)

    def tables(self, results: Results) -> list[Table]:
        def columns(figure: str) -> list[Column]:
            return [Column(f"{count} nodes", figure, {"nodes": count}) for count in results.points(self.name, "nodes")]

        mix = results.workload.mix.capitalize()
        return [
            Table(f"{mix} per CPU second of the busiest node", columns("ops_per_busiest_cpu_s"), "bars", "higher"),
            Table(f"{mix} per second on this machine", columns("ops_per_s"), None, "higher"),
        ]
