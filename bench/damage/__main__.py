"""Damage the files of real three-node clusters under load, and count how they recover without a person.

The exit code is 1 after a wrong answer, a lost write, a traceback or a trial that could not finish. Ctrl-C reports the
finished trials, with code 130 if none of them failed.
"""

import asyncio
import contextlib
import dataclasses
import json
import shutil
import signal
import sys
import tempfile
from pathlib import Path

import click
import uvloop

from bench.damage import report
from bench.damage.trial import ONE, SEVERAL, Result, Trial
from paxoskv.core.build import COMPILED
from paxoskv.tools.local import launcher


async def run_trials(
    plan: list[tuple[str, int]], jobs: int, patience_s: float, keep: Path | None, folder: Path
) -> list[Result]:
    """Run a trial for each kind and seed, `jobs` at a time. A signal ends the run early."""
    results: list[Result] = []
    waiting = iter(plan)
    # Each job has its own ports, because those of a restarting node look free.
    first_port = launcher.free_base_port(3 * jobs)

    async def work(base_port: int) -> None:
        for kind, seed in waiting:
            own = folder / f"{kind}-{seed}"
            result = await Trial(kind, seed, own, base_port, patience_s).run()
            results.append(result)
            click.echo(f"[{len(results)}/{len(plan)}] {report.describe(result)}", err=True)
            if keep is not None and (result.violations or not result.has_recovered):
                shutil.copytree(own, keep / own.name, dirs_exist_ok=True)
            shutil.rmtree(own)

    async def work_in_parallel() -> None:
        async with asyncio.TaskGroup() as group:
            for job in range(jobs):
                group.create_task(work(first_port + 3 * job))

    working = asyncio.create_task(work_in_parallel())
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        asyncio.get_running_loop().add_signal_handler(number, lambda: working.cancelling() or working.cancel())
    with contextlib.suppress(asyncio.CancelledError):
        await working
    return results


@click.command(help=__doc__, context_settings={"show_default": True})
@click.option("--trials", type=click.IntRange(min=1), default=200, help="Number of trials of each kind.")
@click.option("--kind", type=click.Choice([ONE, SEVERAL]), help="Damage only one node, or only two or three.")
@click.option("--seed", default=1, help="Random seed of the first trial. Each further trial adds 1.")
@click.option("--jobs", type=click.IntRange(1, 32), default=10, help="Number of trials that run at once.")
@click.option(
    "--patience",
    type=click.FloatRange(min=1),
    default=10.0,
    help="Seconds without progress after which a cluster counts as needing a person.",
)
@click.option(
    "--keep",
    type=click.Path(file_okay=False, path_type=Path),
    help="Directory for the logs and files of the trials that fail or do not recover.",
)
@click.option("--json", "as_json", is_flag=True, help="Print every trial as JSON, instead of the tables.")
def main(
    trials: int, kind: str | None, seed: int, jobs: int, patience: float, keep: Path | None, as_json: bool
) -> None:
    if sys.platform != "linux":
        raise click.ClickException("the trials read /proc, so they need Linux")
    if COMPILED:
        raise click.ClickException("the compiled build has fixed pauses; run the trials from a checkout")
    plan = [(each, seed + number) for number in range(trials) for each in ([kind] if kind else [ONE, SEVERAL])]
    with tempfile.TemporaryDirectory(prefix="paxoskv-damage-") as folder:
        results = uvloop.run(run_trials(plan, jobs, patience, keep, Path(folder)))
    results.sort(key=lambda each: (each.kind, each.seed))
    if as_json:
        rows = [dataclasses.asdict(each) | {"has_recovered": each.has_recovered} for each in results]
        click.echo(json.dumps(rows, indent=1))
    else:
        click.echo(report.render(results))
    sys.exit(1 if any([each.violations for each in results]) else 130 if len(results) < len(plan) else 0)


if __name__ == "__main__":
    main()
