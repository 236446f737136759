"""Run wrk against the HTTP API of a three-node cluster, and against etcd's JSON gateway.

python -m bench.http_api [--quick] [--systems etcd,paxos,raft] [--rounds 3] [--seconds 1] [--json out.json]

Every request picks one of 10,000 existing keys with 64-byte values, and reads are linearizable. The connections go to
one node, which is the leader or in Paxos mode the node that wrote the keys, and then equally to all three (rounded
down). Figures are medians of interleaved rounds. A ratio compares a run with etcd's in the same round; etcd has no ids,
so a PUT with an id is compared with its plain put. An error status or a broken connection ends the benchmark.
"""

import asyncio
import base64
import contextlib
import json
import shutil
import statistics
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import aiohttp
import click
from rich import box
from rich.console import Console
from rich.table import Table

from bench.clusters import running
from comparison.systems.etcd import Etcd, find_program
from paxoskv.tools.compare.modes import Leaderless, Mode, Raft
from paxoskv.tools.compare.processes import Missing
from paxoskv.tools.compare.system import Layout
from paxoskv.tools.local.launcher import free_ports

_SCRIPT: Final = Path(__file__).with_suffix(".lua")
_VALUE: Final = "x" * 64
_CONNECTIONS: Final = (16, 256)
_FILL_CONNECTIONS: Final = 64
_WITH_ID: Final = "PUT with id"
_TESTS: Final = ("PUT", _WITH_ID, "GET")

Figures = dict[str, dict[str, dict[str, float]]]
"""By workload, system and metric."""


class Request(NamedTuple):
    method: str
    path: str
    body: str


class _WithApi(Mode):
    def prepare(self, layout: Layout) -> None:
        super().prepare(layout)
        taken, count = {*self._clients, *self._peers}, len(layout.folders)
        self.api_ports = [port for port in free_ports(3 * count) if port not in taken][:count]

    def command(self, number: int) -> tuple[list[str], dict[str, str]]:
        command, environment = super().command(number)
        return [*command, "--listen-api", f"127.0.0.1:{self.api_ports[number - 1]}"], environment

    def request(self, test: str, key: str) -> Request:
        return Request("GET", f"/v1/kv/{key}", "") if test == "GET" else Request("PUT", f"/v1/kv/{key}", _VALUE)


class _Paxos(_WithApi, Leaderless):
    pass


class _Raft(_WithApi, Raft):
    pass


class _Gateway(Etcd):
    @property
    def api_ports(self) -> list[int]:
        return self._clients

    def request(self, test: str, key: str) -> Request:
        fields = {"key": key} if test == "GET" else {"key": key, "value": _VALUE}
        body = json.dumps({name: base64.b64encode(text.encode()).decode() for name, text in fields.items()})
        return Request("POST", "/v3/kv/range" if test == "GET" else "/v3/kv/put", body)


Server = _WithApi | _Gateway
_SYSTEMS: Final[dict[str, type[Server]]] = {"etcd": _Gateway, "paxos": _Paxos, "raft": _Raft}


def _requests(system: Server, test: str, keys: int) -> list[Request]:
    """Writes with ids have their own keys, because the results that they leave behind would slow the other tests."""
    return [system.request(test, f"{'ids' if test == _WITH_ID else 'key'}{index:05}") for index in range(keys)]


async def _fill(ports: Sequence[int], requests: Sequence[Request]) -> None:
    pending = enumerate(requests)

    async def write(session: aiohttp.ClientSession) -> None:
        for index, (method, path, body) in pending:
            url = f"http://127.0.0.1:{ports[index % len(ports)]}{path}"
            async with session.request(method, url, data=body) as response:
                text = await response.text()
            if response.status // 100 != 2:
                raise click.ClickException(f"{method} {url} got {response.status}: {text}")

    async with aiohttp.ClientSession() as session:
        await asyncio.gather(*[write(session) for _ in range(_FILL_CONNECTIONS)])


def measure(
    ports: Sequence[int], requests: Sequence[Request], has_id: bool, connections: int, seconds: int
) -> dict[str, float]:
    """Run wrk once, with a thread for each port."""
    with tempfile.NamedTemporaryFile("w") as file:
        file.writelines([" ".join(request) + "\n" for request in requests])
        file.flush()
        command = ["wrk", f"-t{len(ports)}", f"-c{connections}", f"-d{seconds}s", "--timeout=30s", f"-s{_SCRIPT}"]
        command += [f"http://127.0.0.1:{ports[0]}", "--", file.name, "id" if has_id else "plain", *map(str, ports)]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode or done.stderr:
        raise click.ClickException(f"wrk failed: {done.stdout}{done.stderr}")
    found = json.loads(done.stdout.splitlines()[-1])
    if found["error_statuses"] or found["socket_errors"] or not found["requests"]:
        raise click.ClickException(f"requests failed, or none was answered: {found}")
    return {
        "requests_per_s": found["requests"] * 1e6 / found["us"],
        "p99_ms": found["p99_us"] / 1000,
        "p99_over_median": found["p99_us"] / found["p50_us"],
    }


