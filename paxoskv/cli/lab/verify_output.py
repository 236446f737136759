"""The output of `paxoskv verify` for a terminal."""

import shlex
from collections import Counter
from pathlib import Path
from typing import Final

import click
from rich.table import Table

from paxoskv.check import Verdict
from paxoskv.check.sentences import list_witness, quote
from paxoskv.check.transactions.text import explain
from paxoskv.cli import make_console
from paxoskv.tools.verify.availability import SEVERAL
from paxoskv.tools.verify.key_history import HISTORY_NAME, KeyReport
from paxoskv.tools.verify.lock_history import LIMITS, LOCKS_NAME, LOCKS_REPORT_NAME, LockReport
from paxoskv.tools.verify.nemesis import Incident, describe_unhealed
from paxoskv.tools.verify.run import NO_WRITE, Recording, Report
from paxoskv.tools.verify.transaction_history import HISTORY_NAMES, WorkloadReport, check_command

# Above this CPU utilization, this process distorts the latencies that it measures.
_BUSY: Final = 0.7
_KEYS_SHOWN_MAX: Final = 3
_ANOMALIES_SHOWN_MAX: Final = 3


def show_interruption(out: Path) -> None:
    """Print the commands that check the histories that were written."""
    commands = [check_command(out, model) for model, name in HISTORY_NAMES.items() if (out / name).exists()]
    if (out / HISTORY_NAME).exists():
        commands.append(f"paxoskv check {shlex.quote(str(out / HISTORY_NAME))}")
    if not commands:
        return
    click.echo(f"the check was interrupted; for a verdict: {commands[0]}", err=True)
    for command in commands[1:]:
        click.echo(f"and: {command}", err=True)
    if (out / LOCKS_NAME).exists():
        click.echo(f"and for the locks: {_lock_check_command(out)}", err=True)


def show(report: Report) -> None:
    """Print the counts, the availability and the verdicts."""
    console, recording, findings = make_console(), report.recording, report.findings
    outcomes = sorted({outcome for counts in findings.outcomes.values() for outcome in counts})
    table = Table(title="operations")
    table.add_column("kind")
    for outcome in outcomes:
        table.add_column(outcome, justify="right")
    total: Counter[str] = Counter()
    for kind, counts in sorted(findings.outcomes.items()):
        total.update(counts)
        table.add_row(kind, *[f"{counts[outcome]:,}" for outcome in outcomes])
    table.add_row("all", *[f"{total[outcome]:,}" for outcome in outcomes])
    console.print(table)
    if recording.availability:
        table = Table(title="longest time without a success")
        for name in ("fault", "times", "clients of other nodes", "clients of that node", "calls succeeded"):
            table.add_column(name, justify="left" if name == "fault" else "right")
        for kind, seen in sorted(recording.availability.items(), key=lambda row: (row[0] == SEVERAL, row[0])):
            gaps = [f"{gap_s * 1000:,.0f} ms" if gap_s else "-" for gap_s in (seen.others_gap_s, seen.own_gap_s)]
            calls = seen.succeeded + seen.failed
            table.add_row(kind, str(seen.incidents), *gaps, f"{seen.succeeded:,} of {calls:,}" if calls else "-")
        console.print(table)
        if recording.busy > _BUSY:
            click.echo(
                f"These times are unreliable: this process, which runs all clients and proxies, "
                f"was busy for {recording.busy:.0%} of the time. Give fewer --clients."
            )
    if isinstance(findings, KeyReport):
        _show_keys(findings)
    else:
        for part in findings.parts:
            _show_workload(part, recording)
    if report.locks is None:
        click.echo(f"locks were not tested: {recording.locks.skipped}")
    else:
        _show_locks(report.locks, recording)
    _show_coverage(report)
    click.echo(f"seed {recording.plan.seed}; history and summary are in {recording.plan.out}")
    for page in [findings.page] if isinstance(findings, KeyReport) else [part.page for part in findings.parts]:
        click.echo(f"report: {page}")
    for command in recording.heal_commands:
        click.echo(describe_unhealed(command))


def _show_coverage(report: Report) -> None:
    """Print what the run did, and why it is not a pass."""
    recording = report.recording
    click.echo(f"writes acknowledged: {report.findings.writes:,}")
    click.echo(f"faults: {_describe_faults(recording.incidents)}")
    if recording.unread:
        answered = ", ".join(node for node, missed in recording.unread.items() if not missed)
        click.echo(f"final reads: every key was read through {answered or 'no node'}")
    else:
        click.echo("final reads: interrupted, so lost writes may not show")
    if recording.keys_deleted is not None:
        state = "deleted" if recording.keys_deleted else "NOT all deleted"
        click.echo(f"keys under {recording.plan.prefix.decode()}: {state}")
    for doubt in recording.doubts:
        click.echo(f"not a pass: {doubt}")


