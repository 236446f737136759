"""The verdict of a soak, and its tables and plots."""

from collections.abc import Sequence

from bench.measuring import Figures, show
from bench.soak.growth import Trend, series
from bench.soak.run import Result
from bench.soak.sampling import GAUGES, Sample


def find_problems(result: Result, trends: Sequence[Trend]) -> list[str]:
    return result.violations + [str(trend) for trend in trends if trend.is_growing]
