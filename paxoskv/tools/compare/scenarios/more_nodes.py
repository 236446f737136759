"""Capacity by cluster size: measured if the machine has a core for every process, and otherwise estimated.

On too few cores, loading all shards at once mostly measures the sharing of those cores. Shards exchange no writes, so
each can be loaded alone, with as many busy processes as a cluster of three has. Even those may share cores, so the
estimate does not add wall-clock rates. It adds each shard's operations per CPU second of its busiest node.
"""

import statistics
from collections import Counter
from dataclasses import replace
from typing import Any, Final

from paxoskv.tools.compare import machine
from paxoskv.tools.compare.load import Load, Measurement
from paxoskv.tools.compare.modes import Leaderless, Raft
from paxoskv.tools.compare.results import Results
from paxoskv.tools.compare.scenario import Scenario, Trial
from paxoskv.tools.compare.series import Series
from paxoskv.tools.compare.system import Layout, Shard
from paxoskv.tools.compare.tables import Cell, Column, Table

CLIENTS_PER_NODE: Final = 128
_ZONES: Final = 3
_PER_CPU: Final = "ops_per_busiest_cpu_s"
_MEASURED: Final = "measured_ops_per_s"
_ESTIMATED: Final = "estimated_ops_per_s"
_SEPARATE: Final = "separate_ops_per_s"
_SHARD_NODES: Final = 3
# A node that uses less of its core than this is waiting for something else.
_BUSY_SHARE_MIN: Final = 0.8
_ASSUMPTIONS: Final = (
    "each node has one core, and no more",
    "that core is the limit, and not the disk, the network or the clients",
    "the shards are equally fast and equally loaded, and no operation crosses shards",
    "a shard costs the same while the others are busy",
    "batches stay as large as here, although a client that uses all shards splits its batches among them",
)


