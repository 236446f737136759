"""What three hosts gain and lose by running several nodes each, beside Raft mode and etcd. Linux only.

The costs are measured: all nodes' CPU per call from one Python client, without what they use when idle.

The capacities are estimates, because this machine need not have a core for each node. They assume that only the hosts'
CPU limits the puts, and not their disks, their network or the clients:

- Paxos mode, low: the puts per CPU second of the busiest node, while one client spreads 256 tasks over all shards.
- Paxos mode, high: the shards times that figure for one shard which gets all 256 tasks, as with a client per shard.
- Raft mode: that figure for its one node per host. Further cores stay idle.
- etcd: the cores times that figure, as if it used them all perfectly.

Paxos mode has its default routing. The other two get the better of calling the leader and calling all nodes.
"""

import contextlib
import statistics
import sys
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

import click

from bench.clusters import running
from bench.measuring import Figures, command, interleave, median_ratio, show
from comparison.systems.etcd import Etcd
from comparison.systems.paxoskv import CompiledLeaderless, CompiledRaft
from paxoskv.tools.compare.load import Load, Measurement
from paxoskv.tools.compare.modes import Leaderless, Raft
from paxoskv.tools.compare.system import System

_HOSTS: Final = 3
_PUTS: Final = Load(256, keys=4000, driver="client", timeout_s=30.0, fill=True)
_LOADS: Final = {
    "put": _PUTS,
    "get": replace(_PUTS, read_ratio=1.0),
    "get and conditional put of one key": replace(_PUTS, clients=64, op="rmw"),
    "transact on two keys": replace(_PUTS, clients=64, op="rmw", transaction=True, prefix="transfer/"),
    "scan of ten keys": replace(_PUTS, clients=16, op="scan", read_ratio=1.0, scan_length=10),
}
_PER_CPU_S: Final = "ops_per_busiest_cpu_s"


@contextlib.contextmanager
def _resumed(system: System, settle_s: float) -> Iterator[None]:
    """Let a cluster run. Between its samples it is frozen, because 24 idle nodes would disturb the others."""
    for number in system.nodes:
        system.resume(number)
    time.sleep(settle_s)
    yield
    for number in system.nodes:
        system.pause(number)


def _idle_cores(system: System, seconds: float) -> float:
    before = sum([each.cpu_s for each in system.usage()])
    time.sleep(seconds)
    return (sum([each.cpu_s for each in system.usage()]) - before) / seconds


def _drive(system: System, load: Load, seconds: float, numbers: Sequence[int] = ()) -> Measurement:
    result = system.drive(replace(load, seconds=seconds, warmup_s=seconds / 4), numbers)
    if result["errors"]:
        raise click.ClickException(f"calls to {system.title} failed: {result['errors']}")
    return result


def _sample(system: System, seconds: float) -> dict[str, float]:
    """Return the two estimates and, for Paxos mode, the cost of each load in microseconds."""
    found: dict[str, float] = {}
    with _resumed(system, 2 * seconds):
        if not isinstance(system, Leaderless):
            to_leader = _drive(system, _PUTS, seconds, [system.require_leader() or 1])
            to_all = _drive(system, replace(_PUTS, through_all_nodes=True), seconds)
            return {"low": max(to_leader[_PER_CPU_S], to_all[_PER_CPU_S])}
        idle_cores = _idle_cores(system, seconds)
        for name, load in _LOADS.items():
            # A load of transfers ends by reading all its keys, which must not weigh much.
            result = _drive(system, load, 3 * seconds if load.transaction else seconds)
            found[name] = result["server_cpu_us"] - 1e6 * idle_cores / result["ops_per_s"]
            if load is _PUTS:
                found["low"] = found["high"] = result[_PER_CPU_S]
        if shards := system.key_shards():
            found["high"] = len(shards) * _drive(system, replace(_PUTS, prefix=shards[0].prefix), seconds)[_PER_CPU_S]
    return found


def measure(quick: bool, compiled: bool = False) -> Figures:
    """Load the clusters in turn. A quick run leaves out etcd."""
    counts, seconds, rounds = ((1, 2), 0.5, 1) if quick else ((1, 2, 4, 8), 2.0, 3)
    paxos, raft = (CompiledLeaderless, CompiledRaft) if compiled else (Leaderless, Raft)
    wanted: dict[str, tuple[System, int]] = {str(count): (paxos(), count) for count in counts}
    wanted |= {"Raft": (raft(), 1)} | ({} if quick else {"etcd": (Etcd(), 1)})
    with contextlib.ExitStack() as stack:
        for name, (system, count) in wanted.items():
            print(f"starting {name}", file=sys.stderr)
            system.install()
            with _resumed(stack.enter_context(running(system, _HOSTS * count, zones=_HOSTS)), seconds):
                pass
        runs = interleave({name: partial(_sample, system, seconds) for name, (system, _) in wanted.items()}, rounds)

    def series(name: str, figure: str) -> list[float]:
        return [each[figure] for each in runs[name]]

    def estimate(name: str, figure: str, times: int = 1) -> dict[str, float]:
        return {"puts per s": times * statistics.median(series(name, figure))}

    columns = list(map(str, counts))
    figures: Figures = {
        load: {
            each: {
                "us": statistics.median(series(each, load)),
                "over one": median_ratio(series(each, load), series("1", load)),
            }
            for each in columns
        }
        for load in _LOADS
    }
    figures |= {f"Paxos mode, {bound}": {each: estimate(each, bound) for each in columns} for bound in ("low", "high")}
    figures["Raft mode"] = {each: estimate("Raft", "low") for each in columns}
    if not quick:
        figures["etcd"] = {each: estimate("etcd", "low", int(each)) for each in columns}
    return figures


def present(figures: Figures) -> None:
    """Print the costs and the estimates."""
    show(figures, "All nodes' CPU per call, us, by nodes per host", "us", 0)
    show(figures, "The same over one node per host", "over one", 1)
    show(figures, "Estimated puts per second, by cores per host", "puts per s", 0)


if __name__ == "__main__":
    main = command(__doc__, measure, present)
    click.option("--compiled", is_flag=True, help="Use the compiled build.")(main)
    main()