def _ports(system: Server, is_spread: bool) -> list[int]:
    return system.api_ports if is_spread else [system.api_ports[(system.leader() or 1) - 1]]


def run(systems: Mapping[str, Server], keys: int, rounds: int, seconds: int) -> Figures:
    """Return the medians. The systems take turns, so that a temporary slowdown of the machine affects them all."""
    runs: dict[str, dict[str, list[dict[str, float]]]] = {}
    for placement, is_spread in (("one node", False), ("three nodes", True)):
        for name, system in systems.items():
            for test in ("PUT",) if name == "etcd" else ("PUT", _WITH_ID):
                asyncio.run(_fill(_ports(system, is_spread), _requests(system, test, keys)))
        for each in range(rounds):
            ports = {name: _ports(system, is_spread) for name, system in systems.items()}
            for connections in _CONNECTIONS:
                etcd: dict[str, float] = {}
                for test in _TESTS:
                    workload = f"{test}, {connections} connections, {placement}"
                    for name, system in systems.items():
                        if (name, test) == ("etcd", _WITH_ID):
                            continue
                        click.echo(f"round {each + 1} of {rounds}: {workload}, {name}", err=True)
                        requests = _requests(system, test, keys)
                        figures = measure(ports[name], requests, test == _WITH_ID, connections, seconds)
                        if name == "etcd":
                            etcd = figures
                        elif etcd:
                            figures |= {f"{metric}_ratio": figures[metric] / etcd[metric] for metric in etcd}
                        runs.setdefault(workload, {}).setdefault(name, []).append(figures)
    return {
        workload: {
            name: {metric: statistics.median([each[metric] for each in found]) for metric in found[0]}
            for name, found in row.items()
        }
        for workload, row in runs.items()
    }


def show(figures: Figures) -> None:
    """Print one table per metric, with the ratios to etcd in brackets."""
    names = list(next(iter(figures.values())))
    for title, metric, digits in (
        ("Requests a second", "requests_per_s", 0),
        ("p99, ms", "p99_ms", 1),
        ("p99 over the median", "p99_over_median", 1),
    ):
        table = Table("", title=title, box=box.SIMPLE_HEAD, title_justify="left")
        for name in names:
            table.add_column(name, justify="right")
        for workload, row in figures.items():
            cells = dict.fromkeys(names, "-")
            for name, found in row.items():
                ratio = found.get(f"{metric}_ratio")
                cells[name] = f"{found[metric]:,.{digits}f}" + ("" if ratio is None else f" ({ratio:.2f}x)")
            table.add_row(workload, *cells.values())
        Console(width=120, highlight=False).print(table)


@click.command(help=__doc__.splitlines()[0])
@click.option("--quick", is_flag=True, help="Run one round with few keys as a smoke test.")
@click.option("--systems", default=",".join(_SYSTEMS), show_default=True, help="The systems, separated by commas.")
@click.option("--rounds", type=click.IntRange(1), default=3, show_default=True, help="Number of interleaved rounds.")
@click.option("--seconds", type=click.IntRange(1), default=1, show_default=True, help="Duration of each run of wrk.")
@click.option("--json", "path", type=click.Path(path_type=Path), help="Also write the results to this file.")
def main(quick: bool, systems: str, rounds: int, seconds: int, path: Path | None) -> None:
    names = systems.split(",")
    if not {*names} <= {*_SYSTEMS}:
        raise click.BadParameter(f"choose from {', '.join(_SYSTEMS)}", param_hint="--systems")
    if shutil.which("wrk") is None:
        raise click.ClickException("wrk is not installed; on Debian: apt-get install wrk")
    keys, rounds = (1_000, 1) if quick else (10_000, rounds)
    try:
        if "etcd" in names:
            # `Etcd.install` would also build the Go load generator, which this benchmark does not use.
            Etcd.program = find_program()
        with contextlib.ExitStack() as stack:
            started = {name: stack.enter_context(running(kind())) for name, kind in _SYSTEMS.items() if name in names}
            figures = run(started, keys, rounds, seconds)
    except Missing as error:
        raise click.ClickException(str(error)) from None
    show(figures)
    if path is not None:
        path.write_text(json.dumps(figures, indent=1))


if __name__ == "__main__":
    main()
