"""The charts of the README and the benchmarks page, drawn from the raw results of the published faults."""

import itertools
import math
from collections.abc import Callable, Sequence
from operator import itemgetter
from typing import Any, Final, NamedTuple

from comparison import published
from comparison.drawing import Drawing, Scale
from comparison.fault_figures import FaultFigures
from comparison.published import FAST_ETCD, FAST_RAFT, FAST_TIMEOUT_MS, GATEWAY, PAXOS, RAFT
from comparison.scenarios.host_faults import FROZEN, LOAD, Fault
from comparison.systems import ELECTION_TIMEOUTS_MS
from paxoskv.tools.compare.results import Results
from paxoskv.tools.load.timeline import BIN_S

FOLDER: Final = "docs/charts"
_WIDTH: Final = 780


class _Style(NamedTuple):
    color: str
    shape: str
    dashes: str
    is_hollow: bool = False


_PAXOS: Final = _Style("#d2601a", "circle", "none")
_RAFT: Final = _Style("#2f80d0", "square", "7 3")
_ETCD: Final = _Style("#1a9466", "triangle", "2 3")
_STYLES: Final = {
    PAXOS: _PAXOS,
    GATEWAY: _PAXOS._replace(is_hollow=True),
    FAST_RAFT: _RAFT,
    RAFT: _RAFT._replace(is_hollow=True),
    FAST_ETCD: _ETCD,
}


def draw(results: Results) -> dict[str, str]:
    """Return each chart, by its path in the repository."""
    charts = {"freeze": _freeze(results), "timeouts": _timeouts(results), "faults": _faults(results)}
    return {f"{FOLDER}/{name}.svg": chart.finish() for name, chart in charts.items()}


def _legend(chart: Drawing, x: float, y: float, text: str, style: _Style, *, has_line: bool = True) -> None:
    if has_line:
        chart.line([(x, y), (x + 30, y)], style.color, style.dashes)
    else:
        chart.marker((x + 24, y), style.color, style.shape, is_hollow=style.is_hollow)
    chart.text((x + 38, y), text, color=style.color, is_bold=True)


