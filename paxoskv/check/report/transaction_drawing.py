"""Draws transactions, and the dependency cycle between them, as SVG.

The boxes form one column, which fits a phone and has no crossings at any length. Each arrow leads to the next box, and
the last one returns up the left margin. SVG does not wrap text, so lines are broken here, for a monospace font.
"""

import unicodedata
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from html import escape
from typing import Any, Final, NamedTuple

from paxoskv.check.report.key_prefix import common_prefix
from paxoskv.check.sentences import name, printable
from paxoskv.check.transactions.history import Step, Transaction
from paxoskv.check.transactions.result import Edge
from paxoskv.check.transactions.text import describe_step, edge_steps, label, select_steps, show

_MEANINGS: Final = {
    "ww": "the target overwrote the source's write",
    "wr": "the target read the source's write",
    "rw": "the source's read missed the target's write",
    "realtime": "the source finished before the target began",
    "process": "one client ran the source and then the target",
}

# Lengths in pixels, for the 13 px font of transaction.css.
_NARROW_CHARACTER: Final = 8
_WIDE_CHARACTER: Final = 14
_LINE_HEIGHT: Final = 19
_BASELINE: Final = 14
_INDENT: Final = 16
_PADDING: Final = 8
_MARGIN: Final = 2
_BOX_WIDTH: Final = 336
_RETURN_X: Final = 4
_CYCLE_LEFT: Final = 30
_ARROW_OFFSET: Final = 28
_LABEL_OFFSET: Final = 42
_ARROW_PADDING: Final = 16
_HEAD_LENGTH: Final = 10


class _Paragraph(NamedTuple):
    style: str
    text: str


class _Shape(NamedTuple):
    markup: str
    bottom: int


def draw(transactions: Sequence[Transaction], cycle: Sequence[Edge], anchor: str) -> str:
    """One box per transaction, and one arrow per edge. The label of edge N links to the element `anchor`-N."""
    left = _CYCLE_LEFT if cycle else _MARGIN
    keys = {key for each in transactions for step in each.steps for key in _keys_of(step)}
    prefix = common_prefix(keys)
    shapes = []
    top = _MARGIN
    for index, transaction in enumerate(transactions):
        box = _box(transaction, _steps(transaction, cycle, index, prefix), left, top)
        shapes.append(box)
        if cycle:
            edge = cycle[index]
            if prefix and edge.source_step is not None:
                edge = replace(edge, key=show(_without_prefix(transaction.steps[edge.source_step], prefix)[1]))
            shapes.append(_arrow(edge, index + 1, anchor, box.bottom, is_last=index == len(cycle) - 1))
        top = shapes[-1].bottom + (0 if cycle else _PADDING)
    if prefix:
        note, top = _text(f"Keys under {prefix}", "omitted", left, top + _PADDING, _BOX_WIDTH)
        shapes.append(_Shape(f"<g>{note}</g>", top))
    width, height = left + _BOX_WIDTH + _MARGIN, top + _MARGIN
    title = "Dependency cycle" if cycle else "Transactions involved"
    body = "\n".join(shape.markup for shape in shapes)
    return (
        f'<svg class="drawing" width="{width}" height="{height}" viewBox="0 0 {width} {height}" role="group" '
        f'aria-label="{title}">\n{body}\n</svg>'
    )


def legend(cycle: Sequence[Edge]) -> str:
    """A sample and an explanation of each kind of arrow in the cycle."""
    kinds = {edge.kind for edge in cycle}
    items = "".join(
        f'<li><svg class="{kind}" viewBox="0 0 48 12" aria-hidden="true"><path class="shaft" d="M 0 6H38"/>'
        f"{_head_right(48, 6)}</svg><span><b>{kind}</b>: {meaning}</span></li>"
        for kind, meaning in _MEANINGS.items()
        if kind in kinds
    )
    shading = '<li><span class="swatch"></span><span>a step that an adjoining arrow rests on</span></li>'
    return f'<ul class="legend">{items}{shading}</ul>'


def to_html(text: str) -> str:
    """`text` with markup and control characters escaped."""
    text = printable(text)
    if any(unicodedata.bidirectional(each) in ("R", "AL") for each in text):
        # Otherwise a list of numbers after a right-to-left key would be displayed in reverse order.
        text = text.replace('"', '"\N{LEFT-TO-RIGHT MARK}')
    return escape(text)


def _keys_of(step: Step) -> Sequence[Any]:
    return tuple(step[1]) if step[0] == "transfer" else (step[1],)


def _without_prefix(step: Step, prefix: str) -> Step:
    keys = tuple(key.removeprefix(prefix) if prefix else key for key in _keys_of(step))
    return step[0], keys if step[0] == "transfer" else keys[0], step[2]


