"""`paxoskv compare`: benchmarks Paxos mode against Raft mode."""

import json
import os
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any, Final

import click
from click.core import ParameterSource

from paxoskv.cli import DEFINITE_ERROR, INTERRUPTED, Seconds, check_writable, json_option, make_console, make_folder
from paxoskv.cli.ending import interrupt_on_sigterm, require_main_thread
from paxoskv.cli.lab.workload import plan_of, workload_options
from paxoskv.cli.params import ElectionTimeout, FilePath, Keyword
from paxoskv.cli.reports import clear_reports
from paxoskv.cli.streams import say
from paxoskv.core.limits import Limits
from paxoskv.tools.compare import runner, scenarios, series
from paxoskv.tools.compare.load import Load
from paxoskv.tools.compare.modes import Leaderless, Raft, Spread
from paxoskv.tools.compare.report import conclusion, content, page, terminal, verdict
from paxoskv.tools.compare.results import Results
from paxoskv.tools.compare.scenario import PORT_SPAN, Pace, Scenario

_PARTIAL: Final = 1


@click.command(short_help="Benchmark Paxos mode against Raft mode.")
@click.option("--quick", is_flag=True, help="Run one short round, in about two minutes. It names no winner.")
@click.option("--details", is_flag=True, help="Print every table, and not only the conclusion. Implied by --scenario.")
@click.option(
    "--html",
    type=FilePath(dir_okay=False),
    callback=check_writable,
    help="Also write a self-contained report with plots.",
)
@click.option(
    "--scenario",
    "names",
    type=Keyword(list(scenarios.ALL)),
    multiple=True,
    metavar="NAME",
    help=f"Run only this scenario: {', '.join(scenarios.ALL)}. May be repeated.",
)
@click.option(
    "--repeat",
    type=click.IntRange(1, 99),
    metavar="N",
    help="Number of rounds. A verdict needs three undisturbed ones.  [default: 3; 1 with --quick]",
)
@click.option(
    "--duration", type=Seconds(0.1, 3600), metavar="SECONDS", help="Length of one sample.  [default: 3; 1 with --quick]"
)
@click.option(
    "--dir",
    "folder",
    type=FilePath(file_okay=False),
    default=".",
    help="Directory on the disk to measure. The nodes' data is removed afterwards.  [default: the current directory]",
)
@click.option(
    "--election-timeout",
    type=ElectionTimeout(),
    help="Raft mode's election timeout, from 50ms to 2s. Across regions it is at least the default.  [default: 400ms]",
)
@click.option(
    "--base-port",
    type=click.IntRange(1, 65_000),
    metavar="PORT",
    help=f"Nodes listen on free ports from PORT+1 to PORT+{PORT_SPAN}.  [default: a free range]",
)
@workload_options
@json_option("Print all samples and the verdict as JSON.")
def compare(
    quick: bool,
    details: bool,
    html: Path | None,
    names: tuple[str, ...],
    repeat: int | None,
    duration: float | None,
    folder: Path,
    election_timeout: float | None,
    base_port: int | None,
    as_json: bool,
    **options: Any,
) -> None:
    """Start clusters in both modes on this machine, measure them alternately, and report where each wins.

    The scenarios cover throughput and latency by number of clients, pre-fork workers, a hot key, transfers between two
    keys, a killed, a frozen and a throttled node, three regions, and 3, 6 and 9 nodes. The scenarios clients and
    throughput measure Paxos mode under both routing settings. A full run takes about 20 minutes, and ends with one
    table of when Paxos mode wins, ties and loses. Ctrl-C reports what has been measured.

    The workload options of `paxoskv bench` apply to the scenarios clients, throughput and more-nodes, which also vary
    the number of clients. An option that no chosen scenario uses is refused.

    \b
    Examples:
        paxoskv compare --quick --html compare.html
        paxoskv compare --scenario failure --repeat 5 --election-timeout 100ms
        paxoskv compare --scenario clients --read-ratio 0.9 --value-size 1k

    Exits with 1 if some trials failed, and with 3 if nothing was measured.
    """
    pace = Pace(duration or (1.0 if quick else Pace().seconds), quick)
    chosen = [each for name, each in scenarios.ALL.items() if not names or name in names]
    _refuse_unused(options, chosen)
    workload = Load.of(plan_of([], pace.seconds, **options))
    _check_limits(workload)
    require_main_thread()
    clear_reports({"--html": html})
    make_folder(folder, "--dir")
    raft = Raft if election_timeout is None else Raft.with_election_timeout(election_timeout)
    plan = runner.Plan(
        (Leaderless, Spread, raft),
        chosen,
        repeat or pace.pick(3, 1),
        pace,
        folder,
        workload,
        reuses_clusters=quick,
        base_port=base_port,
    )
    results = runner.new_results(plan, lambda text: say(text, err=True))
    try:
        with interrupt_on_sigterm():
            runner.run(plan, results, lambda text: say(text, err=True))
        code = 0 if results.complete else _PARTIAL if results.records else DEFINITE_ERROR
    except KeyboardInterrupt:
        code = INTERRUPTED
    _report(results, html, as_json, details or bool(names))
    raise SystemExit(code)


def _refuse_unused(workload_names: Collection[str], chosen: Sequence[Scenario]) -> None:
    """Refuse a workload option that would have no effect. An environment variable may be meant for other commands."""
    context = click.get_current_context()
    for option in context.command.params:
        name = option.name or ""
        if name not in workload_names or context.get_parameter_source(name) is not ParameterSource.COMMANDLINE:
            continue
        users = [each for each in scenarios.ALL.values() if each.uses_workload and name not in each.ignored_options]
        if not any(each in chosen for each in users):
            raise click.UsageError(
                f"no chosen scenario uses {'/'.join([*option.opts, *option.secondary_opts])}; leave it out, or add "
                f"--scenario {' or '.join(each.name for each in users)}"
            )


def _check_limits(workload: Load) -> None:
    limits = Limits()
    if workload.value_size > limits.value_bytes_max:
        raise click.UsageError(f"--value-size is at most {limits.value_bytes_max:,} bytes, the nodes' default limit")
    if len(os.fsencode(f"{workload.prefix}{workload.keys}")) > limits.key_bytes_max:
        raise click.UsageError(f"--prefix is too long: keys have at most {limits.key_bytes_max:,} bytes")


def _report(results: Results, html: Path | None, as_json: bool, with_details: bool) -> None:
    """Write each output even if the other fails."""
    sections = content.sections(results, scenarios.ALL.values())
    try:
        if as_json:
            findings = [each._asdict() for each in verdict.findings(sections)]
            notes = {each.scenario.name: each.notes for each in sections}
            lines = [each.to_json() for each in conclusion.of_modes(results)]
            added = {
                "conclusion": lines,
                "verdict": findings,
                "notes": notes,
                "warnings": content.warnings(results),
                "disturbed": series.disturbed_trials(results),
                "workload_scenarios": content.workload_scenarios(results),
            }
            click.echo(json.dumps(results.to_json() | added))
        elif sections:
            terminal.render(make_console(), results, sections, with_details=with_details)
    finally:
        for problem in content.problems(results):
            say(problem, err=True)
        if html is not None and sections:
            html.write_text(page.render(results, sections), encoding="utf-8", errors="replace")
            say(f"wrote {html}", err=True)
