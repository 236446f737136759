"""Measurement and output helpers. Benchmarks run in interleaved rounds and report medians."""

import gc
import json
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

import click
from rich import box
from rich.console import Console
from rich.table import Table

from paxoskv.cli.streams import repair_standard_streams

BATCHES: Final = (1, 16, 64, 256, 1000)
"""Batch sizes: the operations in one driver iteration or one frame."""

Figures = dict[str, dict[str, dict[str, float]]]
"""Results by row (the workload), column (often the batch size) and metric. A metric's name ends with its unit."""


def interleave[T](measurements: Mapping[str, Callable[[], T]], rounds: int) -> dict[str, list[T]]:
    """Run each measurement once per round, so that changes in machine speed affect all of them alike."""
    found: dict[str, list[T]] = {name: [] for name in measurements}
    for _ in range(rounds):
        for name, measure in measurements.items():
            found[name].append(measure())
    return found


def median_ratio(first: Sequence[float], second: Sequence[float]) -> float:
    """Return the median of the per-round ratios. Rounds often differ more than the two series do."""
    return statistics.median(a / b for a, b in zip(first, second, strict=True))


def cpu_us(action: Callable[[], object], calls: int) -> float:
    """Return the CPU microseconds per call, which other processes barely affect."""
    began = time.process_time()
    for _ in range(calls):
        action()
    return (time.process_time() - began) * 1e6 / calls


def calls_for(action: Callable[[], object], seconds: float) -> int:
    """Return the number of calls that takes about `seconds`."""
    calls = 1
    while (taken := cpu_us(action, calls) * calls / 1e6) < seconds / 4:
        calls *= 4
    return max(1, int(calls * seconds / taken))


def tune_collector() -> None:
    """Configure garbage collection like a node: freeze existing objects and collect rarely."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(100_000, 50, 100)


def show(figures: Figures, title: str, name: str, digits: int = 1) -> None:
    """Print one metric as a table, without the rows and columns that lack it."""
    rows = {label: {size: cell[name] for size, cell in row.items() if name in cell} for label, row in figures.items()}
    rows = {label: row for label, row in rows.items() if row}
    columns = dict.fromkeys(size for row in rows.values() for size in row)
    table = Table(box=box.SIMPLE_HEAD)
    table.add_column("")
    for column in columns:
        table.add_column(column, justify="right")
    for label, row in rows.items():
        table.add_row(label, *[f"{row[column]:,.{digits}f}" if column in row else "" for column in columns])
    # Without a width, rich wraps redirected output at 80 columns.
    console = Console(width=120, highlight=False)
    console.print(f"\n[bold]{title}")
    console.print(table)


def command(doc: str, measure: Callable[..., Figures], present: Callable[[Figures], None]) -> click.Command:
    """Build a benchmark's command line. `measure` receives --quick, and any options added later by keyword."""

    @click.command(help=doc)
    @click.option("--quick", is_flag=True, help="Run one short round as a smoke test.")
    @click.option("--json", "path", type=click.Path(path_type=Path), help="Also write the results to this file.")
    def main(quick: bool, path: Path | None, **options: object) -> None:
        repair_standard_streams()
        tune_collector()
        figures = measure(quick, **options)
        present(figures)
        if path is not None:
            path.write_text(json.dumps(figures, indent=1))

    return main
