"""The report as text. The conclusion comes last, where it stays on the screen."""

from collections.abc import Sequence

from rich import box
from rich.console import Console
from rich.table import Column, Table
from rich.text import Text

from paxoskv.tools.compare.report import conclusion, content, verdict
from paxoskv.tools.compare.report.content import Section
from paxoskv.tools.compare.results import Results


def render(console: Console, results: Results, sections: Sequence[Section], *, with_details: bool = True) -> None:
    """Print the report. The details are also printed if nothing that the conclusion needs was measured."""
    console.print(Text(content.describe_run(results)))
    lines = conclusion.of_modes(results)
    if with_details or not lines:
        _render_details(console, sections)
    elif failed := [
        f"{each.scenario.title}: {note}"
        for each in sections
        for note in content.failed_calls(results, each.scenario.name)
    ]:
        console.print("", Text("\n".join(failed)))
    if lines:
        console.print(Text(f"\n{conclusion.TITLE}", "bold"), Text(conclusion.explain(results, lines), "dim"), sep="\n")
        table = Table(box=box.SIMPLE_HEAD, show_edge=False, pad_edge=False, padding=(0, 0, 0, 1))
        for heading in conclusion.HEAD:
            table.add_column(heading, justify="left" if heading in conclusion.HEAD[:2] else "right")
        for row in conclusion.rows(lines):
            table.add_row(*row)
        console.print("", table)
        if not with_details:
            console.print(Text("\nFor all figures and their methods, run with --details, --html or --json.", "dim"))
    for warning in content.warnings(results):
        console.print(Text(f"\n{warning}", "bold"))


def _render_details(console: Console, sections: Sequence[Section]) -> None:
    for scenario, tables, notes in sections:
        console.print(Text(f"\n{scenario.title}", "bold"), Text(" ".join([scenario.method, *notes]), "dim"), sep="\n")
        for filled in tables:
            columns = [Column(row.title, justify="right") for row in filled.rows]
            table = Table(Column(filled.table.title, width=30), *columns, box=box.SIMPLE_HEAD, show_edge=False)
            for index, label in enumerate(filled.labels):
                table.add_row(label, *[str(row.cells[index] or "") for row in filled.rows])
            console.print("", table)
    if summary := verdict.summary(sections):
        console.print(Text("\nAll comparisons", "bold"), Text(summary.rule, "dim"), sep="\n")
        # A figure's title gets a row of its own, because three columns would wrap on 80 characters.
        table = Table(summary.head[0], Column(summary.head[-1], no_wrap=True), box=box.SIMPLE_HEAD, show_edge=False)
        for subject, label, ratio in summary.rows:
            if subject:
                table.add_row(Text(subject, "bold"))
            table.add_row(Text(f"  {label}"), ratio)
        console.print("", table)
