"""The Redis door under redis-benchmark: one node of three, all three at once, and a Redis of one node beside them.

python -m bench.redis_door [--quick] [--mode paxos|raft] [--compiled] [--own-keys] [--etcd] [--json out.json]

Requests a second, and microseconds of CPU of all servers for one command, which a busy machine bends less. Redis
answers a SET when it is on one disk (appendfsync always), a node of ours when it is on two of three. redis-benchmark
gives up at the first error that it is answered; such a run is made again, and the errors are shown. With `--etcd` three
nodes of etcd are loaded by as many clients just before each run, and each figure says how many times theirs it is: puts
for SET, linearizable gets for GET. That takes what `make compare` installs.
"""

import contextlib
import csv
import json
import shutil
import socket
import statistics
import subprocess
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import click
from rich import box
from rich.console import Console
from rich.table import Table

from comparison.install import BUILD
from comparison.systems.etcd import Etcd
from comparison.systems.paxoskv import CompiledLeaderless, CompiledRaft
from comparison.systems.redis import Redis
from paxoskv.tools.compare.load import Load, LoadFailed
from paxoskv.tools.compare.modes import Leaderless, Raft
from paxoskv.tools.compare.processes import Missing, usage
from paxoskv.tools.compare.system import Layout, System, node_folders

_ATTEMPTS_MAX: Final = 5
_KEYS: Final = 10_000
_VALUE_BYTES: Final = 64


@dataclass(frozen=True, slots=True)
class Target:
    """Servers under load: where their clients connect, and their processes, of which some may have no clients."""

    name: str
    ports: Sequence[int]
    pids: Sequence[int]
    own_keys: bool = False
    """Each port gets a part of the keys. None changes hands: the most that a cheaper way to take keys could give."""


@contextlib.contextmanager
def _running(system: System, folder: Path, install: bool = True) -> Iterator[list[int]]:
    """Run three nodes, or as many as the system supports, and yield their process ids."""
    BUILD.mkdir(parents=True, exist_ok=True)
    try:
        if install:
            system.install()
        system.start(Layout(node_folders(folder / system.name, min(3, system.nodes_max))))
        yield [node.process.pid for node in system.nodes.values()]
    except (Missing, LoadFailed) as error:
        raise click.ClickException(str(error)) from None
    finally:
        system.stop()


@contextlib.contextmanager
def _ours(system: Leaderless | Raft, name: str, folder: Path, own_keys: bool) -> Iterator[list[Target]]:
    with _running(system, folder) as pids:
        ports = [int(address.rpartition(":")[2]) for address in system.endpoints(system.numbers()).split(",")]
        targets = [Target(f"{name}, one node of three", ports[:1], pids), Target(f"{name}, three at once", ports, pids)]
        if own_keys:
            targets.append(Target(f"{name}, three, keys of their own", ports, pids, own_keys))
        yield targets


@contextlib.contextmanager
def _real_redis(folder: Path) -> Iterator[Target]:
    _needed("redis-server")
    system = Redis()
    # Installing would also build the Go load generator, which this benchmark does not use.
    with _running(system, folder, install=False) as pids:
        yield Target("redis, one node, one disk", [system.port], pids)


@contextlib.contextmanager
def _etcd(folder: Path, clients: int) -> Iterator[Callable[[str], float]]:
    """What measures its operations a second, like those of "set" or "get"."""
    system = Etcd()
    with _running(system, folder):
        system.drive(Load(seconds=1.0, fill=True))
        yield lambda test: float(system.drive(Load(clients, read_ratio=float(test == "get")))["ops_per_s"])


def _needed(program: str) -> str:
    found = shutil.which(program)
    if found is None:
        raise click.ClickException(f"{program} is not installed; on Debian: apt-get install redis-server redis-tools")
    return found


def _cpu_s(pids: Sequence[int]) -> float:
    """Return the CPU seconds that these processes have used."""
    return sum(usage(pid).cpu_s for pid in pids)


def _errors(ports: Sequence[int]) -> int:
    """How many errors the servers have answered so far."""
    errors = 0
    for port in ports:
        with socket.create_connection(("127.0.0.1", port)) as client:
            client.sendall(b"INFO stats\r\nQUIT\r\n")
            said = b"".join(iter(lambda: client.recv(65536), b""))
        errors += int(said.partition(b"total_error_replies:")[2].split(maxsplit=1)[0])
    return errors


