"""The report for a `ModelHistory`: a page with one table row and one time bar per operation."""

import heapq
from collections.abc import Iterable, Iterator, Sequence
from html import escape
from typing import Final, NamedTuple

from paxoskv.check.elements.accounting import describe_counts, names_by_fate
from paxoskv.check.model.counterexample import Counterexample, ElementAnomaly, Step, by_start
from paxoskv.check.model.model import ModelHistory
from paxoskv.check.models import property_of
from paxoskv.check.report import document, row_search
from paxoskv.check.report.key_prefix import common_prefix
from paxoskv.check.sentences import count_of, name, printable, quote, when
from paxoskv.check.verdict import KeyVerdict, Result

_SECTIONS_MAX: Final = 20
_ROWS_MAX: Final = 1000
_CONTEXT_ROWS: Final = 10
"""Operations shown on each side of the point at which the order ends."""
_PROOF_ROWS: Final = 12
_BARS_NOTE: Final = (
    '<p class="note">Bars run from call to response. They show order and overlap, not duration. '
    "A pale bar is an unanswered call, which may take effect at any later time, or never.</p>"
)
_COLUMNS: Final = (
    ("Step", "step"),
    ("Client", "client"),
    ("Operation", "call"),
    ("State after", "state"),
    ("In the file", "lines"),
    ("Time", "time"),
)
"""The heading and CSS class of each text column. A column that is empty in every row is left out."""


class _Row(NamedTuple):
    style: str
    label: str
    step: Step


def render(history: ModelHistory, result: Result, ranked: list[KeyVerdict], headline: str, source: str) -> str:
    """The whole page. `ranked` lists the keys in display order."""
    prefix = common_prefix(each.key for each in ranked).encode()
    sections = ["\n".join(_key_section(history, verdict, prefix)) for verdict in ranked[:_SECTIONS_MAX]]
    if overview := "\n".join(_overview(history, result)):
        sections.insert(0, overview)
    if len(ranked) > 1:
        keys = [
            (quote(each.key.removeprefix(prefix)), each.verdict.value, f"{each.operations:,}", each.sentence)
            for each in ranked
        ]
        sections.append(_listing("All keys", ("Key", "Verdict", "Operations", "Explanation"), keys))
    if history.faults:
        faults = [
            (each.kind, "" if each.node is None else name(each.node), when(each, history.time_unit), each.text)
            for each in history.faults
        ]
        sections.append(_listing("Faults", ("Fault", "Node", "Time", "Details"), faults))
    facts = (
        source,
        f"model: {type(history.model).__name__}",
        f"operations: {result.operations:,} ({result.answered:,} answered)",
        f"clients: {result.clients:,}",
        f"keys under {prefix.decode()}" if prefix else "",
    )
    substitutions = document.parts(__package__, "model.css", row_search.SCRIPTS) | {
        "title": _text(f"{headline}: {source}" if source else headline),
        "verdict": result.verdict.value,
        "headline": headline,
        "summary": _text(" · ".join(filter(None, facts))),
        "sections": "\n".join(f"<section>{section}</section>" for section in sections),
    }
    return document.filled(document.resource(__package__, "model.html"), substitutions)


def _overview(history: ModelHistory, result: Result) -> Iterator[str]:
    """The warnings, and what became of the elements of a queue or a set."""
    for warning in (*history.warnings, *result.warnings):
        yield f'<p><b class="unknown">Warning:</b> {_text(warning)}</p>'
    if counts := describe_counts(result.keys):
        yield f"<p><b>Elements:</b> {_text(counts)}</p>"
    for fate, by_key in names_by_fate(result.keys).items():
        lines = [f"Key {quote(key)}: " * bool(key) + ", ".join(names) for key, names in by_key]
        listed = "".join(f'<p class="call">{_text(line)}</p>' for line in lines)
        yield f"<details><summary>All elements that were {fate}</summary>{listed}</details>"


def _key_section(history: ModelHistory, verdict: KeyVerdict, prefix: bytes) -> Iterator[str]:
    if verdict.key:
        yield f'<h2 class="{verdict.verdict.value}">Key {_text(quote(verdict.key.removeprefix(prefix)))}</h2>'
    sentence = verdict.sentence or f"These operations are {property_of(history)}."
    yield f"<p>{_text(sentence)}</p>"
    if (example := verdict.counterexample) is not None:
        if example.anomaly is not None:
            yield from _anomaly(example.anomaly)
        if example.order or example.anomaly is None:
            yield from _counterexample(history, verdict.key, example)
        yield _BARS_NOTE
    else:
        rows = _earliest(history, verdict.key, _ROWS_MAX, set(), "")
        yield _folded(f"Operations by start time ({len(rows):,} of {verdict.operations:,})", rows)


