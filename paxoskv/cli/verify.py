"""`paxoskv verify`: inject faults into a live cluster and check the history."""

import contextlib
import itertools
import json
import os
import shlex
import time
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING

import click

from paxoskv.cli import Number, is_given, json_option, make_console, make_folder
from paxoskv.cli.ending import interrupt_on_sigterm, run_until_sigterm
from paxoskv.cli.params import Keyword, UserPath
from paxoskv.client.credentials import CA_VARIABLE, PASSWORD_VARIABLE, USER_VARIABLE
from paxoskv.client.endpoints import parse_endpoints
from paxoskv.core.engine import MODE_NAMES

if TYPE_CHECKING:
    from paxoskv.tools.verify.lock_history import LockReport
    from paxoskv.tools.verify.run import Report

# Above this CPU utilization, this process distorts the latencies that it measures.
_BUSY = 0.7
_DEFAULT_FAULTS = ("kill", "pause", "partition", "slow-link", "disk-stall", "clock")
_FAULTS = (*_DEFAULT_FAULTS, "membership")
_KEYS_SHOWN_MAX = 3
_EXIT_CODES = {"ok": 0, "illegal": 1, "unknown": 3}


def _faults(context: click.Context, parameter: click.Parameter, text: str) -> tuple[str, ...]:
    names = tuple(text.lower().replace(",", " ").split())
    if names == ("none",):
        return ()
    for name in names:
        if name not in _FAULTS:
            raise click.BadParameter(f"there is no fault {name!r}; there are {', '.join(_FAULTS)}, and none")
    return names


