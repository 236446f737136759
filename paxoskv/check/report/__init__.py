"""Writes a history and its violations as one self-contained HTML file.

The key-value report is page.html with inlined styles, scripts, a JSON summary and compressed `chunks` of operations,
which the browser unpacks on demand. Its content security policy blocks network requests and all other scripts.
`model_page` renders the report for a `ModelHistory`, and `transaction_page` the one for a `TransactionHistory`.
"""

import html
import json
import math
import os
from typing import Any, Final, TextIO, overload

from paxoskv.check.history import KINDS, OUTCOMES, Fault, History
from paxoskv.check.model.model import ModelHistory
from paxoskv.check.models import property_of
from paxoskv.check.report import document, model_page, transaction_page
from paxoskv.check.report.chunks import Chunks, KeyLocation, text_of
from paxoskv.check.report.key_prefix import common_prefix
from paxoskv.check.sentences import describe, printable, quote
from paxoskv.check.transactions.history import TransactionHistory
from paxoskv.check.transactions.result import TransactionResult
from paxoskv.check.verdict import KeyVerdict, Result, Verdict

OPERATIONS_MAX: Final = 500_000
"""Maximum number of operations in a report. A browser still pans and zooms through this many smoothly."""
KEYS_MAX: Final = 20_000
"""Maximum number of keys in a report."""
FAULTS_MAX: Final = 2_000

_SCRIPTS: Final = (
    "text.js",
    "data.js",
    "lanes.js",
    "paint.js",
    "view.js",
    "timeline.js",
    "page.js",
    "tip.js",
    "query.js",
    "search.js",
    "hands.js",
    "start.js",
)
_HEADLINES: Final = {
    Verdict.OK: "Linearizable",
    Verdict.ILLEGAL: "Not linearizable",
    Verdict.UNKNOWN: "Unknown",
}
_COLOURS: Final = {Verdict.OK: "#2e7d4f", Verdict.ILLEGAL: "#cf222e", Verdict.UNKNOWN: "#b7791f"}
_WORST_FIRST: Final = (Verdict.ILLEGAL, Verdict.UNKNOWN, Verdict.OK)
# Maximum number of explanations shown in browsers without JavaScript.
_SENTENCES_MAX: Final = 50


@overload
def write_html(
    path: str | os.PathLike[str],
    history: History | ModelHistory,
    result: Result,
    *,
    source: str = "",
    operations_max: int = OPERATIONS_MAX,
) -> None: ...


@overload
def write_html(
    path: str | os.PathLike[str], history: TransactionHistory, result: TransactionResult, *, source: str = ""
) -> None: ...


def write_html(
    path: str | os.PathLike[str],
    history: History | ModelHistory | TransactionHistory,
    result: Result | TransactionResult,
    *,
    source: str = "",
    operations_max: int = OPERATIONS_MAX,
) -> None:
    """Write a report on a checked history, as one self-contained HTML file.

    Args:
        path: The file to create or overwrite.
        history: The history that was checked.
        result: What `check()` or `check_transactions()` returned for it.
        source: A label for the history, such as the name of its file.
        operations_max: The number of operations to include from a `History`. Beyond it, the report keeps those near
            violations, and always the witnesses. Reports on other histories have fixed limits instead.

    Raises:
        OSError: The file cannot be written.
        TypeError: `result` is for another kind of history.
    """
    if isinstance(history, TransactionHistory):
        if not isinstance(result, TransactionResult):
            raise _mismatch(history, result, "TransactionResult of check_transactions(history)")
        with _create(path) as target:
            target.write(transaction_page.render(history, result, source))
        return
    if not isinstance(result, Result):
        raise _mismatch(history, result, "Result of check(history)")
    with _create(path) as target:
        if isinstance(history, ModelHistory):
            words = {Verdict.OK: property_of(history).capitalize(), Verdict.ILLEGAL: f"Not {property_of(history)}"}
            headline = (_HEADLINES | words)[result.verdict]
            target.write(model_page.render(history, result, _ranked(result), headline, source))
        else:
            _write(target, history, result, source, operations_max)


def _mismatch(history: object, result: object, expected: str) -> TypeError:
    return TypeError(f"the report for a {type(history).__name__} needs the {expected}, not {type(result).__name__}")


def _create(path: str | os.PathLike[str]) -> TextIO:
    return open(path, "w", encoding="utf-8", newline="\n")


