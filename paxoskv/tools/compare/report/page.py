"""The report as one HTML file, without scripts or external resources."""

from collections.abc import Iterable, Sequence
from html import escape
from typing import Final

from paxoskv.tools.compare.report import conclusion, content, svg, verdict
from paxoskv.tools.compare.report.content import Section
from paxoskv.tools.compare.results import Results
from paxoskv.tools.compare.tables import FilledTable, format_number

_HEAD: Final = """<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>paxoskv: Paxos compared with Raft</title>
<style>
body { font: 15px/1.5 system-ui, sans-serif; color: #222; background: white;
  max-width: 800px; margin: 2em auto; padding: 0 1em }
h2 { margin-top: 1.6em; border-bottom: 1px solid #ccc }
figure { margin: 1.5em 0; overflow-x: auto }
svg { max-width: 100%; min-width: 520px }
table { border-collapse: collapse; width: 100%; font-variant-numeric: tabular-nums }
caption { text-align: left; font-weight: bold; padding: .3em .6em }
th, td { padding: .3em .6em; border-bottom: 1px solid #e3e3e3; text-align: right; font-weight: normal }
th:first-child, .text th:nth-child(2) { text-align: left }
small { color: #666 }
</style>
<h1>Paxos compared with Raft</h1>"""


def render(results: Results, sections: Sequence[Section]) -> str:
    """Return the page."""
    parts = [_HEAD]
    opening = {"Warning": content.warnings(results), "Not measured": content.problems(results)}
    for heading, lines in opening.items():
        if lines:
            parts += [_element("h2", heading), f"<ul>{_elements('li', lines)}</ul>"]
    if found := conclusion.of_modes(results):
        parts += [_element("h2", conclusion.TITLE), _element("p", conclusion.explain(results, found))]
        parts.append(_text_table(conclusion.HEAD, conclusion.rows(found)))
    for scenario, tables, notes in sections:
        parts += [_element("h2", scenario.title), _elements("p", [scenario.method, *notes])]
        for filled in tables:
            plot = svg.plot(filled, list(results.about["systems"])) if filled.table.plot else ""
            parts.append(f"<figure>{plot}{_table(filled)}</figure>")
    if summary := verdict.summary(sections):
        parts += [
            _element("h2", "All comparisons"),
            _element("p", summary.rule),
            _text_table(summary.head, summary.rows),
        ]
    parts += [_element("h2", "Method"), _element("p", f"{results.about['began']}. {content.describe_run(results)}")]
    return "\n".join([*parts, "</html>\n"])


def _text_table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Format a table whose first two columns describe the row."""
    lines = [_elements("th", head), *[_elements("th", row[:2]) + _elements("td", row[2:]) for row in rows]]
    return f"""<figure><table class="text">{"".join(f"<tr>{line}</tr>" for line in lines)}</table></figure>"""


def _table(filled: FilledTable) -> str:
    caption = "" if filled.table.plot else _element("caption", filled.table.title)
    rows = [_elements("th", ["", *filled.labels])]
    for row in filled.rows:
        cells = [f"{format_number(cell.median)} <small>{cell.spread}</small>" if cell else "" for cell in row.cells]
        rows.append(_element("th", row.title) + "".join(f"<td>{cell}</td>" for cell in cells))
    return f"<table>{caption}{''.join(f'<tr>{row}</tr>' for row in rows)}</table>"


def _element(tag: str, text: str) -> str:
    return f"<{tag}>{escape(text)}</{tag}>"


def _elements(tag: str, texts: Iterable[str]) -> str:
    return "".join(_element(tag, text) for text in texts)