@click.command(short_help="Check a live cluster for linearizability under faults.")
@click.option(
    "--out",
    type=UserPath(file_okay=False),
    help="New directory for the history, report and summary.  [default: verify, verify-2, ...]",
)
@click.option("--nodes", type=click.IntRange(1, 9), default=3, show_default=True, help="Number of nodes.")
@click.option("--replicas", type=click.IntRange(1, 9), help="Paxos only: nodes that store each key.  [default: all]")
@click.option("--mode", type=Keyword(MODE_NAMES), default="paxos", show_default=True, help="Consensus protocol.")
@click.option("--duration", type=Number(0.5), default=30.0, show_default=True, help="Seconds of load and faults.")
@click.option(
    "--clients", type=click.IntRange(1, 10_000), default=24, show_default=True, help="Number of concurrent clients."
)
@click.option(
    "--keys",
    type=click.IntRange(1, 1000),
    default=8,
    show_default=True,
    help="Number of keys. Fewer keys mean more contention.",
)
@click.option(
    "--workload",
    type=Keyword(["mixed", "register", "counter", "append", "contended", "churn"]),
    default="mixed",
    show_default=True,
    help="Mix of operations.",
)
@click.option(
    "--faults",
    default=",".join(_DEFAULT_FAULTS),
    show_default=True,
    callback=_faults,
    help="Comma-separated faults to inject, or none. Add membership to remove, replace and add nodes throughout.",
)
@click.option("--locks/--no-locks", default=True, show_default=True, help="Also test a lock and a semaphore.")
@click.option("--seed", type=int, default=1, show_default=True, help="Random seed for the workload and faults.")
@click.option(
    "--endpoints",
    help="Test a running cluster, using keys under paxoskv-verify/. No faults are injected by default; disk-stall "
    "and clock are available if its nodes run with --fault-injection.",
)
@click.option(
    "--base-port", type=click.IntRange(1, 65_000), help="Base of the cluster's port range.  [default: a free range]"
)
@click.option("--trace", is_flag=True, help="Also write all nodes' events to trace.jsonl, for `paxoskv film`.")
@json_option("Print summary.json.")
def verify(
    out: Path | None,
    nodes: int,
    replicas: int | None,
    mode: str,
    duration: float,
    clients: int,
    keys: int,
    workload: str,
    faults: tuple[str, ...],
    locks: bool,
    seed: int,
    endpoints: str | None,
    base_port: int | None,
    trace: bool,
    as_json: bool,
) -> None:
    """Inject faults into a live cluster and check that its history is linearizable.

    Starts a local cluster and runs a workload under faults. It then heals the cluster, reads every key through every
    node, and writes history.jsonl, report.html and summary.json to --out. Ctrl-C stops early and checks the history so
    far.

    Further clients compete for a lock and a semaphore, which must keep to their limits and give rising tokens. Their
    history and report are locks.jsonl and locks.html.

    Exits with 0 if both histories are linearizable, 1 if one is not, and 3 if a check is undecided or a node did not
    recover.

    \b
    Examples:
        paxoskv verify
        paxoskv verify --seed 7 --faults kill,partition --out verify-7
        paxoskv verify --nodes 7 --replicas 3 \\
            --faults membership,kill,pause,partition
        paxoskv verify --endpoints 127.0.0.1:7401,127.0.0.1:7402 --faults none

    kill is SIGKILL followed by a restart, and pause is SIGSTOP. Proxies between the nodes add delays, resets and
    one-way or two-way partitions. A seed fixes the faults and operations, but not their exact timing.
    """
    from paxoskv.tools.verify.lock_history import LOCKS_NAME
    from paxoskv.tools.verify.nemesis import WITHOUT_PROCESSES
    from paxoskv.tools.verify.run import HISTORY_NAME, Plan, judge, record

    if endpoints:
        for name in ("nodes", "replicas", "mode", "base_port"):
            if is_given(name):
                option = f"--{name.replace('_', '-')}"
                raise click.UsageError(
                    f"{option} applies only to a cluster that verify starts; omit it with --endpoints"
                )
        if not is_given("faults"):
            faults = ()
        elif impossible := [name for name in faults if name not in WITHOUT_PROCESSES]:
            raise click.UsageError(
                f"a running cluster cannot be given {', '.join(impossible)}; "
                f"{', '.join(WITHOUT_PROCESSES)} can, if its nodes run with --fault-injection"
            )
        if trace:
            raise click.UsageError("a running cluster writes its own traces: `paxoskv serve --trace`")
    else:
        # Exported credentials belong to another cluster. Joining nodes would inherit them too.
        for variable in (CA_VARIABLE, USER_VARIABLE, PASSWORD_VARIABLE):
            os.environ.pop(variable, None)
    if "membership" in faults and nodes == 1:
        raise click.UsageError("the membership fault needs at least two nodes")
    out = out or _free_folder()
    make_folder(out, "another --out")
    plan = Plan(
        out,
        nodes,
        mode,
        duration,
        clients,
        keys,
        workload,
        faults,
        seed,
        list(map(str, parse_endpoints(endpoints))) if endpoints else (),
        base_port,
        trace,
        replicas,
        locks,
    )
    began = time.monotonic()

    def say(text: str) -> None:
        if not as_json:
            click.echo(f"{time.monotonic() - began:6.1f} s  {text}", err=True)

    history = out / HISTORY_NAME
    try:
        recording = run_until_sigterm(record(plan, say))
        # Outside the loop, in which a signal only cancels a task at its next await.
        with interrupt_on_sigterm():
            report = judge(recording, say)
    except BaseException as error:
        if isinstance(error, KeyboardInterrupt) and history.exists():
            click.echo(f"the check was interrupted; for a verdict: paxoskv check {shlex.quote(str(history))}", err=True)
            if (out / LOCKS_NAME).exists():
                click.echo(f"and for the locks: {_lock_check_command(out)}", err=True)
        with contextlib.suppress(OSError):
            out.rmdir()  # Free the name if nothing was written.
        raise
    if as_json:
        click.echo(json.dumps(report.to_json()))
    else:
        _show(report)
    raise SystemExit(_EXIT_CODES[report.verdict.value])


def _free_folder() -> Path:
    """Return the first unused name of verify, verify-2, ..."""
    names = itertools.chain(["verify"], (f"verify-{number}" for number in itertools.count(2)))
    return next(path for path in map(Path, names) if not path.exists())


