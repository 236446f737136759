"""Tables of results. A scenario declares their columns; each system that was measured gets a row."""

import statistics
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Literal, NamedTuple

from paxoskv.tools.compare.results import Point, Results
from paxoskv.tools.compare.series import Series


class Column(NamedTuple):
    """Selects one figure from the records that match a point."""

    label: str
    figure: str
    point: Point


@dataclass(frozen=True, slots=True)
class Table:
    """The declaration of a table and of its plot."""

    title: str
    """Includes the unit."""
    columns: Sequence[Column]
    plot: Literal["bars", "lines"] | None = None
    better: Literal["higher", "lower"] | None = None
    """Set if the table counts towards the verdict."""
    resolution: float = 0.0
    """Differences up to this size decide nothing."""


class Cell(NamedTuple):
    """One figure over all rounds."""

    median: float
    low: float
    high: float
    rounds: int

    @classmethod
    def of(cls, values: Sequence[float]) -> Cell | None:
        """Summarize the values, if there are any."""
        return cls(statistics.median(values), min(values), max(values), len(values)) if values else None

    @property
    def spread(self) -> str:
        """The range of the rounds, or nothing if they agree."""
        low, high = format_number(self.low), format_number(self.high)
        return "" if low == high else f"({low}\N{EN DASH}{high})"

    def __str__(self) -> str:
        return f"{format_number(self.median)} {self.spread}".rstrip()


class Row(NamedTuple):
    """One system's cells. None means not measured."""

    system: str
    title: str
    cells: list[Cell | None]
    series: list[Series]
    """The figures behind each cell."""


class FilledTable(NamedTuple):
    """A table with its figures."""

    table: Table
    rows: list[Row]

    @property
    def labels(self) -> list[str]:
        """The column headings."""
        return [column.label for column in self.table.columns]


def fill(results: Results, scenario: str, table: Table) -> FilledTable:
    """Look up a table's figures, leaving out empty rows and columns."""

    def cell(system: str, column: Column) -> Cell | None:
        return Cell.of(results.values(scenario, system, column.figure, **column.point))

    systems = results.systems(scenario)
    columns = [column for column in table.columns if any(cell(system, column) for system in systems)]
    rows = [
        Row(
            system,
            results.title(system),
            [cell(system, column) for column in columns],
            [Series.of(results, scenario, system, column.figure, **column.point) for column in columns],
        )
        for system in systems
    ]
    return FilledTable(replace(table, columns=columns), [row for row in rows if any(row.cells)])


def format_number(value: float) -> str:
    """Round to three significant digits."""
    rounded = float(f"{value:.3g}")
    return f"{rounded:,.0f}" if rounded >= 100 else f"{rounded:g}"


def count_of(count: int, noun: str) -> str:
    """Return text such as "1 client" or "1,000 clients"."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"
