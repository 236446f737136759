"""Run redis-benchmark against one node of a three-node cluster, against all three, and against a single Redis.

python -m bench.redis_door [--quick] [--mode paxos|raft] [--compiled] [--own-keys] [--etcd] [--json out.json]

Reports requests per second, and the CPU microseconds of all servers per command, which is less sensitive to other load
on the machine. Redis acknowledges a SET once it is on one disk (appendfsync always), paxoskv once it is on two of
three. redis-benchmark exits at the first error reply, so such a run is repeated and its errors are reported.

With `--etcd`, a three-node etcd cluster is measured with the same number of clients just before each run, and
throughput is also shown as a ratio to etcd's: puts for SET, linearizable gets for GET. This needs the programs that
`make compare` installs.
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
    """The servers under load. `pids` lists all server processes, including those that no client connects to."""

    name: str
    ports: Sequence[int]
    pids: Sequence[int]
    own_keys: bool = False
    """Whether each port gets its own keys. No key changes owner, which bounds the gain from cheaper takeovers."""
    prefix: str = ""
    """The start of every key, such as a hash tag."""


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
def _paxoskv(system: Leaderless | Raft, name: str, folder: Path, own_keys: bool) -> Iterator[list[Target]]:
    with _running(system, folder) as pids:
        ports = [int(address.rpartition(":")[2]) for address in system.endpoints(system.numbers()).split(",")]
        targets = [Target(f"{name}, one node of three", ports[:1], pids), Target(f"{name}, three at once", ports, pids)]
        if own_keys:
            targets.append(Target(f"{name}, three, keys of their own", ports, pids, own_keys))
        yield targets


@contextlib.contextmanager
def _real_redis(folder: Path) -> Iterator[Target]:
    _require_program("redis-server")
    system = Redis()
    # Installing would also build the Go load generator, which this benchmark does not use.
    with _running(system, folder, install=False) as pids:
        yield Target("redis, one node, one disk", [system.port], pids)


@contextlib.contextmanager
def _etcd(folder: Path, clients: int) -> Iterator[Callable[[str], float]]:
    """Run etcd, and yield a function that measures its operations per second for the test "set" or "get"."""
    system = Etcd()
    with _running(system, folder):
        system.drive(Load(seconds=1.0, fill=True))
        yield lambda test: float(system.drive(Load(clients, read_ratio=float(test == "get")))["ops_per_s"])


def _require_program(program: str) -> str:
    found = shutil.which(program)
    if found is None:
        raise click.ClickException(f"{program} is not installed; on Debian: apt-get install redis-server redis-tools")
    return found


def _cpu_s(pids: Sequence[int]) -> float:
    """Return the CPU seconds that these processes have used."""
    return sum(usage(pid).cpu_s for pid in pids)


def _count_error_replies(ports: Sequence[int]) -> int:
    """Return the number of error replies that the servers have sent so far."""
    errors = 0
    for port in ports:
        with socket.create_connection(("127.0.0.1", port)) as client:
            client.sendall(b"INFO stats\r\nQUIT\r\n")
            reply = b"".join(iter(lambda: client.recv(65536), b""))
        errors += int(reply.partition(b"total_error_replies:")[2].split(maxsplit=1)[0])
    return errors


def measure(target: Target, test: str, clients: int, pipeline: int, requests: int) -> dict[str, float]:
    """Measure one run, dividing the clients and requests among the ports.

    Return all metrics, or only `errors` if every attempt failed.
    """
    share = len(target.ports)
    errors = _count_error_replies(target.ports)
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
                "errors": _count_error_replies(target.ports) - errors,
            }
        click.echo(f"redis-benchmark -t {test} against {target.name} says: {' '.join(outputs)}", err=True)
        if _count_error_replies(target.ports) == errors:
            raise click.ClickException("redis-benchmark failed, although no server reported an error")
    return {"errors": _count_error_replies(target.ports) - errors}


def _workload_arguments(target: Target, index: int, test: str) -> list[str]:
    """Return the workload arguments of the redis-benchmark that connects to `target.ports[index]`."""
    if not (target.own_keys or target.prefix):
        return ["-t", test, "-r", str(_KEYS), "-d", str(_VALUE_BYTES)]
    key = f"{target.prefix}{index:03}:__rand_int__"  # Without a prefix, as long as the keys that `-t` generates.
    value = ["x" * _VALUE_BYTES] if test == "set" else []
    return ["-r", str(_KEYS // len(target.ports)), test.upper(), key, *value]


def _attempt(
    target: Target, test: str, clients: int, pipeline: int, requests: int
) -> tuple[list[list[str]], list[str]]:
    """Run one redis-benchmark per port. Return a result row for each that finished, and the output of all."""
    runs = [
        subprocess.Popen(
            [
                *(_require_program("redis-benchmark"), "-p", str(port), "--csv"),
                *("-c", str(clients), "-n", str(requests), "-P", str(pipeline)),
                *_workload_arguments(target, index, test),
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
    """Return the medians and the total errors, by target and then by test and pipeline depth.

    Each round measures every target, so that a temporary slowdown of the machine affects them all.
    """
    tests = [(test, pipeline) for pipeline in (1, 16) for test in ("set", "get")]
    found: dict[tuple[str, str], list[dict[str, float]]] = {}
    for each in range(rounds):
        for target in targets:
            # Create the keys and move their ownership to this target's nodes. A single node then keeps them, while
            # three nodes contend for them in every run.
            measure(target, "set", clients, 16, requests)
            for test, pipeline in tests:
                click.echo(f"round {each + 1} of {rounds}: {test} -P {pipeline}, {target.name}", err=True)
                etcd_per_s = None if etcd is None else etcd(test)
                figures = measure(target, test, clients, pipeline, requests * (4 if pipeline > 1 else 1))
                if etcd_per_s and "requests_per_s" in figures:
                    figures |= {"etcd_per_s": etcd_per_s, "times_etcd": figures["requests_per_s"] / etcd_per_s}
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
    """Print one table per metric."""
    columns = list(next(iter(figures.values())))
    console = Console(width=120, highlight=False)
    for title, name, digits in (
        ("Requests a second", "requests_per_s", 0),
        ("Server CPU per command (us)", "cpu_us", 1),
        ("p50, ms", "p50_ms", 2),
        ("p99, ms", "p99_ms", 2),
        ("Error replies in all rounds", "errors", 0),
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
@click.option("--quick", is_flag=True, help="Run one short round as a smoke test.")
@click.option("--mode", type=click.Choice(["paxos", "raft"]), default="paxos", show_default=True)
@click.option("--clients", default=256, show_default=True, help="Total number of connections.")
@click.option("--rounds", default=3, show_default=True, help="Number of interleaved rounds.")
@click.option("--compiled", is_flag=True, help="Also measure the build from `make compiled`.")
@click.option("--own-keys", is_flag=True, help="Also measure three nodes with separate keys for each.")
@click.option("--etcd", is_flag=True, help="Also measure etcd, and show the ratios to it.")
@click.option("--json", "path", type=click.Path(path_type=Path), help="Also write the results to this file.")
def main(
    quick: bool, mode: str, clients: int, rounds: int, compiled: bool, own_keys: bool, etcd: bool, path: Path | None
) -> None:
    requests, rounds = (3_000, 1) if quick else (100_000, rounds)
    with tempfile.TemporaryDirectory() as scratch, contextlib.ExitStack() as stack:
        folder = Path(scratch)
        targets = stack.enter_context(_paxoskv(Raft() if mode == "raft" else Leaderless(), "paxoskv", folder, own_keys))
        if compiled:
            system = CompiledRaft() if mode == "raft" else CompiledLeaderless()
            targets += stack.enter_context(_paxoskv(system, "compiled", folder, own_keys))
        targets.append(stack.enter_context(_real_redis(folder)))
        measure_etcd = stack.enter_context(_etcd(folder, clients)) if etcd else None
        figures: dict[str, Any] = run(targets, clients, requests, rounds, measure_etcd)
    show(figures)
    if path is not None:
        path.write_text(json.dumps(figures, indent=1))


if __name__ == "__main__":
    main()