class MoreNodes(Scenario):
    name = "more-nodes"
    title = "Cluster size"
    method = (
        f"The load has {CLIENTS_PER_NODE} clients per node. Paxos mode keeps each key on one shard of three nodes. A "
        "single log goes to every node, so its whole cluster is one shard. Figures per CPU second need Linux."
    )
    samples, other_s = (6, 6), (17.0, 14.0)
    needs_replicas = uses_workload = True
    ignored_options = frozenset({"clients"})

    def __init__(self, sizes: tuple[int, ...] = (3, 6, 9)) -> None:
        self._sizes = sizes

    def run(self, trial: Trial) -> None:
        # The largest cluster decides for all, because the report divides one size's figure by another's.
        largest, cores = max(self._sizes), machine.usable_cores()
        needed = largest + max(largest, trial.workload.processes)
        for count in (each for each in self._sizes if trial.wants({"nodes": each})):
            trial.show(f"starting {count} nodes")
            trial.start(Layout(trial.folders(count), zones=_ZONES))
            found = _measure_capacity(trial) if cores >= needed else _estimate_capacity(trial)
            capacity, clusters = found.get(_MEASURED) or found.get(_ESTIMATED), largest // _SHARD_NODES
            if capacity and count == _SHARD_NODES and clusters > 1 and not trial.system.shards:
                found |= {_SEPARATE: clusters * capacity, "separate_clusters": clusters}
            trial.record({"nodes": count}, found | {"cores": cores, "cores_needed": needed})

    def tables(self, results: Results) -> list[Table]:
        def columns(figure: str) -> list[Column]:
            return [Column(f"{count} nodes", figure, {"nodes": count}) for count in results.points(self.name, "nodes")]

        def capacity(figure: str) -> list[Column]:
            counts = {each["separate_clusters"] for each in self._having(results, figure) if _SEPARATE in each}
            return columns(figure) + [
                Column(f"{count} separate clusters of {_SHARD_NODES} (calculated)", _SEPARATE, {"nodes": _SHARD_NODES})
                for count in counts
            ]

        mix = results.workload.mix
        found = [
            Table(f"Measured {mix} per second with a core for every process", capacity(_MEASURED), "bars", "higher"),
            Table(f"Estimated {mix} per second with a core per node", capacity(_ESTIMATED), "bars", "higher"),
            Table(
                f"{mix.capitalize()} per CPU second of the busiest node, all shards loaded",
                columns(_PER_CPU),
                "bars",
                "higher",
            ),
        ]
        if not self._having(results, _MEASURED):
            title = f"{mix.capitalize()} per second on this machine, all shards loaded"
            found.append(Table(title, columns("ops_per_s"), None, "higher"))
        if results.workload.rate:  # A fixed rate does not show capacity, so only latency decides.
            latency = Table("p99 latency in ms, all shards loaded", columns("p99_ms"), None, "lower")
            return [*(replace(each, better=None) for each in found), latency]
        return found

    def notes(self, results: Results) -> list[str]:
        if not (samples := self._having(results, "cores")):
            return [
                "This run used the load generator, with all shards loaded and the same keys at each size. Its "
                "processes shared the machine's cores, so it may understate larger clusters."
            ]
        driver = "the load generator" if results.workload.route == "any" else "the client library"
        notes = [f"Calls go through {driver}, and each shard has the workload's number of keys."]
        if measured := self._having(results, _MEASURED):
            notes.append("The machine has a core for every node and load process, so all shards are loaded at once.")
            if any(each[_PER_CPU] and each[_MEASURED] < _BUSY_SHARE_MIN * each[_PER_CPU] for each in measured):
                notes.append(
                    f"In some samples no node used {_BUSY_SHARE_MIN:.0%} of a core, so the clients or the disk may "
                    "have been the limit."
                )
            return notes + self._ratios(results, _MEASURED, "Measured")
        notes.append(
            f"A core for every node and load process takes {samples[0]['cores_needed']}, and this run had "
            f"{samples[0]['cores']:g}, so it cannot measure scale-out."
        )
        if estimated := self._having(results, _ESTIMATED):
            notes.append(
                "The estimate loads one shard at a time, and adds up the shards' operations per CPU second of the "
                f"busiest node. It assumes that: {'; '.join(estimated[0]['estimate_assumes'])}."
            )
            notes.append("A single log cannot be loaded in parts, so sharing cores may understate its larger sizes.")
        if not _divides_by_shard(results.workload):
            notes.append("This workload cannot be divided by shard, so the whole cluster counts as one.")
        return notes + self._ratios(results, _ESTIMATED, "Estimated")

    def _having(self, results: Results, figure: str) -> list[dict[str, Any]]:
        return [each["data"] for each in results.select(self.name) if each["data"].get(figure) is not None]

    def _ratios(self, results: Results, figure: str, kind: str) -> list[str]:
        """Compare the largest cluster with the smallest, and with separate Raft clusters, within each round."""
        if results.workload.rate:
            return ["The load has a fixed rate, so these figures do not show capacity."]

        def series(system: str, nodes: int, figure: str = figure) -> Series:
            return Series.of(results, self.name, system, figure, nodes=nodes)

        def ratio(top: Series, bottom: Series) -> Cell | None:
            pairs = zip(top.values(bottom), bottom.values(top), strict=True)
            return Cell.of([first / second for first, second in pairs if first and second])

        sizes = results.points(self.name, "nodes")
        smallest, largest = sizes[0], sizes[-1]
        notes = []
        gains = {each: ratio(series(each, largest), series(each, smallest)) for each in results.systems(self.name)}
        if smallest < largest and any(gains.values()):
            listed = "; ".join(f"{results.title(system)} {gain}" for system, gain in gains.items() if gain)
            notes.append(f"{kind} capacity of {largest} nodes over {smallest}: {listed}.")

        def best(systems: list[str], nodes: int) -> str:
            return max(systems, key=lambda each: statistics.median(series(each, nodes).values() or [0]))

        separate = self._having(results, _SEPARATE)
        if not separate or (clusters := separate[0]["separate_clusters"]) * _SHARD_NODES != largest:
            return notes
        notes.append(
            "Any gain comes from sharding, not from having no leader. An application can also divide its keys among "
            f"{clusters} separate clusters, which count here as {clusters} times one cluster."
        )
        for paxos_variants, raft_variants in _modes_by_build(results):
            paxos, raft = best(paxos_variants, largest), best(raft_variants, _SHARD_NODES)
            if found := ratio(series(paxos, largest), series(raft, _SHARD_NODES, _SEPARATE)):
                has_choice = any(len(set(each) & gains.keys()) > 1 for each in (paxos_variants, raft_variants))
                routing = "each with its best routing in this run" if has_choice else "with one routing each"
                notes.append(
                    f"{largest} nodes ({results.title(paxos)}) over {clusters} separate clusters "
                    f"({results.title(raft)}), {routing}: {found}."
                )
        return notes


