"""`paxoskv simulate`: deterministic simulation with fault injection."""

import json
import os
import shlex
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import click

from paxoskv import __version__
from paxoskv.cli import INTERRUPTED, check_asserts, check_writable, json_option, make_console
from paxoskv.cli.ending import interrupt_on_sigterm
from paxoskv.cli.params import Keyword, UserPath
from paxoskv.core.engine import MODE_NAMES

if TYPE_CHECKING:
    from paxoskv.sim.engine.run import Report, Simulations, Totals
    from paxoskv.sim.system.seeds import SystemSimulations

_FAILURES_MAX = 10
_OPERATIONS = 300
_TRANSACTION_OPERATIONS = 30
_SEEDS_MAX = 10**9
_REFERENCE = "reference: "
"""Prefix of the refinement check's counters."""
_OUTCOMES = ("ok", "failed", "unknown")
_SEEDS_HELP = "One seed, or FIRST:LAST with LAST not included."


def parse_seeds(context: click.Context, parameter: click.Parameter, text: str) -> range:
    """Parse a seed or a FIRST:LAST range."""
    first, colon, last = text.partition(":")
    try:
        begin = int(first)
        end = int(last) if colon else begin + 1
    except ValueError:
        raise click.BadParameter(f"{text!r} is neither a number nor FIRST:LAST") from None
    if end <= begin:
        raise click.BadParameter(f"{text!r} is an empty range; LAST is not included")
    if end - begin > _SEEDS_MAX:
        raise click.BadParameter(f"{text!r} names more than {_SEEDS_MAX:,} seeds")
    return range(begin, end)


