"""`paxoskv demo`: pause and kill nodes under load and check the result."""

import contextlib
import json
import shutil
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import click
from rich.table import Table
from rich.text import Text

from paxoskv.check import Result, Verdict, check, write_html, write_jsonl
from paxoskv.check.sentences import quote
from paxoskv.cli import DEFINITE_ERROR, Number, json_option, make_console, make_folder
from paxoskv.cli.ending import interrupt_on_sigterm, run_until_sigterm
from paxoskv.cli.params import Keyword, UserPath
from paxoskv.core.engine import MODE_NAMES
from paxoskv.core.errors import ConfigurationError
from paxoskv.tools.local import demo as demonstration
from paxoskv.tools.local import launcher

_SENTENCES_MAX = 10
_OUT = "paxoskv-demo"
_HISTORY_NAME = "history.jsonl"
_REPORT_NAME = "report.html"
_VERDICTS = {
    Verdict.OK: "linearizable",
    Verdict.ILLEGAL: "NOT linearizable",
    Verdict.UNKNOWN: "undecided: the search ran out of its budget",
}


@click.command(short_help="Pause and kill nodes under load, and count lost writes.")
@click.option("--nodes", type=click.IntRange(1, 9), metavar="N", default=3, show_default=True, help="Number of nodes.")
@click.option(
    "--clients",
    type=click.IntRange(1, 1000),
    metavar="N",
    default=24,
    show_default=True,
    help="Number of concurrent clients.",
)
@click.option(
    "--seconds",
    type=Number(1, 3600),
    metavar="N",
    default=12.0,
    show_default=True,
    help="Duration of the load.",
)
@click.option("--mode", type=Keyword(MODE_NAMES), default="paxos", show_default=True, help="Consensus protocol.")
@click.option(
    "--base-port",
    type=click.IntRange(1, 65_000),
    metavar="PORT",
    help="Base of the cluster's port range.  [default: a free range]",
)
@click.option("--seed", type=int, metavar="N", default=1, show_default=True, help="Random seed for the workload.")
@click.option(
    "--dir",
    "folder",
    type=UserPath(),
    metavar="DIR",
    help="Keep data and logs in this new directory.  [default: temporary, removed on success]",
)
@click.option(
    "--out",
    type=UserPath(file_okay=False),
    metavar="DIR",
    help="Directory for the history and report.  [default: --dir, or paxoskv-demo]",
)
@json_option("Print the table as one JSON object.")
def demo(
    nodes: int,
    clients: int,
    seconds: float,
    mode: str,
    base_port: int | None,
    seed: int,
    folder: Path | None,
    out: Path | None,
    as_json: bool,
) -> None:
    """Start a local cluster, pause a node under load, later kill one, and check the result.

    Prints the errors and the slowest call that the clients saw. Every key is read back through every node. The
    recorded history is checked for linearizability and shown in report.html.

    Exits with 0 if every acknowledged write was applied exactly once and the history is linearizable, otherwise with 3.

    \b
    Examples:
        paxoskv demo
        paxoskv demo --nodes 5 --clients 100 --seconds 30
        paxoskv demo --mode raft     # pauses and kills the leader
    """

    def say(text: str) -> None:
        click.echo(text, err=as_json)

    out = out or folder or Path(_OUT)
    make_folder(out, "--out", 0o700 if out == folder else 0o777)
    with interrupt_on_sigterm(), _folder(folder) as place:
        cluster = launcher.LocalCluster(
            launcher.prepare(place, nodes, base_port or launcher.free_base_port(nodes), mode)
        )
        say(f"starting {nodes} nodes in {place}")
        cluster.start_all()
        try:
            report = run_until_sigterm(demonstration.run(cluster, clients, seconds, seed, say))
        finally:
            cluster.stop_all()
        result, page = _check(report, out, say)
        rows = [*_rows(report), *_checker_rows(result, page)]
        if as_json:
            click.echo(json.dumps({key: value for key, _, value in rows}))
        else:
            _print(rows)
            click.echo(f"report: {page}")
        if problems := list_problems(report.verdict, result):
            click.echo("\n".join(problems), err=True)
            raise SystemExit(DEFINITE_ERROR)


