"""Plots samples over time as SVG. The logarithmic plots of `paxoskv compare` would flatten a slow leak."""

import math
from collections.abc import Sequence
from typing import Final

from bench.soak.sampling import GAUGES, Sample

_WIDTH: Final = 760
_LEFT: Final = 72
_RIGHT: Final = 600
_PANEL: Final = 190
_HEIGHT: Final = 130
_COLORS: Final = ("#d55e00", "#0072b2", "#009e73", "#e69f00", "#cc79a7", "#222")


def plot(samples: Sequence[Sample], gauges: Sequence[str], warm_up_s: float, restartable: Sequence[str]) -> str:
    """Return a document with a panel for each gauge and a line for each process. The warm-up is shaded."""
    colors = dict(zip(samples[0]["processes"], _COLORS, strict=False))
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {_WIDTH} {_PANEL * len(gauges)}" width="{_WIDTH}" '
        'role="img" font-family="sans-serif" font-size="13" fill="#222">',
        '<title>Resource use during the soak</title><rect width="100%" height="100%" fill="white"/>',
    ]
    for index, gauge in enumerate(gauges):
        parts += [f'<g transform="translate(0 {index * _PANEL + 32})">', *_panel(samples, gauge, warm_up_s, colors)]
        parts.append("</g>")
    for index, (process, color) in enumerate(colors.items()):
        label = f"{process} (restarted)" if process in restartable else process
        parts.append(f'<path d="M{_RIGHT + 14} {40 + 20 * index}h16" stroke="{color}" stroke-width="4"/>')
        parts.append(f'<text x="{_RIGHT + 36}" y="{44 + 20 * index}">{label}</text>')
    return "\n".join([*parts, "</svg>\n"])


def _panel(samples: Sequence[Sample], name: str, warm_up_s: float, colors: dict[str, str]) -> list[str]:
    gauge = GAUGES[name]
    lines = {
        color: [
            (sample["seconds"] / 60, sample["processes"][process][name] / gauge.unit)
            for sample in samples
            if name in sample["processes"][process]
        ]
        for process, color in colors.items()
    }
    minutes = _ticks(samples[-1]["seconds"] / 60)
    values = _ticks(max((value for points in lines.values() for _, value in points), default=0))

    def x_of(minute: float) -> str:
        return f"{_LEFT + (_RIGHT - _LEFT) * min(minute / minutes[-1], 1):.1f}"

    def y_of(value: float) -> str:
        return f"{_HEIGHT * (1 - value / values[-1]):.1f}"

    parts = [
        f'<text x="8" y="-14" font-weight="bold">{gauge.title}</text>',
        f'<path d="M{_LEFT} 0H{x_of(warm_up_s / 60)}V{_HEIGHT}H{_LEFT}" fill="#f3f3f3"/>',
    ]
    for value in values:
        parts.append(f'<path d="M{_LEFT} {y_of(value)}H{_RIGHT}" stroke="#ddd"/>')
        parts.append(f'<text x="{_LEFT - 8}" y="{y_of(value)}" dy="4" text-anchor="end">{value:,g}</text>')
    parts += [f'<text x="{x_of(each)}" y="{_HEIGHT + 17}" text-anchor="middle">{each:g} min</text>' for each in minutes]
    for color, points in lines.items():
        path = " ".join(f"{x_of(minute)},{y_of(value)}" for minute, value in points)
        parts.append(f'<polyline points="{path}" fill="none" stroke="{color}" stroke-width="1.5"/>')
    return parts


def _ticks(highest: float) -> list[float]:
    """Return up to seven round numbers from 0 to at least `highest`."""
    highest = highest or 1
    power = 10.0 ** math.floor(math.log10(highest / 6))
    step = next(power * factor for factor in (1, 2, 5, 10) if power * factor * 6 >= highest)
    return [step * index for index in range(math.ceil(highest / step) + 1)]
