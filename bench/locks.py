"""Hand-overs of one contended lock, against etcd's `concurrency.Mutex` with its Go client. Linux only.

Every system has three durable nodes and one load process, whose waiters share a few clients. Each waiter asks for the
lock again as soon as it has released it. A hand-over is an acquisition by another waiter than the last holder, or any
acquisition if there is only one waiter. Each client connects to every node, except in `etcd-leader`, whose clients
connect only to the leader. etcd's sessions are created before the measurement.
"""

import bisect
import contextlib
import itertools
import json
import math
import statistics
import subprocess
import time
import urllib.request
import uuid
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

import click
from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.samples import Sample

from bench import lock_load
from bench.clusters import LONG_SAMPLE_S, running
from bench.lock_load import Turn
from bench.measuring import Figures, interleave, median_ratio, show
from comparison.install import BUILD, REPOSITORY
from comparison.systems.etcd import Etcd
from comparison.systems.paxoskv import CompiledLeaderless
from paxoskv.tools.compare import processes
from paxoskv.tools.compare.modes import Leaderless, Mode, Raft
from paxoskv.tools.compare.system import Layout
from paxoskv.tools.local.launcher import free_ports

_MODES: Final = ("paxos", "raft")
_BASELINES: Final = ("etcd", "etcd-leader")
_WARMUP_S: Final = 0.3
_STOP_S: Final = 60.0
_RATE: Final = "hand-overs per s"
_TITLES: Final = {
    _RATE: "Hand-overs per second",
    "writes": "Writes per hand-over, including those whose condition failed",
    "node CPU ms": "CPU ms per hand-over, on all nodes",
    "client CPU ms": "CPU ms per hand-over, in the load process",
    "overtaken": "Earlier arrivals that an acquisition overtakes, on average (0 is the order of arrival)",
}


def _scrape(address: str, prefix: str) -> list[Sample]:
    with urllib.request.urlopen(f"http://{address}/metrics", timeout=_STOP_S) as answer:
        lines = [line for line in answer.read().decode().splitlines() if line.startswith(prefix)]
    return [sample for family in text_string_to_metric_families("\n".join(lines)) for sample in family.samples]


class _MeteredMode(Mode):
    """A cluster whose nodes serve their metrics."""

    def prepare(self, layout: Layout) -> None:
        super().prepare(layout)
        self._http = [f"127.0.0.1:{port}" for port in free_ports(len(layout.folders))]

    def command(self, number: int) -> tuple[list[str], dict[str, str]]:
        command, environment = super().command(number)
        return [*command, "--listen-http", self._http[number - 1]], environment

    def count_writes(self) -> float:
        """Return the number of client writes that the nodes have answered."""
        samples = [sample for address in self._http for sample in _scrape(address, "paxoskv_requests_total")]
        return sum(sample.value for sample in samples if sample.labels["operation"] != "get")


class _MeteredPaxos(_MeteredMode, Leaderless):
    pass


class _MeteredRaft(_MeteredMode, Raft):
    pass


class _MeteredEtcd(Etcd):
    def count_writes(self) -> float:
        """Return the length of the committed log, which has an entry for each client write."""
        return _scrape(self.endpoints([1]), "etcd_server_proposals_committed_total")[0].value


@dataclass(frozen=True, slots=True)
class _Target:
    """A running cluster, and a function that returns the command of its load process."""

    cluster: _MeteredMode | _MeteredEtcd
    load_command: Callable[[], list[str]]


@contextlib.contextmanager
def _started(names: Sequence[str], compiled: bool) -> Iterator[dict[str, _Target]]:
    def python_load(cluster: Mode) -> list[str]:
        return [cluster.program[0], "-P", lock_load.__file__, "--endpoints", cluster.endpoints(cluster.numbers())]

    def go_load(name: str) -> list[str]:
        numbers = etcd.numbers() if name == "etcd" else [etcd.require_leader()]
        return [str(BUILD / "load"), "--op", "lock", "--endpoints", etcd.endpoints(numbers)]

    with contextlib.ExitStack() as stack:
        etcd, targets = _MeteredEtcd(), {}
        if set(names) & set(_BASELINES):
            click.echo(f"etcd {etcd.install()['etcd']}", err=True)
            stack.enter_context(running(etcd))
        for name in names:
            if name in _BASELINES:
                targets[name] = _Target(etcd, partial(go_load, name))
            else:
                cluster = _MeteredPaxos() if name == "paxos" else _MeteredRaft()
                if compiled:
                    CompiledLeaderless().install()
                    cluster.program = CompiledLeaderless.program
                stack.enter_context(running(cluster))
                targets[name] = _Target(cluster, partial(python_load, cluster))
        yield targets


def summarize(turns: Sequence[Turn], start: float, end: float) -> tuple[int, float]:
    """Return the hand-overs between two times, and the mean number of earlier arrivals that an acquisition overtook."""
    is_alone = len({turn["waiter"] for turn in turns}) == 1
    served = sorted((turn for turn in turns if turn["served"] is not None), key=lambda turn: turn["served"])
    hand_overs = sum(
        start <= turn["served"] < end and (is_alone or turn["waiter"] != before["waiter"])
        for before, turn in itertools.pairwise(served)
    )
    waiting = sorted(turn["arrived"] for turn in turns)
    overtaken = []
    for turn in served:
        earlier = bisect.bisect_left(waiting, turn["arrived"])
        del waiting[earlier]
        if start <= turn["served"] < end:
            overtaken.append(earlier)
    return hand_overs, statistics.fmean(overtaken) if overtaken else 0.0


