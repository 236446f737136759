"""The report for a `TransactionHistory`: a page with one section per anomaly."""

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from paxoskv.check.history import Fault
from paxoskv.check.report import document, row_search
from paxoskv.check.report.transaction_drawing import draw, legend, to_html
from paxoskv.check.sentences import name, when
from paxoskv.check.transactions.history import Transaction, TransactionHistory
from paxoskv.check.transactions.result import Anomaly, TransactionResult
from paxoskv.check.transactions.text import describe_interval, describe_step, describe_weaker_level, label

_TRANSACTIONS_MAX: Final = 1000
"""Maximum number of transactions shown for one anomaly."""
_FAULTS_MAX: Final = 20
"""Maximum number of faults on one timeline."""
_FAULT_CHARACTERS_MAX: Final = 160
_UNFOLDED_ROWS_MAX: Final = 30
_OUTCOME_NAMES: Final = {"ok": "committed", "failed": "failed", "unknown": "unanswered"}


class _Bar(NamedTuple):
    style: str
    label: str
    time: str
    start: float
    finish: float
    """Infinite if the interval is open-ended."""
    attributes: str = ""
    """What the search box needs to find a transaction."""


def render(history: TransactionHistory, result: TransactionResult, source: str) -> str:
    """The whole page."""
    headline = result.headline[:1].upper() + result.headline[1:]
    sections = []
    if overview := "\n".join(_overview(history, result)):
        sections.append(f"<section>{overview}</section>")
    for number, anomaly in enumerate(result.anomalies, 1):
        body = "\n".join(_anomaly(history, anomaly, _anchor(number)))
        sections.append(f'<section id="{_anchor(number)}">{body}</section>')
    substitutions = document.parts(__package__, ("model.css", "transaction.css"), row_search.SCRIPTS) | {
        "title": to_html(f"{headline}: {source}" if source else headline),
        "verdict": result.verdict.value if result.confirmed or result.anomalies else "unknown",
        "headline": to_html(headline),
        "summary": to_html(_summary(history, result, source)),
        "sections": "\n".join(sections),
    }
    return document.filled(document.resource(__package__, "model.html"), substitutions)


def _summary(history: TransactionHistory, result: TransactionResult, source: str) -> str:
    outcomes = ", ".join(
        f"{count:,} {word}" for outcome, word in _OUTCOME_NAMES.items() if (count := result.outcomes.get(outcome))
    )
    facts = (
        source,
        f"model: {result.model}",
        f"consistency: {result.consistency}",
        f"transactions: {len(history):,}" + (f" ({outcomes})" if outcomes else ""),
        f"clients: {result.clients:,}",
    )
    return " · ".join(filter(None, facts))


def _overview(history: TransactionHistory, result: TransactionResult) -> Iterator[str]:
    """The reason, the warnings and the index."""
    if result.reason not in result.headline:
        yield f"<p>{to_html(result.reason[:1].upper() + result.reason[1:])}</p>"
    for sentence in describe_weaker_level(result):
        yield f"<p>{to_html(sentence)}</p>"
    for warning in dict.fromkeys((*history.warnings, *result.warnings)):
        yield f'<p class="warning"><b class="unknown">Warning:</b> {to_html(warning)}</p>'
    if len(result.anomalies) > 1:
        links = "".join(
            f'<li><a href="#{_anchor(number)}">{to_html(anomaly.name)}</a>{_count(anomaly)}</li>'
            for number, anomaly in enumerate(result.anomalies, 1)
        )
        yield f"<nav><h2>Anomalies</h2><ul>{links}</ul></nav>"


def _anchor(number: int) -> str:
    return f"anomaly-{number}"


def _count(anomaly: Anomaly) -> str:
    facts = []
    if anomaly.cycle:
        facts.append(f"cycle of {len(anomaly.cycle):,} transactions")
    if anomaly.count is not None:
        facts.append(f"{anomaly.count:,} {'occurrence' if anomaly.count == 1 else 'occurrences'}")
    return f' <span class="note">({", ".join(facts)})</span>' if facts else ""


def _anomaly(history: TransactionHistory, anomaly: Anomaly, anchor: str) -> Iterator[str]:
    yield f'<h2 class="illegal">{to_html(anomaly.name)}{_count(anomaly)}</h2>'
    yield f"<p>{to_html(anomaly.sentence)}</p>"
    for number, case in enumerate(anomaly.cases, 1):
        yield f"<h3>Case {number}</h3><p>{to_html(case.sentence)}</p>"
        yield from _figures(history, case, f"{anchor}-case-{number}")
    if not anomaly.cases:
        yield from _figures(history, anomaly, anchor)