def _show(report: "Report") -> None:
    from rich.table import Table

    from paxoskv.check.sentences import describe, quote
    from paxoskv.tools.verify.availability import SEVERAL
    from paxoskv.tools.verify.run import REPORT_NAME

    console, recording = make_console(), report.recording
    outcomes = sorted({outcome for counts in report.outcomes.values() for outcome in counts})
    table = Table(title="operations")
    table.add_column("kind")
    for outcome in outcomes:
        table.add_column(outcome, justify="right")
    total: Counter[str] = Counter()
    for kind, counts in sorted(report.outcomes.items()):
        total.update(counts)
        table.add_row(kind, *[f"{counts[outcome]:,}" for outcome in outcomes])
    table.add_row("all", *[f"{total[outcome]:,}" for outcome in outcomes])
    console.print(table)
    if recording.availability:
        table = Table(title="longest time without a success")
        for name in ("fault", "times", "clients of other nodes", "clients of that node"):
            table.add_column(name, justify="left" if name == "fault" else "right")
        for kind, seen in sorted(recording.availability.items(), key=lambda row: (row[0] == SEVERAL, row[0])):
            gaps = [f"{gap_s * 1000:,.0f} ms" if gap_s else "-" for gap_s in (seen.others_gap_s, seen.own_gap_s)]
            table.add_row(kind, str(seen.incidents), *gaps)
        console.print(table)
        if recording.busy > _BUSY:
            click.echo(
                f"These times are unreliable: this process, which runs all clients and proxies, "
                f"was busy for {recording.busy:.0%} of the time. Give fewer --clients."
            )
    result = report.result
    why = "the search ran out of budget" if result.answered else "no call was answered"
    words = {"ok": "linearizable", "illegal": "NOT linearizable", "unknown": f"undecided: {why}"}
    console.print(
        f"{result.operations:,} operations on {len(result.keys)} keys: [bold]{words[result.verdict.value]}[/bold] "
        f"(checked in {result.seconds:.2f} s)"
    )
    wrong = [key for key in result.keys if key.sentence]
    for key in wrong[:_KEYS_SHOWN_MAX]:
        click.echo(f"{quote(key.key)}: {key.sentence}")
        for operation in key.witness:
            click.echo(f"    {describe(operation)}")
    if len(wrong) > _KEYS_SHOWN_MAX:
        click.echo(f"and {len(wrong) - _KEYS_SHOWN_MAX} more keys, which the report shows")
    if report.locks is None:
        click.echo(f"locks were not tested: {recording.locks.skipped}")
    else:
        _show_locks(report.locks)
    for sentence in recording.unmended:
        click.echo(f"the cluster did not recover, so there is no verdict: {sentence}")
    if recording.unread:
        console.print(f"{recording.unread} reads after the faults got no answer; see the logs of the nodes")
    click.echo(f"seed {recording.plan.seed}; history and summary are in {recording.plan.out}")
    click.echo(f"report: {recording.plan.out / REPORT_NAME}")


def _show_locks(report: "LockReport") -> None:
    from rich.table import Table

    from paxoskv.tools.verify.lock_history import LIMITS, LOCKS_REPORT_NAME

    console, counts = make_console(), report.history.counts
    table = Table(title="acquires")
    table.add_column("outcome")
    for kind, limit in LIMITS.items():
        table.add_column(f"{kind} (limit {limit})", justify="right")
    for name in ("acquired", "during_faults", "lost", "timed_out", "cancelled", "failed"):
        table.add_row(name.replace("_", " "), *[f"{counts[kind][name]:,}" for kind in LIMITS])
    console.print(table)
    words = {"ok": "limits kept and tokens rising", "illegal": "NOT safe", "unknown": "undecided"}
    acquired = sum(each["acquired"] for each in counts.values())
    console.print(f"{acquired:,} acquisitions: [bold]{words[report.verdict.value]}[/bold]")
    for kind, limit in LIMITS.items():
        if counts[kind]["during_faults"] <= limit:
            click.echo(f"the {kind} was tested only before and after the faults; try a longer --duration")
    for doubt in report.doubts:
        click.echo(doubt)
    for key in report.violations:
        click.echo(f"{key.key.decode()}: {key.sentence}")
        for line in key.counterexample.lines() if key.counterexample else ():
            click.echo(f"    {line}")
    if report.violations:
        click.echo(f"see {report.out / LOCKS_REPORT_NAME}, or check again: {_lock_check_command(report.out)}")


def _lock_check_command(out: Path) -> str:
    from paxoskv.tools.verify.lock_history import LOCKS_NAME

    return f"paxoskv check --model semaphore {shlex.quote(str(out / LOCKS_NAME))}"
