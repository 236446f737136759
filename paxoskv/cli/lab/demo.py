"""`paxoskv demo`: pause and kill nodes under load and check the result."""

import contextlib
import json
import shutil
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import click
from rich.text import Text

from paxoskv.check import Result, Verdict, check, write_html, write_jsonl
from paxoskv.check.sentences import quote
from paxoskv.cli import DEFINITE_ERROR, Seconds, json_option, make_console, make_folder
from paxoskv.cli.ending import interrupt_on_sigterm, require_main_thread, run_until_sigterm
from paxoskv.cli.params import Keyword, UserPath
from paxoskv.cli.reports import clear_reports
from paxoskv.core.engine import MODE_NAMES
from paxoskv.core.errors import ConfigurationError
from paxoskv.tools.local import demo as demonstration
from paxoskv.tools.local import launcher
from paxoskv.tools.local.disks import flush_pending_writes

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
    "--rate",
    type=click.IntRange(0, 1_000_000),
    metavar="N",
    default=500,
    show_default=True,
    help="Limit on the operations per second of all clients. 0 saturates the machine.",
)
@click.option(
    "--seconds",
    type=Seconds(1, 3600),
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
@json_option("Print all figures as one JSON object.")
def demo(
    nodes: int,
    clients: int,
    rate: int,
    seconds: float,
    mode: str,
    base_port: int | None,
    seed: int,
    folder: Path | None,
    out: Path | None,
    as_json: bool,
) -> None:
    """Start a local cluster, pause a node under load, later kill one, and check the result.

    Prints the errors, the slowest call for each fault and its recovery, and the lost writes. To find those, every key
    is read back through every node. The recorded history is checked for linearizability and shown in report.html.

    Exits with 0 if every acknowledged write was applied exactly once and the history is linearizable, otherwise with 3.

    \b
    Examples:
        paxoskv demo
        paxoskv demo --nodes 5 --clients 100 --rate 0 --seconds 30
        paxoskv demo --mode raft     # pauses and kills the leader
    """

    def say(text: str) -> None:
        click.echo(text, err=as_json)

    require_main_thread()
    out = out or folder or Path(_OUT)
    make_folder(out, "--out", 0o700 if out == folder else 0o777)
    clear_reports({"--out": out / _REPORT_NAME})
    with interrupt_on_sigterm(), _folder(folder) as place:
        cluster = launcher.LocalCluster(
            launcher.prepare(place, nodes, base_port or launcher.free_base_port(nodes), mode)
        )
        flush_pending_writes(say)
        say(f"starting {nodes} nodes in {place}")
        cluster.start_all()
        try:
            report = run_until_sigterm(demonstration.run(cluster, clients, rate, seconds, seed, say))
        finally:
            cluster.stop_all()
        result, page = _check(report, out, say)
        if as_json:
            click.echo(json.dumps(_figures(report, result, page)))
        else:
            _print(report, result, page)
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


def _figures(report: demonstration.Report, result: Result, page: Path) -> dict[str, object]:
    """Return the object that --json prints."""
    ledger, verdict = report.ledger, report.verdict
    return {
        "nodes": report.nodes,
        "clients": report.clients,
        "seconds": round(report.seconds, 1),
        "node_paused": report.paused,
        "node_killed": report.killed,
        "restart_seconds": round(report.restart_s, 2),
        "operations": ledger.operations.total(),
        "operations_by_kind": dict(sorted(ledger.operations.items())),
        "operations_per_second": round(ledger.operations.total() / report.seconds),
        "p50_ms": round(report.percentile_ms(0.5), 2),
        "p99_ms": round(report.percentile_ms(0.99), 2),
        "longest_gap_ms": round(report.longest_gap_s * 1000, 1),
        "slowest_call_ms": round(report.slowest_call_s * 1000, 1),
        "slowest_call_ms_by_fault": {fault: round(each * 1000, 1) for fault, each in report.slowest_calls_s.items()},
        "errors": dict(sorted(ledger.errors.items())),
        "writes_unknown": sum(map(len, ledger.unknown.values())),
        "writes_acknowledged": ledger.acknowledged_writes,
        "keys_read_back": verdict.keys,
        "lost": verdict.lost,
        "applied_twice": verdict.applied_twice,
        "history_operations": result.operations,
        "verdict": result.verdict.value,
        "check_seconds": round(result.seconds, 2),
        "report": str(page),
    }


def _print(report: demonstration.Report, result: Result, page: Path) -> None:
    ledger, verdict = report.ledger, report.verdict
    errors = ledger.errors.total()
    kinds = ", ".join(f"{name} {count:,}" for name, count in sorted(ledger.errors.items()))
    calls, median_ms = ledger.operations.total() + errors, report.percentile_ms(0.5)
    writes = f" of {ledger.acknowledged_writes:,} acknowledged; {verdict.applied_twice:,} applied twice"
    slowest = {fault: f"{seconds * 1000:,.0f} ms" for fault, seconds in report.slowest_calls_s.items()}
    rows = [
        ("errors", f"{errors:,}", errors > 0, f" in {calls:,} calls" + (f" ({kinds})" if kinds else "")),
        ("slowest call", f"{report.slowest_call_s * 1000:,.0f} ms", False, f" (median {median_ms:,.1f} ms)"),
        *[("  no fault" if fault == "none" else f"  {fault}", text, False, "") for fault, text in slowest.items()],
        ("lost writes", f"{verdict.lost:,}", not verdict.intact, writes),
        ("history", _VERDICTS[result.verdict], result.verdict is not Verdict.OK, ""),
    ]
    console = make_console()
    console.line()
    for name, value, is_bad, detail in rows:
        console.print(Text.assemble(f"{name:<14}", (value, "bold red" if is_bad else "bold"), detail), soft_wrap=True)
    click.echo(f"\nreport: {page}")