def _write(target: TextIO, history: History, result: Result, source: str, operations_max: int) -> None:
    headline = _HEADLINES[result.verdict]
    page = document.resource(__name__, "page.html")
    head, chunks_marker, rest = page.partition("{{chunks}}")
    middle, data_marker, tail = rest.partition("{{data}}")
    assert chunks_marker, "page.html has a placeholder for the operations"
    assert data_marker, "page.html has a placeholder for the data"
    warnings = "".join(
        f"<p><b>Warning:</b> {html.escape(printable(each))}</p>" for each in (*history.warnings, *result.warnings)
    )
    substitutions = document.parts(__name__, "page.css", _SCRIPTS) | {
        "title": html.escape(f"{headline}: {source}" if source else headline),
        "colour": _COLOURS[result.verdict].replace("#", "%23"),
        "headline": html.escape(headline),
        "warnings": f'<div id="warnings" role="alert">{warnings}</div>' if warnings else "",
        "sentences": "\n".join(
            f"<li>{html.escape(f'{_name(each.key)}: {each.sentence}')}</li>"
            for each in _ranked(result)[:_SENTENCES_MAX]
            if each.sentence
        ),
    }
    target.write(document.filled(head, substitutions))
    chunks = Chunks(history, operations_max, len(result.violations))
    listed: list[tuple[KeyVerdict, KeyLocation | None]] = []
    for verdict in _ranked(result)[:KEYS_MAX]:
        listed.append((verdict, chunks.add(verdict)))
        _write_chunks(target, chunks.take())
    chunks.finish()
    _write_chunks(target, chunks.take())
    target.write(document.filled(middle, substitutions))
    # Inside a script element, only "<" is special to the HTML parser.
    data = json.dumps(_data(history, result, source, listed, chunks), separators=(",", ":"), allow_nan=False)
    target.write(data.replace("<", "\\u003c"))
    target.write(document.filled(tail, substitutions))


def _write_chunks(target: TextIO, encoded: list[bytes]) -> None:
    for chunk in encoded:
        target.write(f'<script type="text/plain" class="chunk">{chunk.decode("ascii")}</script>\n')


def _data(
    history: History,
    result: Result,
    source: str,
    listed: list[tuple[KeyVerdict, KeyLocation | None]],
    chunks: Chunks,
) -> dict[str, Any]:
    """The `report` object of data.js."""
    faults = sorted((fault for fault in history.faults if math.isfinite(fault.start)), key=lambda fault: fault.start)
    if chunks.origin:
        source = f"{source} (timeline relative to {chunks.origin})".lstrip()
    return {
        "source": source,
        "verdict": result.verdict.value,
        "operations": result.operations,
        "operations_shown": chunks.rows,
        "clients": result.clients,
        "key_prefix": common_prefix(each.key for each in result.keys),
        "keys_all": len(result.keys),
        "keys_wrong": len(result.violations),
        "keys_unknown": sum(each.verdict is Verdict.UNKNOWN for each in result.keys),
        "seconds": result.seconds,
        "outcomes": result.outcomes,
        "ways": result.ways,
        "time_unit": history.time_unit,
        "number_unit": history.number_unit,
        "notation": history.notation,
        "kinds": KINDS,
        "outcome_names": OUTCOMES,
        "client_names": chunks.clients,
        "faults": [_fault(fault, chunks.origin) for fault in faults[:FAULTS_MAX]],
        "faults_all": len(faults),
        "keys": [_key(history, verdict, rows) for verdict, rows in listed],
    }


def _fault(fault: Fault, origin: int) -> dict[str, Any]:
    return {
        "kind": fault.kind,
        "start": fault.start - origin,
        "finish": fault.finish - origin if fault.finish is not None and math.isfinite(fault.finish) else None,
        "node": None if fault.node is None else str(fault.node),
        "text": fault.text,
    }


def _key(history: History, verdict: KeyVerdict, rows: KeyLocation | None) -> dict[str, Any]:
    fields: dict[str, Any] = {
        "name": text_of(verdict.key, 1024),
        "verdict": verdict.verdict.value,
        "way": verdict.way.value,
        "why": verdict.why,
        "operations": verdict.operations,
    }
    if verdict.states:
        fields["states"] = verdict.states
    if verdict.sentence:
        fields["sentence"] = verdict.sentence
    initial, version = history.initial.get(verdict.key, (None, None))
    if initial is not None:
        fields["initial"] = quote(initial, history.notation) + (f" at version {version}" if version else "")
    if rows is not None:
        fields |= {"chunk": rows.chunk, "offset": rows.offset, "rows": rows.count}
    if verdict.witness:
        witness_rows = [-1] * len(verdict.witness) if rows is None else rows.witness
        fields["witness"] = [
            {"row": row, "text": describe(operation, history.time_unit, history.notation)}
            for operation, row in zip(verdict.witness, witness_rows, strict=True)
        ]
    return fields


def _ranked(result: Result) -> list[KeyVerdict]:
    """Violations first, then undecided keys."""
    return sorted(result.keys, key=lambda each: _WORST_FIRST.index(each.verdict))


def _name(key: bytes) -> str:
    return quote(key) if key else "the only key"