def list_problems(found: demonstration.Verdict, checked: Result) -> list[str]:
    """Return a message for each problem found."""
    problems = found.sentences[:_SENTENCES_MAX]
    wrong = [f"{quote(key.key)}: {key.sentence}" for key in checked.keys if key.sentence]
    problems += wrong[:_SENTENCES_MAX]
    if not found.intact:
        problems.append("acknowledged writes are missing or doubled")
    if checked.verdict is not Verdict.OK:
        problems.append(f"the history is {_VERDICTS[checked.verdict]}")
    return problems


def _check(report: demonstration.Report, out: Path, say: Callable[[str], None]) -> tuple[Result, Path]:
    """Check the history and write the report. Returns the result and the report's path."""
    history = report.ledger.history.history()
    say(f"checking {len(history):,} recorded operations")
    result = check(history)
    try:
        out.mkdir(parents=True, exist_ok=True)
        write_jsonl(out / _HISTORY_NAME, history)
        write_html(out / _REPORT_NAME, history, result, source="paxoskv demo")
    except OSError as error:
        raise ConfigurationError(f"the report cannot be written to {out}: {error.strerror}") from None
    return result, out / _REPORT_NAME


@contextlib.contextmanager
def _folder(given: Path | None) -> Iterator[Path]:
    """Provide the data directory. A temporary one is removed unless the demo fails."""
    if given is not None and (given / launcher.CONFIG_NAME).exists():
        raise ConfigurationError(f"{given} holds a cluster already; give the demo a folder of its own")
    place = given or Path(tempfile.mkdtemp(prefix="paxoskv-demo-"))
    try:
        yield place
    except BaseException as error:
        if any(place.glob("node-*")) and not isinstance(error, BrokenPipeError):
            click.echo(f"the nodes' data and logs are in {place}", err=True)
        elif given is None:
            shutil.rmtree(place)
        raise
    if given is None:
        shutil.rmtree(place)


def _rows(report: demonstration.Report) -> list[tuple[str, str, object]]:
    """Return (JSON key, label, value) for each row of the summary."""
    ledger, verdict = report.ledger, report.verdict
    operations = sum(ledger.operations.values())
    return [
        ("nodes", "nodes", report.nodes),
        ("clients", "clients", report.clients),
        ("seconds", "seconds of load", round(report.seconds, 1)),
        ("node_paused", "node paused and resumed", report.paused),
        ("node_killed", "node killed and restarted", report.killed),
        ("restart_seconds", "restart time (s)", round(report.restart_s, 2)),
        ("operations", "operations", operations),
        ("operations_by_kind", "", dict(sorted(ledger.operations.items()))),
        ("operations_per_second", "operations/s", round(operations / report.seconds)),
        ("p50_ms", "latency p50 (ms)", round(report.percentile_ms(0.5), 2)),
        ("p99_ms", "latency p99 (ms)", round(report.percentile_ms(0.99), 2)),
        ("longest_gap_ms", "longest gap, survivors' clients (ms)", round(report.longest_gap_s * 1000, 1)),
        ("slowest_call_ms", "slowest call (ms)", round(report.slowest_call_s * 1000, 1)),
        ("errors", "errors", dict(sorted(ledger.errors.items()))),
        ("writes_unknown", "writes of unknown outcome", sum(map(len, ledger.unknown.values()))),
        ("writes_acknowledged", "writes acknowledged", ledger.acknowledged_writes),
        ("keys_read_back", "keys read back through every node", verdict.keys),
        ("lost", "lost", verdict.lost),
        ("applied_twice", "applied twice", verdict.applied_twice),
    ]


def _checker_rows(result: Result, page: Path) -> list[tuple[str, str, object]]:
    return [
        ("history_operations", "operations in the history", result.operations),
        ("verdict", "verdict", result.verdict.value),
        ("check_seconds", "check time (s)", round(result.seconds, 2)),
        ("report", "", str(page)),
    ]


def _print(rows: list[tuple[str, str, object]]) -> None:
    table = Table(show_header=False)
    for key, name, value in rows:
        if key == "report":
            continue  # A table would wrap the path, making it hard to copy.
        bad = (key in ("lost", "applied_twice") and value) or (key == "verdict" and value != "ok")
        shown = _VERDICTS[Verdict(value)] if key == "verdict" else _text(value)
        table.add_row(name, Text(shown, "red" if bad else ""))
    make_console().print(table)


def _text(value: object) -> str:
    if isinstance(value, dict):
        return ", ".join(f"{name} {count:,}" for name, count in value.items()) or "none"
    return f"{value:,}" if isinstance(value, int) else str(value)