def _modes_by_build(results: Results) -> list[tuple[list[str], list[str]]]:
    """Return the variants of Paxos mode and of Raft mode, for each build that has both."""
    builds: dict[str | None, dict[str | None, list[str]]] = {}
    for name, each in results.about["systems"].items():
        builds.setdefault(each.get("build"), {}).setdefault(each["configuration"].get("mode"), []).append(name)
    paxos, raft = Leaderless.mode, Raft.mode
    return [(modes[paxos], modes[raft]) for modes in builds.values() if paxos in modes and raft in modes]


def _measure_capacity(trial: Trial) -> Measurement:
    """Load all shards, from a process per node."""
    nodes = trial.system.numbers()
    load = replace(_load_on(trial, _shards(trial)), processes=max(len(nodes), trial.workload.processes))
    found = _sample(trial, f"nodes={len(nodes)}", load)
    return found | {_MEASURED: found["ops_per_s"]}


def _estimate_capacity(trial: Trial) -> Measurement:
    """Load each shard alone, and then all. In this order, its nodes are as fresh as those of a cluster of three."""
    shards, label = _shards(trial), f"nodes={len(trial.system.numbers())}"
    alone = [
        _sample(trial, f"{label} shard={index}", _load_on(trial, [shard]))
        for index, shard in enumerate(shards if len(shards) > 1 else [], 1)
    ]
    found = _sample(trial, label, _load_on(trial, shards))
    samples = alone or [found]
    rates = [each[_PER_CPU] for each in samples]
    return found | {
        _ESTIMATED: None if None in rates else sum(rates),
        "estimate_assumes": list(_ASSUMPTIONS),
        "rows": [
            {"nodes": list(shard.nodes)} | {name: each[name] for name in ("ops_per_s", _PER_CPU, "server_cpu_us")}
            for shard, each in zip(shards, samples, strict=True)
        ],
        "errors_of_rows": dict(sum((Counter(each["errors"]) for each in alone), Counter[str]())),
    }


def _divides_by_shard(load: Load) -> bool:
    """A scan reads all shards, and a single key or a hash tag keeps the load on one."""
    return load.op != "scan" and load.distribution != "one-key" and "{" not in load.prefix


def _shards(trial: Trial) -> list[Shard]:
    shards = trial.system.key_shards() if _divides_by_shard(trial.workload) else []
    return shards or [Shard(tuple(trial.system.numbers()), "")]


def _load_on(trial: Trial, shards: list[Shard]) -> Load:
    """Return the load for one shard or for all. Clients and keys grow together, which keeps conflicts equally rare."""
    workload = trial.workload
    return replace(
        workload,
        driver="generator" if workload.route == "any" else "client",
        clients=CLIENTS_PER_NODE * sum(len(shard.nodes) for shard in shards),
        keys=workload.keys * len(shards),
        prefix=(shards[0].prefix if len(shards) == 1 else "") + workload.prefix,
    )


def _sample(trial: Trial, label: str, load: Load) -> Measurement:
    trial.warm_up(load, trial.pace.pick(None, 0.1))
    trial.show(label)
    return trial.measure(load)
