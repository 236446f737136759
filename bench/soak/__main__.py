"""Run a secure cluster under load and faults, and fail if it breaks a guarantee or grows without its data."""

import dataclasses
import json
import shutil
import sys
import tempfile
from pathlib import Path

import click
import uvloop

from bench.soak import report
from bench.soak.growth import find_trends, required_trends
from bench.soak.plot import plot
from bench.soak.run import Settings, Soak, read_samples
from paxoskv.tools.compare import machine

_POSITIVE = click.FloatRange(min=0, min_open=True)
# Raft's tables of results take longer to fill than anything in Paxos mode.
_WARM_UP_MINUTES = {"paxos": 10.0, "raft": 15.0}


@click.command(help=__doc__, context_settings={"show_default": True})
@click.option(
    "--mode",
    type=click.Choice(["paxos", "raft"]),
    default="paxos",
    help="Five Paxos nodes with three replicas of each key, or three Raft nodes.",
)
@click.option("--minutes", type=_POSITIVE, default=30.0, help="Duration of the load.")
@click.option(
    "--warm-up",
    type=click.FloatRange(min=0),
    help="Minutes in which growth is expected.  [default: 10, or 15 in Raft mode]",
)
@click.option("--scale", type=_POSITIVE, default=1.0, help="Factor for the rates of all activities.")
@click.option("--seed", default=1, help="Random seed for the load and the faults.")
@click.option(
    "--out",
    type=click.Path(file_okay=False, path_type=Path),
    help="Directory for the samples and the result as JSON, the plot and the logs.  [default: a new temporary one]",
)
def main(mode: str, minutes: float, warm_up: float | None, scale: float, seed: int, out: Path | None) -> None:
    if sys.platform != "linux":
        raise click.ClickException("the soak reads /proc, so it needs Linux")
    out = out or Path(tempfile.mkdtemp(prefix="paxoskv-soak-"))
    out.mkdir(parents=True, exist_ok=True)
    print(f"Writing to {out}", flush=True)
    settings = Settings(mode, minutes * 60, (_WARM_UP_MINUTES[mode] if warm_up is None else warm_up) * 60, scale, seed)
    with tempfile.TemporaryDirectory() as folder:
        hardware = machine.describe(Path(folder))
        try:
            result = uvloop.run(Soak(settings, out).run(Path(folder)))
        finally:
            for log in Path(folder).glob("*.log"):
                shutil.copy(log, out)
    samples = read_samples(out)
    trends = find_trends(samples, settings.warm_up_s, result.restartable)
    problems = report.find_problems(result, trends, required_trends(samples[0]["processes"], result.restartable, mode))
    summary = {"machine": hardware, **dataclasses.asdict(result), "problems": problems}
    (out / "result.json").write_text(json.dumps(summary | {"trends": [each._asdict() for each in trends]}, indent=1))
    (out / "soak.svg").write_text(plot(samples, report.OVER_TIME, settings.warm_up_s, result.restartable))
    report.present(result, samples, trends, problems)
    sys.exit(1 if problems else 130 if result.is_interrupted else 0)


if __name__ == "__main__":
    main()