def _anomaly(anomaly: ElementAnomaly) -> Iterator[str]:
    def rows(steps: Sequence[Step]) -> list[_Row]:
        culprit = anomaly.calls[0]
        return [_Row("blocked" if step is culprit else "evidence", "", step) for step in by_start(steps)]

    yield "<h2>Calls that prove it</h2>"
    yield _steps(rows(anomaly.calls[:_PROOF_ROWS]))
    if more := anomaly.calls[_PROOF_ROWS:]:
        yield _folded(count_of(len(more), "more call"), rows(more))
    omitted = f" The proof has {count_of(anomaly.omitted_calls, 'further call')}." if anomaly.omitted_calls else ""
    yield f'<p class="note">The result of the red call is impossible, given the others.{omitted}</p>'
    if len(anomaly.elements) > 1:
        listed = ", ".join(anomaly.elements[:_ROWS_MAX])
        if len(anomaly.elements) > _ROWS_MAX:
            listed += f" and {len(anomaly.elements) - _ROWS_MAX:,} more"
        summary = f"The {len(anomaly.elements):,} elements concerned"
        yield f'<details><summary>{summary}</summary><p class="call">{_text(listed)}</p></details>'


def _counterexample(history: ModelHistory, key: bytes, example: Counterexample) -> Iterator[str]:
    first = len(example.order) - len(example.steps) + 1
    placed = [_Row("placed", f"{position:,}", step) for position, step in enumerate(example.steps, first)]
    blocked = [_Row("blocked", "cannot follow", step) for step in example.blocked[:_ROWS_MAX]]
    excluded = {*example.order, *(step.operation.number for step in example.blocked)}
    excluded.update(each.number for each in history.operations(key) if each.outcome == "failed")
    yield "<h2>Longest valid order</h2>"
    if earlier := placed[:-_CONTEXT_ROWS]:
        yield _folded(f"Steps {earlier[0].label} to {earlier[-1].label}", earlier)
    yield _steps([*placed[-_CONTEXT_ROWS:], *blocked, *_earliest(history, key, _CONTEXT_ROWS, excluded, "not placed")])
    yield (
        '<p class="note">The red operations could come next in real time, but the model rejects each of them. The bug '
        "may be in one of them or in an earlier step. Grey operations are not part of the order.</p>"
    )


def _earliest(history: ModelHistory, key: bytes, count: int, excluded: set[int], label: str) -> list[_Row]:
    operations = (each for each in history.operations(key) if each.number not in excluded)
    return [
        _Row("other", label, Step.describe(history.model, each, history.time_unit))
        for each in heapq.nsmallest(count, operations, key=lambda each: each.start)
    ]


def _folded(summary: str, rows: list[_Row]) -> str:
    return f"<details><summary>{summary}</summary>{_steps(rows)}</details>"


def _steps(rows: list[_Row]) -> str:
    # Bars are positioned by the rank of each time, so that a microsecond race stays visible beside a long call.
    times = {time for row in rows for time in (row.step.operation.start, row.step.operation.finish) if time is not None}
    ranks = {time: rank for rank, time in enumerate(sorted(times))}
    texts = [
        (label, name(step.operation.client), step.call, step.state or "", step.lines, step.time)
        for _, label, step in rows
    ]
    columns = [column for column in range(len(_COLUMNS)) if any(row[column] for row in texts)]
    lines = [f"<tr>{_cells('th', [*(_COLUMNS[column][0] for column in columns), 'Timeline'])}</tr>"]
    for (style, _, step), row in zip(rows, texts, strict=True):
        operation = step.operation
        finish = None if operation.outcome == "unknown" else operation.finish
        left = ranks[operation.start]
        right, kind = (len(ranks), "unanswered") if finish is None else (ranks[finish] + 0.5, "answered")
        bar = (
            f'<svg viewBox="0 0 {len(ranks)} 1" preserveAspectRatio="none" aria-hidden="true">'
            f'<rect class="{kind}" x="{left}" width="{right - left}" height="1"/></svg>'
        )
        cells = "".join(f'<td class="{_COLUMNS[column][1]}">{_text(row[column])}</td>' for column in columns)
        lines.append(f'<tr class="{style}" {_searchable(step)}>{cells}<td class="bar">{bar}</td></tr>')
    return '<table class="steps">' + "\n".join(lines) + "</table>"


def _searchable(step: Step) -> str:
    operation = step.operation
    state = "" if step.state is None else f"state after: {step.state}"
    return row_search.attributes(
        kind=operation.kind,
        client=operation.client,
        lines=(operation.number, *operation.lines),
        call=step.call,
        facts=(f"client {name(operation.client)}", step.lines, step.time, state),
    )


def _listing(title: str, headings: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    body = "\n".join(f"<tr>{_cells('td', row)}</tr>" for row in rows[:_ROWS_MAX])
    more = f'<p class="note">and {len(rows) - _ROWS_MAX:,} more</p>' if len(rows) > _ROWS_MAX else ""
    return f"<h2>{title}</h2><table><tr>{_cells('th', headings)}</tr>{body}</table>{more}"


def _cells(tag: str, texts: Iterable[str]) -> str:
    return "".join(f"<{tag}>{_text(text)}</{tag}>" for text in texts)


def _text(text: str) -> str:
    return escape(printable(text))