def _describe_faults(incidents: list[Incident]) -> str:
    caused = sum(each.started for each in incidents)
    counts = {
        "failed to start": len(incidents) - caused,
        "healed": sum(each.healed is True for each in incidents),
        "NOT healed": sum(each.healed is False for each in incidents),
        "left in place (clock or membership)": sum(each.healed is None for each in incidents),
    }
    return ", ".join([f"{caused or 'none'} caused", *[f"{count} {words}" for words, count in counts.items() if count]])


def _show_keys(report: KeyReport) -> None:
    result = report.result
    why = "the search ran out of budget" if result.answered else "no call was answered"
    if result.verdict is Verdict.OK:
        why = NO_WRITE
    words = {"ok": "linearizable", "illegal": "NOT linearizable", "unknown": f"undecided: {why}"}
    make_console().print(
        f"{result.operations:,} operations on {len(result.keys)} keys: [bold]{words[report.verdict.value]}[/bold] "
        f"(checked in {result.seconds:.2f} s)"
    )
    wrong = [key for key in result.keys if key.sentence]
    for key in wrong[:_KEYS_SHOWN_MAX]:
        click.echo(f"{quote(key.key)}: {key.sentence}")
        for line in list_witness(key.witness):
            click.echo(f"    {line}")
    if len(wrong) > _KEYS_SHOWN_MAX:
        click.echo(f"and {len(wrong) - _KEYS_SHOWN_MAX} more keys, which the report shows")


def _show_workload(report: WorkloadReport, recording: Recording) -> None:
    result, model = report.result, report.workload.model
    if report.verdict is Verdict.UNKNOWN:
        words = "undecided"
    elif report.verdict is Verdict.OK and not report.is_confirmed:
        words = "no anomaly found, but not confirmed"
    else:
        words = result.headline
    make_console().print(
        f"{report.operations:,} {model} transactions: [bold]{words}[/bold] (checked in {result.seconds:.2f} s)",
        soft_wrap=True,
    )
    if errors := report.workload.errors:
        click.echo(f"    errors: {', '.join(f'{count:,} {code}' for code, count in errors.most_common())}")
    if report.verdict is not Verdict.ILLEGAL:
        for sentence in report.doubts or report.caveats:
            click.echo(f"    {sentence}")
        if report.shortfalls and not recording.interrupted:
            click.echo(f"    {_advise(recording)} or fewer --clients")
        return
    for anomaly in result.anomalies[:_ANOMALIES_SHOWN_MAX]:
        click.echo("\n".join(explain(anomaly, "s")))
    click.echo(f"see {report.page} for all anomalies, or check again: {check_command(report.out, model)}")


def _show_locks(report: LockReport, recording: Recording) -> None:
    console, counts = make_console(), report.history.counts
    table = Table(title="acquires")
    table.add_column("outcome")
    for kind, limit in LIMITS.items():
        table.add_column(f"{kind} (limit {limit})", justify="right")
    for name in ("acquired", "during_faults", "lost", "timed_out", "cancelled", "failed"):
        label = "during the load" if name == "during_faults" else name.replace("_", " ")
        table.add_row(label, *[f"{counts[kind][name]:,}" for kind in LIMITS])
    console.print(table)
    words = {"ok": "limits kept and tokens rising", "illegal": "NOT safe", "unknown": "undecided"}
    acquired = sum(each["acquired"] for each in counts.values())
    console.print(f"{acquired:,} acquisitions: [bold]{words[report.verdict.value]}[/bold]")
    for kind, limit in LIMITS.items():
        if counts[kind]["during_faults"] <= limit:
            advice = "" if recording.interrupted else f"; {_advise(recording)}"
            click.echo(f"the {kind} was tested only before and after the load{advice}")
    for doubt in report.doubts:
        click.echo(doubt)
    for key in report.violations:
        click.echo(f"{key.key.decode()}: {key.sentence}")
        for line in key.counterexample.lines() if key.counterexample else ():
            click.echo(f"    {line}")
    if report.violations:
        click.echo(f"see {report.out / LOCKS_REPORT_NAME}, or check again: {_lock_check_command(report.out)}")


def _advise(recording: Recording) -> str:
    """Name the options that give a run more calls."""
    return "try a higher --rate or a longer --duration" if recording.plan.rate else "try a longer --duration"


def _lock_check_command(out: Path) -> str:
    return f"paxoskv check --model semaphore {shlex.quote(str(out / LOCKS_NAME))}"