def _box(transaction: Transaction, steps: Iterable[_Paragraph], left: int, top: int) -> _Shape:
    outcome = {"ok": "", "failed": " (failed)", "unknown": " (unanswered)"}[transaction.outcome]
    title = _Paragraph("title", f"{label(transaction)} by client {name(transaction.client)}{outcome}")
    parts = []
    bottom = top + _PADDING
    for style, text in (title, *steps):
        lines = _text(text, style, left + _PADDING, bottom, _BOX_WIDTH - 2 * _PADDING)
        if style == "touched":
            parts.append(_rectangle("shading", left + 1, bottom, _BOX_WIDTH - 2, lines.bottom - bottom))
        parts.append(lines.markup)
        bottom = lines.bottom
    bottom += _PADDING
    frame = _rectangle("frame", left, top, _BOX_WIDTH, bottom - top)
    return _Shape(f'<g class="transaction">{frame}{"".join(parts)}</g>', bottom)


def _steps(transaction: Transaction, cycle: Sequence[Edge], position: int, prefix: str) -> Iterator[_Paragraph]:
    """The steps that matter, in order, and the number of others between them."""
    steps, touched = transaction.steps, edge_steps(cycle, position)
    previous = -1
    for index in (*select_steps(transaction, cycle, position), len(steps)):
        if omitted := index - previous - 1:
            yield _Paragraph("omitted", f"... {omitted:,} more {'step' if omitted == 1 else 'steps'}")
        if index < len(steps):
            text = describe_step(_without_prefix(steps[index], prefix), transaction.outcome == "ok")
            yield _Paragraph("touched" if index in touched else "step", text)
        previous = index


def _arrow(edge: Edge, number: int, anchor: str, top: int, is_last: bool) -> _Shape:
    text = f"{number}. {edge.kind}" + (f" on key {edge.key}" if edge.key else "")
    lines = _text(text, "label", _CYCLE_LEFT + _LABEL_OFFSET, top + _ARROW_PADDING, _BOX_WIDTH - _LABEL_OFFSET)
    x, bottom = _CYCLE_LEFT + _ARROW_OFFSET, lines.bottom + _ARROW_PADDING
    if is_last:
        first_title_y = _MARGIN + _PADDING + _LINE_HEIGHT // 2
        route = f"V{bottom}H{_RETURN_X}V{first_title_y}H{_CYCLE_LEFT - _HEAD_LENGTH}"
        head = _head_right(_CYCLE_LEFT, first_title_y)
    else:
        route = f"V{bottom - _HEAD_LENGTH}"
        head = f'<path d="M{x} {bottom}l-6 -{_HEAD_LENGTH}h12z"/>'
    markup = (
        f'<a class="edge {escape(edge.kind)}" href="#{anchor}-{number}">'
        f"<title>{to_html(edge.sentence)}</title>"
        f'<path class="shaft" d="M{x} {top}{route}"/>{head}{lines.markup}</a>'
    )
    return _Shape(markup, bottom)


def _head_right(x: int, y: int) -> str:
    return f'<path d="M{x} {y}l-{_HEAD_LENGTH} -6v12z"/>'


def _rectangle(style: str, x: int, y: int, width: int, height: int) -> str:
    return f'<rect class="{style}" x="{x}" y="{y}" width="{width}" height="{height}"/>'


def _text(text: str, style: str, left: int, top: int, width: int) -> _Shape:
    parts = []
    for index, line in enumerate(_wrap(printable(text), width)):
        x = left + (_INDENT if index else 0)
        # The width of a fallback font's glyphs is unknown, so the browser scales them to the estimate.
        fit = "" if line.isascii() else f' textLength="{_width(line)}" lengthAdjust="spacingAndGlyphs"'
        parts.append(f'<text class="{style}" x="{x}" y="{top + _BASELINE}"{fit}>{to_html(line)}</text>')
        top += _LINE_HEIGHT
    return _Shape("".join(parts), top)


def _wrap(text: str, width: int) -> Iterator[str]:
    """Break lines at a space where possible. Lines after the first leave room for an indent."""
    start, used, room = 0, 0, width
    for index, character in enumerate(text):
        used += _width(character)
        if used > room:
            space = text.rfind(" ", start, index + 1)
            # An early space would waste most of the line, and leave a rest that may not fit the next.
            end = space if space > start and _width(text[space:index]) < room / 2 else index
            yield text[start:end]
            start = end + (end == space)
            used, room = _width(text[start : index + 1]), width - _INDENT
    if start < len(text):
        yield text[start:]


def _width(text: str) -> int:
    return sum(
        _WIDE_CHARACTER if unicodedata.east_asian_width(each) in "WF" else _NARROW_CHARACTER
        for each in text
        if unicodedata.category(each) != "Mn"
    )
