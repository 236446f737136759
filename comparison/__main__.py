"""`python -m comparison`: benchmarks paxoskv against other systems."""

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

import click

from comparison import extrapolation, headline, published, report, saved_run
from comparison.install import BUILD
from comparison.scenarios import ALL as SCENARIOS
from comparison.systems import ALL as SYSTEMS
from paxoskv.cli.ending import interrupt_on_sigterm
from paxoskv.tools.compare.report import content
from paxoskv.tools.compare.results import Results
from paxoskv.tools.compare.runner import Plan
from paxoskv.tools.compare.scenario import PORT_SPAN, Pace

HERE: Final = Path(__file__).parent
RESULTS: Final = HERE / "results" / "results.json"
_QUICK_SCENARIOS: Final = ("clients", "throughput", "failure", "hot-key")
PARTIAL, NOTHING, INTERRUPTED = 1, 3, 130


class Names(click.ParamType[tuple[str, ...]]):
    """A comma-separated list of known names."""

    name = "names"

    def __init__(self, known: list[str]) -> None:
        self.known = known

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> tuple[str, ...]:
        names = tuple(part.strip() for part in str(value).split(",") if part.strip())
        for name in names:
            if name not in self.known:
                self.fail(f"{name!r} is not one of {', '.join(self.known)}", param, ctx)
        return names


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option(
    "--only",
    type=Names(list(SYSTEMS)),
    metavar="SYSTEM,...",
    help=f"Measure these systems, even in scenarios that they skip by default: {', '.join(SYSTEMS)}.",
)
@click.option(
    "--scenario",
    "scenarios",
    type=Names([*SCENARIOS, published.FAULTS]),
    metavar="NAME,...",
    help=f"Run these scenarios: {', '.join(SCENARIOS)}. The name {published.FAULTS} stands for all of hosts-*.",
)
@click.option("--quick", is_flag=True, help="Run one short round of the main scenarios, in about eight minutes.")
@click.option("--repeat", type=click.IntRange(1), metavar="N", help="Number of rounds.  [default: 3; 1 with --quick]")
@click.option(
    "--seconds",
    type=click.FloatRange(0.1),
    metavar="S",
    help="Length of one sample.  [default: 3; 2 in the published run, or 1.5 for workers; 1 with --quick]",
)
@click.option("--minutes", type=click.FloatRange(0.0), metavar="M", help="Start no round after this time.")
@click.option(
    "--dir",
    "folder",
    type=click.Path(file_okay=False, path_type=Path),
    default=BUILD,
    help="Directory on the disk to measure.  [default: comparison/.build]",
)
@click.option(
    "--out",
    type=click.Path(dir_okay=False, path_type=Path),
    help="File for the raw results. The report is written beside it.  [default: comparison/results/results.json; "
    "faults.json or workers.json there for only those scenarios]",
)
@click.option(
    "--base-port",
    type=click.IntRange(1, 65_000),
    metavar="PORT",
    help=f"Nodes listen on free ports from PORT+1 to PORT+{PORT_SPAN}.  [default: a free range]",
)
@click.option("--render", is_flag=True, help="Only regenerate the report from --out.")
@click.option("--predict", is_flag=True, help="Like --render, and add an extrapolation to larger clusters.")
@click.option("--resume", is_flag=True, help="Continue the run in --out: repeat failed trials and add missing ones.")
@click.option("--again", is_flag=True, help="With --resume and --scenario, replace those scenarios' results.")
def main(
    only: tuple[str, ...] | None,
    scenarios: tuple[str, ...] | None,
    quick: bool,
    repeat: int | None,
    seconds: float | None,
    minutes: float | None,
    folder: Path,
    out: Path | None,
    base_port: int | None,
    render: bool,
    predict: bool,
    resume: bool,
    again: bool,
) -> None:
    """Benchmark paxoskv against other systems on this machine, and write a report with plots.

    Without --only, --scenario, --repeat and --quick, this is the main published run, which repeats the README's
    figures until they are decided. It needs root. With the default --out, it updates README.md and
    docs/benchmarks.md. So do --scenario faults and --scenario workers, which are published from runs of their own.

    \b
    Examples:
        python -m comparison                                  # the main published run, half an hour to two hours
        python -m comparison --scenario faults                # the published faults, one to two hours
        python -m comparison --scenario workers               # the published workers, eight minutes or more
        python -m comparison --repeat 3                       # every scenario, several hours
        python -m comparison --quick
        python -m comparison --only leaderless,etcd --scenario failure
        python -m comparison --minutes 30 --resume            # continue for half an hour

    Ctrl-C stops the nodes and keeps the results so far. Exits with 1 if some trials failed or were skipped, 3 if
    nothing was measured, and 130 if interrupted.
    """
    asked = ",".join(scenarios or ())
    wanted_run = published.SEPARATE_RUNS.get(asked) if asked else published.MAIN_RUN
    if scenarios and published.FAULTS in scenarios:
        others = (name for name in scenarios if name != published.FAULTS)
        scenarios = (*others, *published.SEPARATE_RUNS[published.FAULTS].scenarios)
    out = out or _results_file(published.run_of(scenarios or ()))
    if render or predict:
        try:
            found = Results.load(out)
        except ValueError as error:
            raise click.UsageError(str(error)) from None
        if predict:
            found.predictions = extrapolation.extrapolate(found)
            found.save(out)
        _write(found, out)
        return
    if again and (not resume or not scenarios or only):
        raise click.UsageError("--again needs --resume and --scenario, and cannot be combined with --only")
    try:
        before = saved_defaults(out) if resume and out.exists() else new_defaults(quick)
        if wanted_run and not (resume and out.exists()) and not (only or repeat or quick):
            before = published_defaults(wanted_run)
        names = scenarios or before.scenarios
        parts = published.run_of(before.scenarios).parts
        is_published = before.is_published and not (only or repeat) and set(names) <= {each.scenario for each in parts}
        plan = Plan(
            [SYSTEMS[name] for name in only or before.systems],
            [SCENARIOS[name] for name in SCENARIOS if name in names],
            repeat or before.repeats,
            Pace(seconds or before.pace.seconds, quick or before.pace.quick),
            folder.absolute(),
            minutes=minutes,
            exhaustive=bool(only) or before.exhaustive,
            parts=parts if is_published else (),
            base_port=base_port,
        )
        interrupted = False
        with interrupt_on_sigterm():
            found = saved_run.run(plan, out, _say, resume=resume, again=again)
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    except KeyboardInterrupt:
        interrupted = True
        click.echo(f"interrupted; the results so far are in {out}", err=True)
        if not out.exists():
            raise SystemExit(INTERRUPTED) from None
        found = Results.load(out)
    if found.records:
        _write(found, out)
    raise SystemExit(_code(found, interrupted))


