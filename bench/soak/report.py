"""The verdict of a soak, and its tables."""

import statistics
from collections.abc import Sequence
from typing import Final

from bench.measuring import Figures, show
from bench.soak.growth import Trend, series
from bench.soak.run import Result
from bench.soak.sampling import GAUGES, Sample

OVER_TIME: Final = ("resident_bytes", "python_blocks", "descriptors", "database_bytes", "journal_bytes", "keys")
"""The gauges that are tabulated and plotted over time."""
_PERIODS: Final = 6
_COMPLETED_MIN: Final = 0.8


def find_problems(result: Result, trends: Sequence[Trend], required: Sequence[tuple[str, str]] = ()) -> list[str]:
    """Return the reasons why the run fails. If it has any trends, it needs those in `required`."""
    problems = result.violations + [
        f"{trend.process} grows: {GAUGES[trend.gauge].title}: {_describe(trend)}"
        for trend in trends
        if trend.is_growing
    ]
    if trends:
        judged = {(trend.process, trend.gauge) for trend in trends}
        missing = [each for each in required if each not in judged]
        problems += [f"{process}: {GAUGES[name].title}: not measured" for process, name in missing]
    elif not result.is_interrupted and not any(counts.get("ok") for counts in result.outcomes.values()):
        problems.append("no activity completed")
    # A cluster that refuses the load does not grow either. A run without trends is too short for these shares.
    for name, counts in result.outcomes.items() if trends else ():
        if (completed := counts.get("ok", 0)) < _COMPLETED_MIN * (offered := sum(counts.values())):
            problems.append(f"{name}: only {completed:,} of {offered:,} completed")
    return problems


def present(result: Result, samples: Sequence[Sample], trends: Sequence[Trend], problems: Sequence[str]) -> None:
    """Print the tables and the verdict."""
    over_time = tabulate(samples)
    for name in OVER_TIME:
        show(over_time, f"{GAUGES[name].title} (medians)", name, digits=int(GAUGES[name].unit > 1))
    outcomes: Figures = {
        name: {
            "completed": {"count": counts.get("ok", 0)},
            "failed or skipped": {"count": sum(counts.values()) - counts.get("ok", 0)},
        }
        for name, counts in result.outcomes.items()
    }
    show(outcomes, "Activities", "count", digits=0)
    rises: Figures = {}
    for trend in trends:
        gauge = GAUGES[trend.gauge]
        row = rises.setdefault(gauge.title, {"allowed": {"rise": gauge.allowance / gauge.unit}})
        row[trend.process] = {"rise": (trend.last - trend.first) / gauge.unit}
    if rises:
        show(rises, "Rise in level after the warm-up", "rise")
    print("Faults:", ", ".join(f"{count} {kind}" for kind, count in result.faults.items()) or "none")
    for problem in problems:
        print(f"FAILED: {problem}")
    if not problems:
        print("No violation, and no growth." if trends else "No violation. The run was too short to judge growth.")


def tabulate(samples: Sequence[Sample]) -> Figures:
    """Return each gauge's median by period and process."""
    table: Figures = {}
    size = -(-len(samples) // _PERIODS)
    for start in range(0, len(samples), size):
        period = samples[start : start + size]
        minutes, seconds = divmod(round(period[0]["seconds"]), 60)
        table[f"from {minutes}:{seconds:02}"] = {
            process: {
                name: statistics.median(values) / GAUGES[name].unit
                for name in OVER_TIME
                if (values := series(period, process, name))
            }
            for process in period[0]["processes"]
        }
    return table


def _describe(trend: Trend) -> str:
    gauge = GAUGES[trend.gauge]
    first, last, allowance = (f"{value / gauge.unit:,.1f}" for value in (trend.first, trend.last, gauge.allowance))
    return f"from {first} to {last}, but may rise by only {allowance}"