def _run(target: _Target, clients: int, waiters: int, hold_s: float, seconds: float) -> dict[str, float]:
    """Measure one period of steady contention. Costs are infinite if it has no hand-over."""
    command = [*target.load_command(), "--clients", str(min(clients, waiters)), "--waiters", str(waiters)]
    command += ["--hold", str(hold_s), "--prefix", f"locks/{uuid.uuid4().hex}"]
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen(
        processes.tied_to_parent(command), cwd=REPOSITORY, env=processes.environment(), text=True, **pipes
    ) as load:

        def read_meters() -> tuple[float, ...]:
            node_cpu_s = sum(usage.cpu_s for usage in target.cluster.usage())
            return time.time(), node_cpu_s, processes.usage(load.pid).cpu_s, target.cluster.count_writes()

        try:
            load.stdout.readline()
            time.sleep(_WARMUP_S)
            before = read_meters()
            time.sleep(seconds)
            after = read_meters()
            output, errors = load.communicate(timeout=_STOP_S)
        finally:
            load.kill()
    if load.returncode:
        raise click.ClickException(f"the load process for {target.cluster.title} failed:\n{errors[-2000:]}")
    hand_overs, overtaken = summarize(json.loads(output), before[0], after[0])
    if not hand_overs and seconds < LONG_SAMPLE_S:
        click.echo(f"no hand-over in {seconds} s; repeating the sample for twice as long", err=True)
        return _run(target, clients, waiters, hold_s, 2 * seconds)
    elapsed_s, node_cpu_s, client_cpu_s, writes = (last - first for first, last in zip(before, after, strict=True))
    costs = {"writes": writes, "node CPU ms": 1000 * node_cpu_s, "client CPU ms": 1000 * client_cpu_s}
    return {
        _RATE: hand_overs / elapsed_s,
        **{name: cost / hand_overs if hand_overs else math.inf for name, cost in costs.items()},
        "overtaken": overtaken,
    }


def measure(
    systems: Sequence[str],
    waiters: Sequence[int],
    clients: int,
    hold_s: float,
    seconds: float,
    rounds: int,
    compiled: bool = False,
) -> Figures:
    """Return medians by system and number of waiters, and each mode's rate as a ratio to etcd's."""
    figures: Figures = {}
    with _started(systems, compiled) as targets:
        for count in waiters:
            click.echo(f"{count} waiters ...", err=True)
            runs = interleave(
                {name: partial(_run, target, clients, count, hold_s, seconds) for name, target in targets.items()},
                rounds,
            )
            for name, samples in runs.items():
                medians = {metric: statistics.median(sample[metric] for sample in samples) for metric in _TITLES}
                finite = {metric: value for metric, value in medians.items() if math.isfinite(value)}
                figures.setdefault(name, {})[str(count)] = finite
            rates = {name: [sample[_RATE] for sample in samples] for name, samples in runs.items()}
            for mode, baseline in itertools.product(_MODES, _BASELINES):
                if mode in rates and baseline in rates and all(rates[baseline]):
                    ratio = median_ratio(rates[mode], rates[baseline])
                    figures.setdefault(f"{mode} / {baseline}", {})[str(count)] = {"ratio": ratio}
    return figures


def present(figures: Figures) -> None:
    """Print a table for each metric, with a column for each number of waiters."""
    for metric, title in _TITLES.items():
        show(figures, title, metric)
    if any("ratio" in cell for row in figures.values() for cell in row.values()):
        show(figures, "Hand-overs per second, as ratios", "ratio", 2)


def _list_of(kind: click.ParamType) -> Callable[[click.Context, click.Parameter, str], list]:
    return lambda context, option, text: [kind.convert(part, option, context) for part in text.split(",")]


@click.command(help=__doc__)
@click.option(
    "--systems",
    default=",".join(_MODES + _BASELINES),
    show_default=True,
    callback=_list_of(click.Choice(_MODES + _BASELINES)),
    help="Comma-separated modes and baselines to measure.",
)
@click.option(
    "--waiters",
    default="1,10,100,300",
    show_default=True,
    callback=_list_of(click.IntRange(1)),
    help="Comma-separated numbers of waiters.",
)
@click.option("--clients", type=click.IntRange(1), default=4, show_default=True, help="Clients that the waiters share.")
@click.option("--hold-ms", type=click.FloatRange(0), default=0, show_default=True, help="Time in the lock.")
@click.option("--seconds", type=click.FloatRange(0.1), help="Length of one measurement.  [default: 3]")
@click.option("--rounds", type=click.IntRange(1), help="Interleaved rounds.  [default: 5]")
@click.option("--compiled", is_flag=True, help="Use the compiled build for the nodes and the load.")
@click.option("--quick", is_flag=True, help="Default to one round of 0.7 s.")
@click.option("--json", "path", type=click.Path(path_type=Path), help="Also write the results to this file.")
def main(
    systems: list[str],
    waiters: list[int],
    clients: int,
    hold_ms: float,
    seconds: float | None,
    rounds: int | None,
    compiled: bool,
    quick: bool,
    path: Path | None,
) -> None:
    seconds, rounds = seconds or (0.7 if quick else 3.0), rounds or (1 if quick else 5)
    try:
        figures = measure(list(dict.fromkeys(systems)), waiters, clients, hold_ms / 1000, seconds, rounds, compiled)
    except processes.Missing as error:
        raise click.ClickException(str(error)) from None
    present(figures)
    if path is not None:
        path.write_text(json.dumps(figures, indent=1))


if __name__ == "__main__":
    main()
