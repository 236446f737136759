"""Plots a table as SVG, with whiskers for the range of the rounds.

Two kinds of plot do not justify a plotting library as a dependency of every node.
"""

import math
from html import escape
from typing import Final

from paxoskv.tools.compare.tables import FilledTable, format_number

_WIDTH: Final = 760
_TOP: Final = 44
_ROW: Final = 20
_LINES_HEIGHT: Final = 240
_COLORS: Final = (
    "#d55e00",
    "#0072b2",
    "#009e73",
    "#8d5a2b",
    "#e69f00",
    "#cc79a7",
    "#6c757d",
    "#56b4e9",
    "#8f1023",
    "#0d3b66",
)


def plot(filled: FilledTable, systems: list[str]) -> str:
    """Return an SVG document. A system's place in `systems` selects its color."""
    colors = {system: _COLORS[index % len(_COLORS)] for index, system in enumerate(systems)}
    is_positive = all(cell.low > 0 for row in filled.rows for cell in row.cells if cell)
    draw = _lines if filled.table.plot == "lines" and is_positive and len(filled.labels) > 1 else _bars
    shapes, height = draw(filled, colors)
    title = filled.table.title + (" (logarithmic scale)" if draw is _lines else "")
    return "\n".join(
        [
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {_WIDTH} {height}" width="{_WIDTH}" role="img" '
            'font-family="sans-serif" font-size="13" fill="#222">',
            f'<title>{escape(title)}</title><rect width="100%" height="100%" fill="white"/>',
            _text(8, 16, title, weight="bold"),
            *shapes,
            "</svg>\n",
        ]
    )


def _bars(filled: FilledTable, colors: dict[str, str]) -> tuple[list[str], int]:
    """Draw a group of horizontal bars for each column, on one linear scale from zero."""
    left, y, shapes = 200, _TOP, []
    scale = (_WIDTH - left - 80) / (max(cell.high for row in filled.rows for cell in row.cells if cell) or 1)
    for index, label in enumerate(filled.labels):
        shapes += [_text(8, y, label), _line(8, y + 9, _WIDTH - 8, y + 9, "#e3e3e3")]
        y += 2
        for row in filled.rows:
            if cell := row.cells[index]:
                y += _ROW
                low, high = left + scale * cell.low, left + scale * cell.high
                shapes += [
                    _text(left - 8, y, row.title, "end"),
                    _line(left, y, left + max(scale * cell.median, 1), y, colors[row.system], 14),
                    _line(low, y, high, y, "#222", 1.5),
                    _text(high + 6, y, format_number(cell.median)),
                ]
        y += _ROW + 8
    return shapes, y - 8


def _lines(filled: FilledTable, colors: dict[str, str]) -> tuple[list[str], int]:
    """Draw a line for each system across the columns, on a logarithmic scale."""
    cells = [cell for row in filled.rows for cell in row.cells if cell]
    first = math.floor(math.log10(min(cell.low for cell in cells)))
    last = math.floor(math.log10(max(cell.high for cell in cells))) + 1
    left, right, bottom = 80, _WIDTH - 220, _TOP + _LINES_HEIGHT
    xs = [left + 40 + (right - left - 80) * index / (len(filled.labels) - 1) for index in range(len(filled.labels))]

    def y_of(value: float) -> float:
        return bottom - _LINES_HEIGHT * (math.log10(value) - first) / (last - first)

    shapes = [_text(x, bottom + 16, label, "middle") for x, label in zip(xs, filled.labels, strict=True)]
    for tick in [step * 10.0**power for power in range(first, last + 1) for step in (1, 3)][:-1]:
        shapes += [
            _line(left, y_of(tick), right, y_of(tick), "#e3e3e3"),
            _text(left - 8, y_of(tick), format_number(tick), "end"),
        ]
    for index, row in enumerate(filled.rows):
        color, legend_y = colors[row.system], _TOP + index * _ROW
        offset = 4 * index - 2 * (len(filled.rows) - 1)  # Keeps the whiskers apart.
        points = [(x + offset, cell) for x, cell in zip(xs, row.cells, strict=True) if cell]
        path = " ".join(f"{x:.1f},{y_of(cell.median):.1f}" for x, cell in points)
        shapes.append(f'<polyline points="{path}" fill="none" stroke="{color}" stroke-width="2"/>')
        for x, cell in points:
            shapes.append(_line(x, y_of(cell.low), x, y_of(cell.high), color, 1.5))
            shapes.append(f'<circle cx="{x:.1f}" cy="{y_of(cell.median):.1f}" r="3" fill="{color}"/>')
        shapes += [_line(right + 14, legend_y, right + 30, legend_y, color, 4), _text(right + 36, legend_y, row.title)]
    return shapes, bottom + 32


def _text(x: float, y: float, text: str, anchor: str = "start", weight: str = "normal") -> str:
    return f'<text x="{x:.1f}" y="{y + 4.5:.1f}" text-anchor="{anchor}" font-weight="{weight}">{escape(text)}</text>'


def _line(x1: float, y1: float, x2: float, y2: float, color: str, width: float = 1) -> str:
    return f'<path d="M{x1:.1f} {y1:.1f}L{x2:.1f} {y2:.1f}" stroke="{color}" stroke-width="{width:g}"/>'