@click.command(short_help="Run deterministic simulations with injected faults.")
@click.option("--mode", type=Keyword(MODE_NAMES), default="paxos", show_default=True, help="Consensus protocol.")
@click.option(
    "--system", is_flag=True, help="Simulate whole nodes, clients and operator commands, not only the engines."
)
@click.option(
    "--seeds", metavar="FIRST[:LAST]", default="0:1000", show_default=True, callback=parse_seeds, help=_SEEDS_HELP
)
@click.option("--nodes", type=click.IntRange(1, 9), metavar="N", help="Number of nodes.  [default: random, usually 3]")
@click.option(
    "--replicas",
    type=click.IntRange(1, 9),
    metavar="N",
    help="Paxos only: start with this many replicas per key. Implies --moves.",
)
@click.option(
    "--moves", is_flag=True, help="Add, remove and replace nodes online during each run. Always on with --system."
)
@click.option(
    "--transactions/--no-transactions",
    default=None,
    help="Mix transactions with the other operations in every run, or in none.  [default: in a fifth of the runs]",
)
@click.option(
    "--ops",
    "operations",
    type=click.IntRange(1),
    metavar="N",
    help="Operations per run.  [default: 300, or 30 with --transactions; with --system, about 60 or 12]",
)
@click.option(
    "--jobs",
    type=click.IntRange(1),
    metavar="N",
    default=os.cpu_count() or 1,
    help="Number of worker processes.  [default: one per core]",
)
@click.option("--swarm", is_flag=True, help="Use harsher settings that combine rare faults.")
@click.option(
    "--change",
    "changes",
    multiple=True,
    metavar="NAME=VALUE",
    help="Override a randomly chosen parameter. May be repeated.",
)
@click.option(
    "--trace",
    type=UserPath(dir_okay=False),
    callback=check_writable,
    help="Write an event trace to this file. Requires a single seed.",
)
@click.option(
    "--log",
    type=UserPath(dir_okay=False),
    callback=check_writable,
    help="Write every fault, call and node event to this text file. Requires --system and a single seed.",
)
@click.option(
    "--shrink/--no-shrink",
    default=True,
    help="Reduce the first failing run to a smaller one that still fails.  [default: shrink]",
)
@json_option("Print the result or error as JSON.")
def simulate(
    mode: str,
    system: bool,
    seeds: range,
    nodes: int | None,
    replicas: int | None,
    moves: bool,
    transactions: bool | None,
    operations: int | None,
    jobs: int,
    swarm: bool,
    changes: tuple[str, ...],
    trace: Path | None,
    log: Path | None,
    shrink: bool,
    as_json: bool,
) -> None:
    """Run the engine, or with --system the whole product, in a deterministic simulator that injects faults.

    Each seed determines a cluster, a workload and a fault schedule. Every run checks invariants, linearizability (with
    transactions, strict serializability), and progress after the faults end. Without --system, the Paxos engine is also
    checked against the reference, paxoskv/paxos/reference.py. The command stops after ten failures.

    Exits with 0 if all runs pass. Otherwise it prints a replay command for each failure and exits with 1.

    \b
    Examples:
        paxoskv simulate --seeds 0:1000
        paxoskv simulate --transactions --mode raft --seeds 0:1000
        paxoskv simulate --seeds 17 --trace 17.jsonl
        paxoskv simulate --seeds 17 --change operations=40 --change faults=0,1
        paxoskv simulate --system --mode raft --seeds 0:100
        paxoskv simulate --system --seeds 17 --log 17.log

    --change accepts any simulation parameter, including operations, clients, keys, nodes, loss, duplicate, straggle,
    turn_s, cache_bytes and journal_bytes. faults=0,1 keeps only the first two faults, and faults= removes all. With
    --system the parameters differ; an unknown name lists them.
    """
    from paxoskv.sim.engine import run

    check_asserts()
    if system and (trace or swarm):
        raise click.UsageError("--trace and --swarm apply only to the engine simulator; --system has --log")
    if log and not system:
        raise click.UsageError("--log needs --system; the engine simulator has --trace")
    record = trace or log
    if record is not None and len(seeds) > 1:
        raise click.UsageError(f"{'--trace' if trace else '--log'} records one run; give one seed")
    if replicas and mode == "raft":
        raise click.UsageError("--replicas needs Paxos mode: Raft mode has one log, which every node stores")
    simulations: Simulations | SystemSimulations
    if system:
        from paxoskv.sim.system import scenario
        from paxoskv.sim.system import seeds as system_seeds

        count = operations or (scenario.TRANSACTION_OPERATIONS if transactions else scenario.OPERATIONS)
        simulations = system_seeds.SystemSimulations(mode, nodes, count, changes, replicas or 0, transactions)
    else:
        count = operations or (_TRANSACTION_OPERATIONS if transactions else _OPERATIONS)
        simulations = run.Simulations(mode, nodes, count, changes, swarm, moves, replicas or 0, transactions)
    options = {
        "--system": system,
        "--nodes": nodes,
        "--ops": operations if system or transactions or operations != _OPERATIONS else None,
        "--replicas": replicas,
        "--moves": moves,
        "--swarm": swarm,
        "--transactions": transactions,
        "--no-transactions": transactions is False,
    }
    started = time.monotonic()
    totals = run.Totals()
    failed: list[run.Report] = []
    smaller: list[str] = []
    interrupted = False
    try:
        with interrupt_on_sigterm():
            with _Progress(len(seeds), not as_json) as progress:
                for report in _reports(simulations, seeds, jobs, record):
                    totals.add(report)
                    if report.failure is not None:
                        failed.append(report)
                    progress.advance(len(failed))
                    if len(failed) >= _FAILURES_MAX:
                        break
            if shrink and record is None and failed and failed[0].failure is not None:
                seed, kind = failed[0].seed, failed[0].failure.kind
                # Each attempt on an undecided run would exhaust the search's budget again, which can take hours in all.
                if kind != "undecided":
                    smaller = simulations.shrink(seed, kind, lambda count: _show_shrinking(count, as_json))
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    except KeyboardInterrupt:
        interrupted = True
    seconds = time.monotonic() - started
    failures: list[dict[str, object]] = [
        {
            "seed": report.seed,
            "kind": report.failure.kind,
            "message": report.failure.message,
            "replay": _command(mode, report.seed, options, changes),
            "smaller": _command(mode, report.seed, options, [*changes, *smaller])
            if smaller and report is failed[0]
            else None,
        }
        for report in failed
        if report.failure is not None
    ]
    _show(totals, failures, seconds, mode, system, interrupted, as_json)
    raise SystemExit(1 if failures else INTERRUPTED if interrupted else 0)


