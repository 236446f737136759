"""The cost of transactions relative to puts, and the delay that a failed coordinator causes. Linux only.

Each mode has three nodes, and calls go through one client with default settings. In the parts throughput and latency,
no two tasks share a key. In the part faults, a node is paused or killed while it holds locks. The rows without a
fault show the machine's own noise.
"""

import asyncio
import contextlib
import itertools
import json
import random
import statistics
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import click

import paxoskv
from bench.clusters import MODES, running
from bench.measuring import Figures, interleave, median_ratio, show
from bench.multi_key_faults import FAULTS, measure_fault
from paxoskv.client.client import Client
from paxoskv.tools.compare.load import Load
from paxoskv.tools.compare.modes import Mode
from paxoskv.tools.load.transfers import transfer

_PARTS: Final = ("throughput", "latency", "faults")
_TASKS: Final = 256
_KEYS_IN_FLIGHT_MAX: Final = 1024
_VALUE: Final = bytes(64)
_WARMUP_SHARE: Final = 0.2


class Workload(NamedTuple):
    """One kind of call."""

    prefix: str
    """Puts have keys of their own, because transactions change which node owns a key."""
    keys: int
    """The number of keys in one call."""
    call: Callable[[Client, Sequence[bytes]], Awaitable[object]]


def _put_all(kv: Client, keys: Sequence[bytes]) -> Awaitable[object]:
    transaction = kv.atomic()
    for key in keys:
        transaction.put(key, _VALUE)
    return transaction.commit()


WORKLOADS: Final = {
    "put": Workload("plain/", 1, lambda kv, keys: kv.put(keys[0], _VALUE)),
    "atomic-2": Workload("shared/", 2, _put_all),
    "atomic-8": Workload("shared/", 8, _put_all),
    "atomic-100": Workload("shared/", 100, _put_all),
    "transact-2": Workload("account/", 2, lambda kv, keys: transfer(kv, keys[0], keys[1], 1)),
    "snapshot-2": Workload("shared/", 2, Client.snapshot),
    "snapshot-100": Workload("shared/", 100, Client.snapshot),
}


def _draws(keys: list[bytes], count: int) -> Iterator[list[bytes]]:
    """Yield ever new combinations. Fixed ones would let each key stay with the node that coordinates its partner."""
    while True:
        random.shuffle(keys)
        for start in range(0, len(keys) - count + 1, count):
            yield keys[start : start + count]