class Defaults(NamedTuple):
    """The values of omitted options."""

    systems: Sequence[str]
    scenarios: Sequence[str]
    repeats: int
    pace: Pace
    exhaustive: bool = False
    is_published: bool = False


def published_defaults(run: published.Run) -> Defaults:
    """Return the options of a new published run."""
    return Defaults(run.systems, run.scenarios, run.rounds, Pace(run.seconds), is_published=True)


def new_defaults(quick: bool) -> Defaults:
    """Return the defaults of a new run."""
    if quick:
        names = [name for name, kind in SYSTEMS.items() if kind.quick]
        return Defaults(names, _QUICK_SCENARIOS, 1, Pace(1.0, quick=True))
    return Defaults(list(SYSTEMS), list(SCENARIOS), 3, Pace())


def saved_defaults(out: Path) -> Defaults:
    """Return the options of the run to resume. Raises ValueError."""
    found = Results.load(out)
    options = found.about["options"]
    systems = [name for name in SYSTEMS if name in found.about["systems"] or name in found.left_out]
    return Defaults(
        systems,
        options["scenarios"],
        options["repeats"],
        Pace(options["seconds"], options["quick"]),
        options.get("exhaustive", False),
        options.get("published", False),
    )


def _code(found: Results, interrupted: bool) -> int:
    if interrupted:
        return INTERRUPTED
    for problem in [*content.warnings(found), *content.problems(found)]:
        _say(problem)
    if not found.records:
        click.echo("nothing was measured", err=True)
        return NOTHING
    return 0 if found.complete else PARTIAL


def _say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def _results_file(run: published.Run) -> Path:
    return RESULTS if run is published.MAIN_RUN else RESULTS.with_name(f"{run.name}.json")


def published_files() -> dict[Path, published.Run]:
    """Return the published runs, by their files of results."""
    return {_results_file(run).resolve(): run for run in (published.MAIN_RUN, *published.SEPARATE_RUNS.values())}


def load_published() -> headline.Runs:
    """Return the results of the published runs, of which only the main one must exist. Raises ValueError."""
    found = {}
    for path, run in published_files().items():
        if run is published.MAIN_RUN or path.exists():
            results = found[run.name] = Results.load(path)
            is_other_run = published.run_of(results.about["options"]["scenarios"]) is not run
            if is_other_run or not headline.is_publishable(results):
                raise ValueError(f"{path} is not from its published run; restore it, and run with --render")
    return headline.Runs(**found)


def _write(found: Results, out: Path) -> None:
    if out.resolve() in published_files() and headline.is_publishable(found):
        try:
            headline.write(load_published(), HERE.parent)
        except ValueError as error:
            raise click.ClickException(str(error)) from None
        click.echo(f"updated {headline.README}, {headline.BENCHMARKS} and the charts", err=True)
        return
    folder = out.absolute().parent.parent if out.absolute().parent.name == "results" else out.absolute().parent
    if folder.resolve() == HERE.resolve():  # Its README.md is not generated.
        folder = RESULTS.parent
    written = report.write(found, out.absolute(), folder)
    click.echo(f"wrote {written[0]} and {len(written) - 1} plots", err=True)


if __name__ == "__main__":
    main()