def _figures(history: TransactionHistory, anomaly: Anomaly, anchor: str) -> Iterator[str]:
    transactions, cycle = anomaly.transactions[:_TRANSACTIONS_MAX], anomaly.cycle[:_TRANSACTIONS_MAX]
    if len(transactions) < len(anomaly.transactions):
        yield (
            f'<p class="note">Too large to draw. The first {len(transactions):,} of '
            f"{len(anomaly.transactions):,} transactions are listed.</p>"
        )
    elif transactions:
        yield f"<figure>{draw(transactions, cycle, anchor)}{legend(cycle) if cycle else ''}</figure>"
    if cycle:
        items = (f'<li id="{anchor}-{number}">{to_html(edge.sentence)}</li>' for number, edge in enumerate(cycle, 1))
        yield '<ol class="edges">' + "\n".join(items) + "</ol>"
    if transactions:
        yield from _timeline(history, transactions)


def _timeline(history: TransactionHistory, transactions: Iterable[Transaction]) -> Iterator[str]:
    bars = [_transaction_bar(each, history.time_unit) for each in sorted(transactions, key=lambda each: each.start)]
    faults = [
        fault
        for fault in history.faults
        if any(fault.start <= bar.finish and bar.start <= _finish(fault) for bar in bars)
    ]
    faults.sort(key=lambda fault: fault.start)
    bars += [_fault_bar(fault, history.time_unit) for fault in faults[:_FAULTS_MAX]]
    yield f"<details{' open' if len(bars) <= _UNFOLDED_ROWS_MAX else ''}><summary>Timeline</summary>"
    yield '<table class="timeline">' + "\n".join(_rows(bars)) + "</table>"
    if len(faults) > _FAULTS_MAX:
        yield f'<p class="note">The first {_FAULTS_MAX} of {len(faults):,} overlapping faults are shown.</p>'
    pale = " A pale bar has no known end." if any(bar.finish == math.inf for bar in bars) else ""
    yield f'<p class="note">Bars show order and overlap, not duration.{pale}</p></details>'


def _transaction_bar(transaction: Transaction, unit: str) -> _Bar:
    finish = math.inf if transaction.outcome == "unknown" or transaction.finish is None else transaction.finish
    title = f"{label(transaction)} by client {name(transaction.client)}"
    time = describe_interval(transaction, unit)
    attributes = row_search.attributes(
        kind=label(transaction),
        client=transaction.client,
        lines=(transaction.number,),
        call="; ".join(describe_step(step, transaction.outcome == "ok") for step in transaction.steps),
        facts=(title, time),
    )
    return _Bar("involved", title, time, transaction.start, finish, attributes)


def _fault_bar(fault: Fault, unit: str) -> _Bar:
    finish = _finish(fault)
    node = "" if fault.node is None else f" on node {name(fault.node)}"
    title = f"Fault: {fault.kind}{node}" + (f" ({fault.text})" if fault.text else "")
    if len(title) > _FAULT_CHARACTERS_MAX:
        title = f"{title[:_FAULT_CHARACTERS_MAX]}..."
    time = when(replace(fault, finish=None) if finish == math.inf else fault, unit)
    return _Bar("fault", title, time, fault.start, finish)


def _finish(fault: Fault) -> float:
    # Written so that NaN is open-ended too.
    return max(fault.start, fault.finish) if fault.finish is not None and fault.finish < math.inf else math.inf


def _rows(bars: Sequence[_Bar]) -> Iterator[str]:
    # Ranks keep a microsecond race visible beside a long fault, and need no arithmetic on the times.
    ranks = {time: rank for rank, time in enumerate(sorted({time for bar in bars for time in (bar.start, bar.finish)}))}
    for bar in bars:
        left = ranks[bar.start]
        right, kind = (len(ranks), "unanswered") if bar.finish == math.inf else (ranks[bar.finish] + 0.5, "answered")
        yield (
            f'<tr class="{bar.style}" {bar.attributes}><td>{to_html(bar.label)}</td><td>{to_html(bar.time)}</td>'
            f'<td><svg viewBox="0 0 {len(ranks)} 1" preserveAspectRatio="none" aria-hidden="true">'
            f'<rect class="{kind}" x="{left}" width="{right - left}" height="1"/></svg></td></tr>'
        )
