"""SVG for the published charts.

The output is deterministic, so a test can check the charts against the raw results. It has no background, and every
colour is a middle tone, so one file is legible on light and dark pages.
"""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from html import escape
from typing import Final

INK: Final = "#777d86"
Point = tuple[float, float]


@dataclass(frozen=True, slots=True)
class Scale:
    """Maps values from `low` to `high` onto pixels from `start` to `end`. Other values are drawn at the nearer end."""

    low: float
    high: float
    start: float
    end: float
    is_logarithmic: bool = False

    def __call__(self, value: float) -> float:
        """Return the pixel of a value."""
        value = min(max(value, self.low), self.high)
        if self.is_logarithmic:
            share = math.log(value / self.low) / math.log(self.high / self.low)
        else:
            share = (value - self.low) / (self.high - self.low)
        return self.start + share * (self.end - self.start)


class Drawing:
    """A canvas whose shapes are added in the order in which they are painted."""

    def __init__(self, title: str, width: int, height: int) -> None:
        self._parts = [
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" width="{width}" height="{height}" '
            'role="img" font-family="Helvetica, Arial, sans-serif" font-size="14">',
            f"<title>{escape(title)}</title>",
        ]
        self.text((4, 14), title, is_bold=True)

    def text(self, at: Point, text: str, anchor: str = "start", color: str = INK, *, is_bold: bool = False) -> None:
        """Write text that is centred vertically on a point."""
        weight = ' font-weight="bold"' if is_bold else ""
        place = f'x="{at[0]:.1f}" y="{at[1] + 5:.1f}" text-anchor="{anchor}"'
        self._parts.append(f'<text {place} fill="{color}"{weight}>{escape(text)}</text>')

    def line(self, points: Iterable[Point], color: str, dashes: str = "none") -> None:
        """Draw a line of data."""
        path = " ".join(f"{x:.1f},{y:.1f}" for x, y in points)
        style = f'fill="none" stroke="{color}" stroke-width="2.2" stroke-linejoin="round" stroke-dasharray="{dashes}"'
        self._parts.append(f'<polyline points="{path}" {style}/>')

    def rule(self, start: Point, end: Point, color: str = INK, opacity: float = 0.3) -> None:
        """Draw a thin line, such as one of a grid."""
        path = f"M{start[0]:.1f} {start[1]:.1f}L{end[0]:.1f} {end[1]:.1f}"
        self._parts.append(f'<path d="{path}" stroke="{color}" stroke-opacity="{opacity:g}"/>')

    def marker(self, at: Point, color: str, shape: str, *, is_hollow: bool = False) -> None:
        """Draw a circle, a square or a triangle. The shape tells series apart for those who cannot see the colour."""
        outlines = {
            "circle": "m-4 0a4 4 0 1 0 8 0a4 4 0 1 0-8 0",
            "square": "m-3.5-3.5h7v7h-7z",
            "triangle": "m0-4.5l4.5 8h-9z",
        }
        style = f'fill="{"none" if is_hollow else color}" stroke="{color}" stroke-width="1.5"'
        self._parts.append(f'<path d="M{at[0]:.1f} {at[1]:.1f}{outlines[shape]}" {style}/>')

    def axes(self, x: Scale, y: Scale, x_ticks: Sequence[float], y_ticks: Sequence[float]) -> None:
        """Draw horizontal grid lines, and label both axes."""
        for tick in y_ticks:
            self.rule((x.start, y(tick)), (x.end, y(tick)))
            self.text((x.start - 8, y(tick)), f"{tick:,g}", "end")
        for tick in x_ticks:
            self.text((x(tick), y.start + 16), f"{tick:,g}", "middle")

    def finish(self) -> str:
        """Return the document."""
        return "\n".join([*self._parts, "</svg>\n"])