def _freeze(results: Results) -> Drawing:
    """Plot each system's median round by outage, because an average of rounds would blur the end of the outage."""
    chart = Drawing("Write latency when the busiest of three nodes freezes", _WIDTH, 470)
    x = Scale(-100, 400, 56, _WIDTH - 20)
    titles = {
        PAXOS: "Paxos mode, which has no election",
        FAST_RAFT: f"Raft mode, with an election timeout of {FAST_TIMEOUT_MS} ms",
        FAST_ETCD: f"etcd, with an election timeout of {FAST_TIMEOUT_MS} ms",
    }
    shown = {
        system: [each for each in _bins(samples[len(samples) // 2]) if x.low <= each.began_ms <= x.high]
        for system in titles
        if (
            samples := sorted(
                (each["data"] for each in results.select(FROZEN.scenario, system)), key=itemgetter("nobody_ms")
            )
        )
    }
    ticks = _round_ticks(max((each.slowest_ms for bins in shown.values() for each in bins), default=0), steps=4)
    latency, failed = Scale(0, ticks[-1], 300, 130), Scale(0, 100, 414, 354)
    chart.text((4, latency.end - 20), f"Slowest successful write in each {BIN_S * 1000:g} ms, in ms")
    chart.axes(x, latency, (), ticks)
    chart.text((4, failed.end - 20), "Writes that fail, %")
    chart.axes(x, failed, range(-100, 401, 100), (0, 50, 100))
    for scale in (latency, failed):
        chart.rule((x(0), scale.start), (x(0), scale.end), opacity=1)
    chart.text(((x.start + x.end) / 2, 456), "When the write began, in ms after the freeze", "middle")
    for index, (system, bins) in enumerate(shown.items()):
        style = _STYLES[system]
        _legend(chart, x.start, 40 + 20 * index, titles[system], style)
        # The line has a gap where no write succeeded.
        for has_success, run in itertools.groupby(bins, lambda each: each.slowest_ms > 0):
            if has_success:
                chart.line([(x(each.began_ms), latency(each.slowest_ms)) for each in run], style.color, style.dashes)
        chart.line([(x(each.began_ms), failed(each.failed_percent)) for each in bins], style.color, style.dashes)
    return chart


class _Bin(NamedTuple):
    began_ms: float
    """The middle of the bin, counted from the fault."""
    slowest_ms: float
    failed_percent: float


def _bins(sample: dict[str, Any]) -> list[_Bin]:
    timeline = sample["timeline"]
    return [
        _Bin(1000 * ((index + 0.5) * BIN_S - sample["fault_s"]), slowest, 100 * failed / (LOAD.rate * BIN_S))
        for index, (slowest, failed) in enumerate(zip(timeline["slowest_ms"], timeline["failed"], strict=True))
    ]


class _Measure(NamedTuple):
    title: str
    value: Callable[[FaultFigures], float | None]
    is_time: bool = False


_OUTAGE: Final = _Measure("Outage after a freeze, ms", lambda each: each.outage_ms.median, True)
_COSTS: Final = (
    _Measure("Elections", lambda each: each.elections or 0),
    _Measure("Failed calls, %", lambda each: each.failed_percent),
    _Measure("p99, ms", lambda each: each.p99_ms.median if each.p99_ms else None, True),
)


def _timeouts(results: Results) -> Drawing:
    chart = Drawing("What a log's election timeout costs", _WIDTH, 790)
    _panel(chart, results, FROZEN, _OUTAGE, [FROZEN], (64, 66, 400, 220))
    chart.text((4, 44), _OUTAGE.title, is_bold=True)
    for index, (title, style) in enumerate((("Paxos mode: no timeout", _PAXOS), ("Raft mode", _RAFT), ("etcd", _ETCD))):
        _legend(chart, 480, 110 + 26 * index, title, style)
    for column, fault in enumerate(published.CONDITIONS):
        left = 64 + 244 * column
        chart.text((left + 90, 280), fault.title, "middle", is_bold=True)
        for row, measure in enumerate(_COSTS):
            top = 326 + 156 * row
            _panel(chart, results, fault, measure, published.CONDITIONS, (left, top, left + 180, top + 96))
            if column == 0:
                chart.text((4, top - 22), measure.title, is_bold=True)
    chart.text((_WIDTH / 2, 776), "Election timeout, ms", "middle")
    return chart


def _panel(
    chart: Drawing,
    results: Results,
    fault: Fault,
    measure: _Measure,
    same_scale: Sequence[Fault],
    box: tuple[int, int, int, int],
) -> None:
    """Plot one measure against the timeout. `box` has the left, top, right and bottom edges."""

    def series(fault: Fault) -> list[tuple[_Style, list[tuple[int, float]]]]:
        # Paxos mode has no timeout, so its one figure is drawn across all.
        systems = [*published.SWEEP.values(), dict.fromkeys(ELECTION_TIMEOUTS_MS, PAXOS)]
        return [
            (
                style,
                [
                    (ms, value)
                    for ms, name in each.items()
                    if (found := FaultFigures.of(results, fault, name)) and (value := measure.value(found)) is not None
                ],
            )
            for style, each in zip((_RAFT, _ETCD, _PAXOS), systems, strict=True)
        ]

    left, top, right, bottom = box
    values = [value for each in same_scale for _, points in series(each) for _, value in points]
    ticks = _decades(values) if measure.is_time else _round_ticks(max(values, default=0))
    x = Scale(min(ELECTION_TIMEOUTS_MS), max(ELECTION_TIMEOUTS_MS), left, right, True)
    y = Scale(ticks[0], ticks[-1], bottom, top, measure.is_time)
    chart.axes(x, y, ELECTION_TIMEOUTS_MS, ticks)
    for style, points in series(fault):
        # The line has a gap where a timeout has no figure.
        by_timeout = dict(points)
        for has_figure, run in itertools.groupby(sorted(ELECTION_TIMEOUTS_MS), by_timeout.__contains__):
            if has_figure:
                chart.line([(x(ms), y(by_timeout[ms])) for ms in run], style.color, style.dashes)
        for ms, value in points if style is not _PAXOS else ():
            chart.marker((x(ms), y(value)), style.color, style.shape)


def _decades(values: Sequence[float]) -> list[float]:
    """Return the powers of ten that enclose the values."""
    powers = [math.log10(max(value, 1)) for value in values] or [0]
    return [10.0**power for power in range(math.floor(min(powers)), math.floor(max(powers)) + 2)]


def _round_ticks(highest: float, steps: int = 2) -> list[float]:
    """Return zero and equal steps of a round size, which reach `highest`."""
    sizes = (factor * 10**power for power in range(9) for factor in (1, 2, 5))
    size = next(each for each in sizes if steps * each >= highest)
    return [index * size for index in range(steps + 1)]


def _faults(results: Results) -> Drawing:
    top, step = 116, 40
    bottom = top + step * len(published.MATRIX)
    chart = Drawing("Latency and failed calls when one node of three has a fault", _WIDTH, bottom + 50)
    for index, (system, title) in enumerate(published.MATRIX_TITLES.items()):
        _legend(chart, 160 + 190 * (index // 2), 44 + 22 * (index % 2), title, _STYLES[system], has_line=False)
    figures = {
        (fault, system): found
        for fault, systems in published.MATRIX.items()
        for system in systems
        if (found := FaultFigures.of(results, fault, system))
    }
    ticks = _decades([each.p99_ms.median for each in figures.values() if each.p99_ms])
    latency, failed = Scale(ticks[0], ticks[-1], 200, 560, True), Scale(0, 100, 620, _WIDTH - 20)
    for scale, labels, title in (
        (latency, ticks, "p99, ms"),
        (failed, [0, 50, 100], "Failed calls, %"),
    ):
        chart.text(((scale.start + scale.end) / 2, top - 16), title, "middle", is_bold=True)
        for tick in labels:
            chart.rule((scale(tick), top), (scale(tick), bottom))
            chart.text((scale(tick), bottom + 14), f"{tick:,g}", "middle")
    legend = "Thin lines span the rounds. A round in which over 1% of the calls fail has no p99, and is off the scale."
    chart.text((4, bottom + 38), legend)
    for row, fault in enumerate(published.MATRIX):
        middle = top + step * (row + 0.5)
        chart.text((4, middle), fault.title)
        chart.rule((4, middle + step / 2), (failed.end, middle + step / 2))
        for index, (system, style) in enumerate(_STYLES.items()):
            y = middle + 6.5 * (index - 2)
            if (found := figures.get((fault, system))) is None:
                continue
            if p99 := found.p99_ms:
                chart.rule((latency(p99.low), y), (latency(p99.high), y), style.color, 1)
                chart.marker((latency(p99.median), y), style.color, style.shape, is_hollow=style.is_hollow)
            if found.failed_percent:
                chart.marker((failed(found.failed_percent), y), style.color, style.shape, is_hollow=style.is_hollow)
    return chart