def measure(target: Target, test: str, clients: int, pipeline: int, requests: int) -> dict[str, float]:
    """One run; the clients and requests are divided over the ports. All figures, or `errors` alone if each attempt
    ended in one."""
    share = len(target.ports)
    errors = _errors(target.ports)
    for _ in range(_ATTEMPTS_MAX):
        before = _cpu_s(target.pids)
        rows, outputs = _attempt(target, test, -(-clients // share), pipeline, requests // share)
        cpu_s = _cpu_s(target.pids) - before
        if len(rows) == share:
            return {
                "requests_per_s": sum(float(row[1]) for row in rows),
                "p50_ms": max(float(row[4]) for row in rows),
                "p99_ms": max(float(row[6]) for row in rows),
                "cpu_us": cpu_s * 1e6 / (requests // share * share),
                "errors": _errors(target.ports) - errors,
            }
        click.echo(f"redis-benchmark -t {test} against {target.name} says: {' '.join(outputs)}", err=True)
        if _errors(target.ports) == errors:
            raise click.ClickException("redis-benchmark fails, though no server has answered an error")
    return {"errors": _errors(target.ports) - errors}


def _commands(target: Target, index: int, test: str) -> list[str]:
    """The last arguments of the redis-benchmark at the target's port of that index."""
    if not target.own_keys:
        return ["-t", test, "-r", str(_KEYS), "-d", str(_VALUE_BYTES)]
    key = f"{index:03}:__rand_int__"  # As long as those of `-t`.
    value = ["x" * _VALUE_BYTES] if test == "set" else []
    return ["-r", str(_KEYS // len(target.ports)), test.upper(), key, *value]


def _attempt(
    target: Target, test: str, clients: int, pipeline: int, requests: int
) -> tuple[list[list[str]], list[str]]:
    """Run one redis-benchmark per port. Return a result row for each that finished, and the output of all."""
    runs = [
        subprocess.Popen(
            [
                *(_needed("redis-benchmark"), "-p", str(port), "--csv"),
                *("-c", str(clients), "-n", str(requests), "-P", str(pipeline)),
                *_commands(target, index, test),
            ],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        for index, port in enumerate(target.ports)
    ]
    outputs = [run.communicate()[0] for run in runs]
    lines = [line for output in outputs for line in output.splitlines() if line.startswith(f'"{test.upper()}')]
    return list(csv.reader(lines)), outputs


def run(
    targets: Sequence[Target], clients: int, requests: int, rounds: int, etcd: Callable[[str], float] | None = None
) -> dict[str, dict[str, dict[str, float]]]:
    """Medians, and all errors, by target, then by test and depth of the pipeline. In turns, so that a slow spell meets
    all."""
    tests = [(test, pipeline) for pipeline in (1, 16) for test in ("set", "get")]
    found: dict[tuple[str, str], list[dict[str, float]]] = {}
    for each in range(rounds):
        for target in targets:
            # So that keys exist, and are in the hands of the nodes that are asked from here on: those of one node alone
            # have nobody to take them, those of three are fought over in each run.
            measure(target, "set", clients, 16, requests)
            for test, pipeline in tests:
                click.echo(f"round {each + 1} of {rounds}: {test} -P {pipeline}, {target.name}", err=True)
                theirs = None if etcd is None else etcd(test)
                figures = measure(target, test, clients, pipeline, requests * (4 if pipeline > 1 else 1))
                if theirs and "requests_per_s" in figures:
                    figures |= {"etcd_per_s": theirs, "times_etcd": figures["requests_per_s"] / theirs}
                found.setdefault((target.name, f"{test} -P {pipeline}"), []).append(figures)
    medians: dict[str, dict[str, dict[str, float]]] = {}
    for (name, what), runs in found.items():
        complete = [each for each in runs if len(each) > 1]
        row = medians.setdefault(name, {})[what] = {}
        for figure in complete[0] if complete else ():
            row[figure] = statistics.median([each[figure] for each in complete])
        row["errors"] = sum([each["errors"] for each in runs])
    return medians


def show(figures: Mapping[str, Mapping[str, Mapping[str, float]]]) -> None:
    """Print all that was measured."""
    columns = list(next(iter(figures.values())))
    console = Console(width=120, highlight=False)
    for title, name, digits in (
        ("Requests a second", "requests_per_s", 0),
        ("CPU of all servers, us a command", "cpu_us", 1),
        ("p50, ms", "p50_ms", 2),
        ("p99, ms", "p99_ms", 2),
        ("Errors answered, in all rounds", "errors", 0),
    ):
        table = Table(title=title, box=box.SIMPLE_HEAD, title_justify="left")
        table.add_column("")
        for column in columns:
            table.add_column(column, justify="right")
        for target, row in figures.items():
            cells = [f"{row[column][name]:,.{digits}f}" if name in row[column] else "-" for column in columns]
            for index, column in enumerate(columns):
                if name == "requests_per_s" and "times_etcd" in row[column]:
                    cells[index] += f" ({row[column]['times_etcd']:.1f}x)"
            table.add_row(target, *cells)
        console.print(table)


@click.command(help=__doc__.splitlines()[0])
@click.option("--quick", is_flag=True, help="Few requests, once: to see that it works.")
@click.option("--mode", type=click.Choice(["paxos", "raft"]), default="paxos", show_default=True)
@click.option("--clients", default=256, show_default=True, help="Connections, of all redis-benchmarks together.")
@click.option("--rounds", default=3, show_default=True, help="How often everything is measured.")
@click.option("--compiled", is_flag=True, help="Measure what `make compiled` builds, too.")
@click.option("--own-keys", is_flag=True, help="Measure three nodes that each have a third of the keys, too.")
@click.option("--etcd", is_flag=True, help="Measure etcd in turns, and say how many times as many.")
@click.option("--json", "path", type=click.Path(path_type=Path), help="Write the figures to this file, too.")
def main(
    quick: bool, mode: str, clients: int, rounds: int, compiled: bool, own_keys: bool, etcd: bool, path: Path | None
) -> None:
    requests, rounds = (3_000, 1) if quick else (100_000, rounds)
    with tempfile.TemporaryDirectory() as scratch, contextlib.ExitStack() as stack:
        folder = Path(scratch)
        targets = stack.enter_context(_ours(Raft() if mode == "raft" else Leaderless(), "paxoskv", folder, own_keys))
        if compiled:
            system = CompiledRaft() if mode == "raft" else CompiledLeaderless()
            targets += stack.enter_context(_ours(system, "compiled", folder, own_keys))
        targets.append(stack.enter_context(_real_redis(folder)))
        rival = stack.enter_context(_etcd(folder, clients)) if etcd else None
        figures: dict[str, Any] = run(targets, clients, requests, rounds, rival)
    show(figures)
    if path is not None:
        path.write_text(json.dumps(figures, indent=1))


if __name__ == "__main__":
    main()
