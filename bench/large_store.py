"""A store of 5 million keys on three Paxos nodes beside etcd. Linux only, and as root.

Each system is measured with its database files in the page cache (warm), and just after they were evicted (cold).
Every sample begins on a quiet machine. It takes about 25 minutes, 10 GB of memory and 12 GB of disk.
"""

import asyncio
import base64
import contextlib
import json
import re
import statistics
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import click

import paxoskv.sync
from bench import page_cache
from bench.measuring import Figures, command, interleave, median_ratio, show
from comparison.systems.etcd import Etcd
from comparison.systems.paxoskv import CompiledLeaderless
from paxoskv.tools.compare import processes
from paxoskv.tools.compare.load import Load
from paxoskv.tools.compare.modes import Leaderless
from paxoskv.tools.compare.system import Layout, System, node_folders

_MB: Final = 1e6
_LARGE_KEYS: Final = 5_000_000
_LOAD: Final = Load(256, 5.0, driver="client", timeout_s=30.0)
_FILL_KEYS: Final = 5000
_ETCD_FILL_KEYS: Final = 128  # The most that one of its transactions takes by default.
# A checkpoint keeps a node busy. Its search for expired keys and its comparison of replicas use about a tenth.
_QUIET_CORES: Final = 0.25
_WAIT_S_MAX: Final = 900.0

Sample = dict[str, float]


def _say(text: str) -> None:
    print(text, file=sys.stderr)


def _statuses(cluster: Leaderless) -> list[dict[str, Any]]:
    endpoints = cluster.endpoints(cluster.numbers())
    found: list[dict[str, Any]] = json.loads(
        processes.output([*cluster.program, "status", "--json", "--endpoints", endpoints])
    )
    return found


def _pairs(numbers: range) -> list[tuple[bytes, bytes]]:
    """Return keys as the load processes name them, with values."""
    return [(b"%b%d" % (_LOAD.prefix.encode(), number), bytes(_LOAD.value_size)) for number in numbers]


def _split(numbers: range, size: int) -> list[range]:
    return [numbers[start : start + size] for start in range(0, len(numbers), size)]


async def _fill(cluster: Leaderless, numbers: range) -> None:
    async with paxoskv.connect(cluster.endpoints(cluster.numbers()), timeout=60) as kv:
        for part in _split(numbers, _FILL_KEYS):
            await kv.put_many(_pairs(part))


def _fill_etcd(etcd: Etcd, numbers: range) -> None:
    url = f"http://{etcd.endpoints([etcd.require_leader() or 1])}/v3/kv/txn"

    def commit(part: range) -> None:
        encoded = [[base64.b64encode(each).decode() for each in pair] for pair in _pairs(part)]
        puts = [{"requestPut": {"key": key, "value": value}} for key, value in encoded]
        urllib.request.urlopen(url, json.dumps({"success": puts}).encode(), timeout=60).close()

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(commit, _split(numbers, _ETCD_FILL_KEYS)))


def _wait_until_quiet(system: System) -> None:
    """Wait until no node is saving or comparing keys."""
    deadline = time.monotonic() + _WAIT_S_MAX
    while time.monotonic() < deadline:
        before = system.usage()
        time.sleep(1.0)
        if all(end.cpu_s - start.cpu_s < _QUIET_CORES for start, end in zip(before, system.usage(), strict=True)) and (
            not isinstance(system, Leaderless) or not any(each["lagging_followers"] for each in _statuses(system))
        ):
            return
    raise RuntimeError(f"{system.title} has not become quiet")


@contextlib.contextmanager
def _paused(cluster: Leaderless) -> Iterator[None]:
    """Keep the cluster's background work from slowing etcd. A pause without missed writes starts no catching up."""
    for number in cluster.numbers():
        cluster.pause(number)
    yield
    for number in cluster.numbers():
        cluster.resume(number)


def _set_cache(system: System, is_warm: bool) -> None:
    root = system.folder(1).parent
    files = [*root.rglob("paxoskv.db"), *root.rglob("snap/db")]
    if is_warm:
        page_cache.load(files)
    else:
        page_cache.evict(files, [node.process.pid for node in system.nodes.values()])


def _checkpoint_cycle_s(cluster: Leaderless, load: Load) -> float:
    """Return the time from the end of one checkpoint to the end of the next, under a steady load of writes."""
    _wait_until_quiet(cluster)
    _set_cache(cluster, is_warm=True)
    running, ends = cluster.start_load(replace(load, seconds=_WAIT_S_MAX, seed=time.time_ns())), list[float]()
    try:
        running.wait_measuring()
        with paxoskv.sync.connect(cluster.endpoints([1])) as kv:
            journal_bytes = 0
            while len(ends) < 2:
                if running.process.poll() is not None:
                    raise RuntimeError("the load has ended before its second checkpoint")
                time.sleep(0.5)
                before, journal_bytes = journal_bytes, kv.status()[0]["storage"]["journal_bytes"]
                if journal_bytes < before:  # A checkpoint ends by trimming the journal.
                    ends.append(time.monotonic())
    finally:
        running.stop()
    return ends[1] - ends[0]


