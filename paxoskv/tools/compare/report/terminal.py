"""The report as text. The verdict comes last, where it stays on the screen."""

from collections.abc import Sequence

from rich import box
from rich.console import Console
from rich.table import Column, Table
from rich.text import Text

from paxoskv.tools.compare.report import content, verdict
from paxoskv.tools.compare.report.content import Section
from paxoskv.tools.compare.results import Results


def render(console: Console, results: Results, sections: Sequence[Section]) -> None:
    """Print the report."""
    console.print(Text(content.describe_run(results)))
    for scenario, tables, notes in sections:
        console.print(Text(f"\n{scenario.title}", "bold"), Text(" ".join([scenario.method, *notes]), "dim"), sep="\n")
        for filled in tables:
            columns = [Column(row.title, justify="right") for row in filled.rows]
            table = Table(Column(filled.table.title, width=30), *columns, box=box.SIMPLE_HEAD, show_edge=False)
            for index, label in enumerate(filled.labels):
                table.add_row(label, *[str(row.cells[index] or "") for row in filled.rows])
            console.print("", table)
    if summary := verdict.summary(sections):
        console.print(Text("\nSummary", "bold"), Text(summary.rule, "dim"), sep="\n")
        # A figure's title gets a row of its own, because three columns would wrap on 80 characters.
        table = Table(summary.head[0], Column(summary.head[-1], no_wrap=True), box=box.SIMPLE_HEAD, show_edge=False)
        for subject, label, ratio in summary.rows:
            if subject:
                table.add_row(Text(subject, "bold"))
            table.add_row(Text(f"  {label}"), ratio)
        console.print("", table)
    for warning in content.warnings(results):
        console.print(Text(f"\n{warning}", "bold"))