def _reports(
    simulations: Simulations | SystemSimulations, seeds: range, jobs: int, record: Path | None
) -> Iterator[Report]:
    from paxoskv.sim.engine import run
    from paxoskv.sim.engine.parameters import Configuration
    from paxoskv.sim.engine.trace import Trace

    # Validate the options on the first seed before anything runs or is written.
    first = simulations.configuration(seeds[0])
    if record is None:
        yield from run.simulate_all(simulations, seeds, min(jobs, len(seeds)))
        return
    with record.open("w") as file:
        if isinstance(first, Configuration):
            yield run.simulate(first, Trace(lambda line: file.write(line + "\n")))
        else:
            from paxoskv.sim.system.simulation import simulate as simulate_system

            yield simulate_system(first, lambda line: file.write(line + "\n"))


class _Progress:
    """Show a progress bar on standard error if it is a terminal."""

    def __init__(self, total: int, wanted: bool) -> None:
        from rich.progress import Progress

        console = make_console(stderr=True)
        self._bar = Progress(console=console, transient=True, disable=not (wanted and console.is_terminal))
        self._task = self._bar.add_task("runs", total=total)

    def __enter__(self) -> _Progress:
        self._bar.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._bar.stop()

    def advance(self, failures: int) -> None:
        """Count a finished run and show the number of failures so far."""
        description = f"runs, {failures} failed" if failures else "runs"
        self._bar.update(self._task, advance=1, description=description)


def _show_shrinking(count: int, as_json: bool) -> None:
    if sys.stderr.isatty() and not as_json:
        click.echo(f"\rminimizing the failing run: {count} tried", err=True, nl=False)


def _command(mode: str, seed: int, options: Mapping[str, int | None], changes: Sequence[str]) -> str:
    words = ["paxoskv", "simulate", "--mode", mode, "--seeds", str(seed)]
    for name, value in options.items():
        if value:
            words += [name] if value is True else [name, str(value)]
    for change in changes:
        words += ["--change", change]
    return shlex.join(words)


def _show(
    totals: Totals,
    failures: list[dict[str, object]],
    seconds: float,
    mode: str,
    system: bool,
    interrupted: bool,
    as_json: bool,
) -> None:
    if as_json:
        click.echo(
            json.dumps(
                {
                    "version": __version__,
                    "mode": mode,
                    "universes": totals.runs,
                    "seconds": round(seconds, 3),
                    "outcomes": dict(totals.outcomes),
                    "frames": totals.frames,
                    "crashes": totals.crashes,
                    "undecided": totals.undecided,
                    "steps": totals.steps,
                    "marks": dict(sorted(totals.marks.items())),
                    "unreached": totals.unreached,
                    "failures": failures,
                    "interrupted": interrupted,
                }
            )
        )
        return
    outcomes = totals.outcomes
    calls = sum(outcomes.values())
    click.echo(
        f"{totals.runs:,} runs in {seconds:.1f} s ({totals.runs / seconds:.1f}/s), paxoskv {__version__}, {mode}"
    )
    if calls:
        click.echo(
            f"{calls:,} operations: "
            + ", ".join(f"{outcomes[name]:,} {name} ({outcomes[name] / calls:.1%})" for name in _OUTCOMES)
        )
    click.echo(
        f"{totals.frames:,} frames, {totals.crashes:,} crashes, {totals.undecided} keys too hard for the checker"
    )
    if totals.runs and system:
        from paxoskv.sim.system.branches import EXEMPTIONS, RARE_BRANCHES

        rare = [totals.marks[name] > 0 for name in RARE_BRANCHES[mode]]
        click.echo(f"{sum(rare)} of {len(rare)} rare branches reached; --json has all counters")
        click.echo("runs with " + ", with ".join(f"{name}: {totals.marks[name]:,}" for name in EXEMPTIONS))
    elif totals.runs:
        counts = [f"{name} {count:,}" for name, count in sorted(totals.marks.items()) if count]
        click.echo("branches reached: " + ", ".join(each for each in counts if not each.startswith(_REFERENCE)))
        click.echo("not reached: " + (", ".join(totals.unreached) or "none"))
        if checks := [each.removeprefix(_REFERENCE) for each in counts if each.startswith(_REFERENCE)]:
            click.echo("checked against the reference: " + ", ".join(checks))
    for failure in failures:
        click.echo(f"\nseed {failure['seed']}: {failure['kind']}: {failure['message']}")
        click.echo(f"  replay:  {failure['replay']}")
        if failure["smaller"]:
            click.echo(f"  smaller: {failure['smaller']}")
    if interrupted:
        click.echo("interrupted; the figures cover the completed runs")
    elif not failures:
        click.echo("no violation, no stall")