def _sample(system: System, load: Load, write_s: float, numbers: Sequence[int] = ()) -> Sample:
    """Measure all four rows. Only the warm writes last `write_s`, because a cold store does not stay cold."""
    found: Sample = {}
    for state, read_ratio in (("warm", 1.0), ("warm", 0.0), ("cold", 1.0), ("cold", 0.0)):
        # A repeated seed would find its keys in the node's cache.
        each = replace(load, read_ratio=read_ratio, seed=time.time_ns())
        _wait_until_quiet(system)
        _set_cache(system, state == "warm")
        result = system.drive(replace(each, seconds=write_s) if (state, read_ratio) == ("warm", 0.0) else each, numbers)
        if result["errors"]:
            raise RuntimeError(f"calls failed: {result['errors']}")
        _say(f"{system.title}{', leader' if numbers else ''}: {result['ops_per_s']:,.0f} {state} {each.mix} per s")
        found[f"{state} {each.mix} per s"] = result["ops_per_s"]
        found[f"p99 of {state} {each.mix}, ms"] = result["p99_ms"]
    _wait_until_quiet(system)
    return found


def _sample_etcd(etcd: Etcd, cluster: Leaderless, load: Load, calls_leader: bool) -> Sample:
    with _paused(cluster):
        return _sample(etcd, load, 2 * load.seconds, [etcd.require_leader() or 1] if calls_leader else ())


def _footprint(system: System) -> Sample:
    """Memory leaves out mapped files, which belong to the page cache."""
    statuses = "".join(Path(f"/proc/{node.process.pid}/status").read_text() for node in system.nodes.values())
    return {
        "memory per node, MB": max(map(int, re.findall(r"RssAnon:\s*(\d+)", statuses))) * 1024 / _MB,
        "disk per node, MB": sum(path.stat().st_size for path in system.folder(1).rglob("*")) / _MB,
    }


def _backup_s(cluster: Leaderless, keys: int) -> float:
    path, endpoints = cluster.folder(1).with_name(f"backup-{keys}"), cluster.endpoints(cluster.numbers())
    _wait_until_quiet(cluster)
    _set_cache(cluster, is_warm=True)
    began = time.monotonic()
    output = processes.output([*cluster.program, "backup", str(path), "--endpoints", endpoints])
    if f"{keys:,} keys" not in output:
        raise RuntimeError(f"the backup is incomplete: {output}")
    return time.monotonic() - began


def _restart_s(cluster: Leaderless) -> float:
    cluster.kill(1)
    began = time.monotonic()
    cluster.start_node(1)
    cluster.wait_ready(1)
    return time.monotonic() - began


def _median(samples: list[Sample], figure: str) -> float:
    return statistics.median(each[figure] for each in samples)


def _compare(cluster: Leaderless, etcd: Etcd | None, load: Load, quick: bool) -> dict[str, Sample]:
    """Return the columns of one size. In each row, etcd gets the routing with the higher rate."""
    write_s = load.seconds if quick else _checkpoint_cycle_s(cluster, load)
    _say(f"warm writes are sampled for {write_s:.0f} s")
    measurements = {"own": partial(_sample, cluster, load, write_s)}
    if etcd is not None:
        measurements |= {
            name: partial(_sample_etcd, etcd, cluster, load, name == "leader") for name in ("all", "leader")
        }
    samples = interleave(measurements, 1 if quick else 3)
    own, size = samples.pop("own"), f"{load.keys:,}"
    columns = {size: {figure: _median(own, figure) for figure in own[0]} | _footprint(cluster)}
    if etcd is not None:
        theirs, ratios = columns.setdefault(f"etcd, {size}", _footprint(etcd)), columns.setdefault(f"ratio, {size}", {})
        for rate, p99 in zip(list(own[0])[::2], list(own[0])[1::2], strict=True):
            best = max(samples.values(), key=partial(_median, figure=rate))
            theirs |= {rate: _median(best, rate), p99: _median(best, p99)}
            ratios[rate] = median_ratio([each[rate] for each in own], [each[rate] for each in best])
    columns[size]["backup, s"] = _backup_s(cluster, load.keys)
    return columns


def measure(
    quick: bool, compiled: bool = False, large_keys: Sequence[int] = (_LARGE_KEYS,), cache_bytes: str = ""
) -> Figures:
    """Grow both stores to each size, load them alternately, and take a backup. A quick run leaves out etcd."""
    sizes, load = ([5000], replace(_LOAD, seconds=0.2)) if quick else (sorted(large_keys), _LOAD)
    cluster, etcd = CompiledLeaderless() if compiled else Leaderless(), None if quick else Etcd()
    figures: Figures = {}
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        for system in filter(None, (cluster, etcd)):
            _say(str(system.install()))
            stack.callback(system.stop)
            system.start(Layout(node_folders(folder / system.name, 3), cache_bytes=cache_bytes))
        for stored, keys in zip([0, *sizes], sizes, strict=False):
            _say(f"filling to {keys:,} keys")
            asyncio.run(_fill(cluster, range(stored, keys)))
            if etcd is not None:
                _fill_etcd(etcd, range(stored, keys))
                _wait_until_quiet(etcd)
            for column, found in _compare(cluster, etcd, replace(load, keys=keys), quick).items():
                for figure, value in found.items():
                    figures.setdefault(figure, {})[column] = {"value": value}
        figures["restart after SIGKILL, s"] = {f"{sizes[-1]:,}": {"value": _restart_s(cluster)}}
    return figures


if __name__ == "__main__":
    main = command(__doc__, measure, lambda figures: show(figures, "By number of keys", "value", digits=2))
    main.params += [
        click.Option(["--compiled"], is_flag=True, help="Use the compiled build."),
        click.Option(["--cache-bytes"], metavar="SIZE", default="", help="Each node's cache, if not the default."),
        click.Option(
            ["--large-keys"],
            type=click.IntRange(1),
            multiple=True,
            default=[_LARGE_KEYS],
            help="Keys in the store. Repeat it to measure several sizes.",
        ),
    ]
    main()
