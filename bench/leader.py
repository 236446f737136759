"""The CPU that the busiest node spends on a put, by the number of replicas and the size of the value. Linux only.

Every node stores every key. Paxos mode has the routing `spread`, and the clients of Raft mode and etcd call all nodes,
which spares the leader most replies. A system's busiest node over its other nodes shows what having a leader costs it,
whatever its efficiency otherwise. Each put has a new value, because Paxos mode does not send an unchanged one.
"""

import contextlib
import statistics
import sys
from functools import partial
from typing import Final

import click

from bench.clusters import running
from bench.measuring import Figures, command, interleave, median_ratio, show
from comparison.systems.etcd import Etcd
from comparison.systems.paxoskv import CompiledSpread, CompiledSpreadRaft, SpreadRaft
from paxoskv.tools.compare.load import Load
from paxoskv.tools.compare.modes import Spread
from paxoskv.tools.compare.system import System

_SIZES: Final = {"64 B": 64, "4 KiB": 4096, "64 KiB": 65536}
_WORKING_SET_BYTES: Final = 32 << 20


def _sample(system: System, size: int, seconds: float) -> tuple[float, float]:
    """Return the microseconds per put of the busiest node, and the mean of the others."""
    keys, tasks = min(10_000, _WORKING_SET_BYTES // size), 384 if size <= 4096 else 96
    load = Load(tasks, seconds, keys=keys, value_size=size, driver="client", warmup_s=seconds / 3, timeout_s=30.0)
    found = system.drive(load)
    if found["errors"]:
        raise click.ClickException(f"calls to {system.title} failed: {found['errors']}")
    busiest_us = 1e6 / found["ops_per_busiest_cpu_s"]
    return busiest_us, (found["server_cpu_us"] - busiest_us) / (len(system.nodes) - 1)


def measure(quick: bool, compiled: bool = False) -> Figures:
    """Load the systems in turn. A quick run leaves out etcd."""
    counts, seconds, rounds = ((3,), 0.5, 1) if quick else ((3, 5, 7), 2.0, 3)
    kinds: dict[str, type[System]] = {
        "Paxos": type("Unsharded", (CompiledSpread if compiled else Spread,), {"shards": False}),
        "Raft": CompiledSpreadRaft if compiled else SpreadRaft,
    } | ({} if quick else {"etcd": Etcd})
    for kind in kinds.values():
        kind().install()
    figures: Figures = {}
    for count in counts:
        with contextlib.ExitStack() as stack:
            systems = {name: stack.enter_context(running(kind(), count)) for name, kind in kinds.items()}
            for label, size in _SIZES.items():
                print(f"{count} replicas, {label}", file=sys.stderr)
                runs = interleave(
                    {name: partial(_sample, each, size, seconds) for name, each in systems.items()}, rounds
                )
                busiest = {name: [each for each, _ in found] for name, found in runs.items()}
                figures[f"{count} replicas, {label}"] = {
                    name: {
                        "us": statistics.median(busiest[name]),
                        "over others": median_ratio(busiest[name], [others for _, others in found]),
                        "over Paxos": median_ratio(busiest[name], busiest["Paxos"]),
                    }
                    for name, found in runs.items()
                }
    return figures


def present(figures: Figures) -> None:
    """Print the three tables."""
    show(figures, "The busiest node's CPU per put, us", "us", 0)
    show(figures, "Over the mean of the other nodes", "over others", 2)
    show(figures, "Over the busiest node in Paxos mode", "over Paxos", 2)


if __name__ == "__main__":
    main = command(__doc__, measure, present)
    click.option("--compiled", is_flag=True, help="Use the compiled build.")(main)
    main()