async def _load(cluster: Mode, workload: Workload, tasks: int, keys: int, seconds: float) -> dict[str, float]:
    names = [f"{workload.prefix}{number}".encode() for number in range(keys)]
    tasks = min(tasks, min(keys, _KEYS_IN_FLIGHT_MAX) // workload.keys)
    draws = [_draws(names[task::tasks], workload.keys) for task in range(tasks)]

    async def run(kv: Client, duration_s: float) -> list[float]:
        end, latencies = time.perf_counter() + duration_s, []

        async def repeat(own: Iterator[list[bytes]]) -> None:
            for chosen in own:
                began = time.perf_counter()
                await workload.call(kv, chosen)
                latencies.append((now := time.perf_counter()) - began)
                if now > end:
                    return

        await asyncio.gather(*map(repeat, draws))
        return latencies

    async with paxoskv.connect(cluster.endpoints(cluster.numbers())) as kv:
        await run(kv, _WARMUP_SHARE * seconds)
        before = _clocks(cluster)
        latencies = await run(kv, seconds)
        wall_s, client_s, nodes_s = (now - then for now, then in zip(_clocks(cluster), before, strict=True))
    return {
        "per s": len(latencies) / wall_s,
        "median ms": 1000 * statistics.median(latencies),
        "node CPU us": 1e6 * nodes_s / len(latencies),
        "client CPU us": 1e6 * client_s / len(latencies),
    }


def _clocks(cluster: Mode) -> tuple[float, float, float]:
    return time.perf_counter(), time.process_time(), sum(node.cpu_s for node in cluster.usage())


def _sample(cluster: Mode, workload: Workload, tasks: int, keys: int, seconds: float) -> dict[str, float]:
    return asyncio.run(_load(cluster, workload, tasks, keys, seconds))


def measure_calls(
    clusters: Mapping[str, Mode], part: str, names: Sequence[str], keys: int, seconds: float, rounds: int
) -> Figures:
    """Measure the throughput or the latency of each workload, and its ratio to that of puts in the same round."""
    tasks, figure = (_TASKS, "per s") if part == "throughput" else (1, "median ms")
    samples = interleave(
        {
            f"{mode}, {name}": partial(_sample, cluster, WORKLOADS[name], tasks, keys, seconds)
            for (mode, cluster), name in itertools.product(clusters.items(), names)
        },
        rounds,
    )
    figures: Figures = {}
    for mode, name in itertools.product(clusters, names):
        row = f"{mode}, {name}"
        own, puts = ([sample[figure] for sample in samples[each]] for each in (row, f"{mode}, put"))
        ratios = [first / second for first, second in zip(own, puts, strict=True)]
        cells = {figure: statistics.median(own), "over put": median_ratio(own, puts)}
        cells |= {"lowest": min(ratios), "highest": max(ratios)}
        cells |= {
            cpu: statistics.median(each[cpu] for each in samples[row]) for cpu in ("node CPU us", "client CPU us")
        }
        figures[row] = {column: {part: value} for column, value in cells.items()}
    return figures


def measure_faults(clusters: Mapping[str, Mode], rounds: int) -> Figures:
    """Measure each fault. A leader is the coordinator by default, and a follower for clients that prefer it."""
    trials = {}
    for mode, cluster in clusters.items():
        roles = {f"{mode} leader": False, f"{mode} follower": True} if cluster.election_s else {mode: False}
        for (role, spares_leader), (name, fault) in itertools.product(roles.items(), FAULTS.items()):
            trials[f"{role}, {name}"] = partial(measure_fault, cluster, spares_leader, fault)
    return {
        row: {
            kind: {
                "slowest ms": max(each[kind]["ms"] for each in found),
                "typical ms": statistics.median(each[kind]["ms"] for each in found),
                "errors": sum(each[kind]["errors"] for each in found),
            }
            for kind in found[0]
        }
        for row, found in interleave(trials, rounds).items()
    }


def present(part: str, figures: Figures) -> None:
    """Print the tables of one part."""
    if part == "faults":
        show(figures, "Slowest call after the fault in any round, in ms", "slowest ms", 0)
        show(figures, "The same in the median round", "typical ms", 0)
        show(figures, "Errors in all rounds", "errors", 0)
    else:
        show(figures, f"Throughput of up to {_TASKS} tasks" if part == "throughput" else "Latency of one task", part, 3)


@click.command(help=__doc__)
@click.option("--part", "parts", type=click.Choice(_PARTS), multiple=True, help="Run only this part. May be repeated.")
@click.option("--mode", "modes", type=click.Choice(list(MODES)), multiple=True, help="Measure only this mode.")
@click.option(
    "--workload",
    "workloads",
    type=click.Choice(list(WORKLOADS)),
    multiple=True,
    help="Measure only this workload, and puts. The number is that of the keys in a call. May be repeated.",
)
@click.option("--rounds", type=click.IntRange(1), default=3, show_default=True, help="Number of interleaved rounds.")
@click.option("--seconds", type=click.FloatRange(0.05), default=1.5, show_default=True, help="Length of one sample.")
@click.option("--quick", is_flag=True, help="Run one short round on few keys as a smoke test.")
@click.option("--json", "path", type=click.Path(path_type=Path), help="Also write the results to this file.")
def main(
    parts: tuple[str, ...],
    modes: tuple[str, ...],
    workloads: tuple[str, ...],
    rounds: int,
    seconds: float,
    quick: bool,
    path: Path | None,
) -> None:
    keys, rounds, seconds = (200, 1, 0.05) if quick else (10_000, rounds, seconds)
    names = list(dict.fromkeys(["put", *(workloads or WORKLOADS)]))
    results: dict[str, Figures] = {}
    with contextlib.ExitStack() as stack:
        clusters = {mode: stack.enter_context(running(MODES[mode]())) for mode in dict.fromkeys(modes or MODES)}
        if set(parts) != {"faults"}:
            for cluster, prefix in itertools.product(clusters.values(), {WORKLOADS[name].prefix for name in names}):
                op = "incr" if prefix == "account/" else "put"
                cluster.drive(Load(seconds=0.1, op=op, keys=keys, prefix=prefix, fill=True))
        for part in (each for each in _PARTS if each in (parts or _PARTS)):
            click.echo(f"measuring {part} ...", err=True)
            if part == "faults":
                results[part] = measure_faults(clusters, rounds)
            else:
                results[part] = measure_calls(clusters, part, names, keys, seconds, rounds)
            present(part, results[part])
    if path is not None:
        path.write_text(json.dumps(results, indent=1))


if __name__ == "__main__":
    main()
