"""Runs benchmarks, and compares them with an earlier commit or a saved run. See bench/README.md.

\b
Examples:
    python -m bench.run                       # one table
    python -m bench.run --against main~3      # with ratios to an earlier commit, from interleaved runs
    python -m bench.run --only engine --details
    python -m bench.run --save before.json    # compare later with --against before.json
"""

import contextlib
import json
import os
import platform
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

import click
from rich import box
from rich.console import Console
from rich.table import Table

from bench import checker, engine, measuring, storage, wire

ALL: Final = {
    "engine": (engine.run, engine.show),
    "wire": (wire.run, wire.show),
    "storage": (storage.run, storage.show),
    "checker": (checker.run, checker.show),
}
REPOSITORY: Final = Path(__file__).parents[1]
Runs = list[dict[str, Any]]
"""Repeated runs of the same benchmarks, each in the format of --save."""


class Line(NamedTuple):
    """One line of the summary table."""

    benchmark: str
    row: str
    size: str
    figure: str
    unit: str


# By benchmark: rows (None: all of them), sizes (None: the last), the figure and its unit.
_CHOSEN: Final[list[tuple[str, list[str] | None, list[str] | None, str, str]]] = [
    ("engine", None, ["1", "64", "1000"], "all_us", "CPU us per operation"),
    (
        "wire",
        [
            f"{way} {what}"
            for what in ("puts, 64 bytes", "Proposals, 64 bytes", "Accepted")
            for way in ("pack", "parse")
        ],
        ["64"],
        "us",
        "CPU us per operation",
    ),
    ("storage", ["bare file", "journal"], ["1", "64", "1000"], "p50_ms", "ms per commit"),
    ("storage", ["each row"], ["16"], "row_ms", "ms per row of 16"),
    ("storage", ["journal alone", "folds and trims"], ["p50", "p99"], "tail_ms", "ms per commit of 64"),
    ("checker", None, None, "check_us", "CPU us per operation"),
]


def lines(document: dict[str, Any]) -> Iterator[Line]:
    """Yield the summary lines that a run has results for."""
    for benchmark, rows, sizes, figure, unit in _CHOSEN:
        found = document.get(benchmark, {})
        for row in found if rows is None else rows:
            cells = found.get(row, {})
            for size in list(cells)[-1:] if sizes is None else sizes:
                if figure in cells.get(size, {}):
                    yield Line(benchmark, row, size, figure, unit)


def value(document: dict[str, Any], line: Line) -> float | None:
    """Return a line's result, or None if it was not measured."""
    found = document.get(line.benchmark, {}).get(line.row, {}).get(line.size, {}).get(line.figure)
    return None if found is None else float(found)


def table(now: Runs, before: Runs, name: str) -> Table:
    """Tabulate the medians and, given earlier runs, the median of the per-round ratios."""
    shown = Table(box=box.SIMPLE_HEAD)
    for title in ("benchmark", "workload", "size", "figure"):
        shown.add_column(title, justify="left" if title in ("benchmark", "workload") else "right")
    if before:
        for title in (name, "ratio", "ratio by round"):
            shown.add_column(title, justify="right")
    shown.add_column("unit")
    last = ""
    for line in lines(now[0]):
        ours = [found for document in now if (found := value(document, line)) is not None]
        cells = [line.benchmark if line.benchmark != last else "", line.row, line.size, _show(statistics.median(ours))]
        last = line.benchmark
        if before:
            theirs = [found for document in before if (found := value(document, line)) is not None]
            # A saved file has one run, which is compared with every current run.
            theirs = theirs * len(ours) if len(theirs) == 1 else theirs
            ratios = [a / b for a, b in zip(ours, theirs, strict=False) if b]
            cells += [_show(statistics.median(theirs)) if theirs else "-"]
            cells += [f"{statistics.median(ratios):.2f}" if ratios else "-"]
            cells += [" ".join(f"{ratio:.2f}" for ratio in sorted(ratios))]
        shown.add_row(*cells, line.unit)
    return shown


def _show(figure: float) -> str:
    return f"{figure:,.0f}" if figure >= 100 else f"{figure:,.1f}" if figure >= 10 else f"{figure:,.2f}"


def measure(names: tuple[str, ...], quick: bool, details: bool) -> dict[str, Any]:
    """Run each benchmark once in this process."""
    machine = {
        "python": f"{platform.python_implementation()} {platform.python_version()}",
        "machine": platform.machine(),
        "processors": os.cpu_count(),
        "load": round(os.getloadavg()[0], 1),
        "quick": quick,
    }
    print(", ".join(f"{name}: {value}" for name, value in machine.items()), flush=True)
    measuring.tune_collector()
    found: dict[str, Any] = {"machine": machine}
    for name in names:
        run, show = ALL[name]
        found[name] = run(quick)
        if details:
            show(found[name])
    return found


def measure_in(folder: Path, names: tuple[str, ...], quick: bool) -> dict[str, Any]:
    """Run each benchmark of the checkout in `folder` in a new process, skipping those that it lacks."""
    found: dict[str, Any] = {}
    for name in names:
        with tempfile.TemporaryDirectory() as place:
            path = Path(place) / "figures.json"
            command = [sys.executable, "-m", "bench.run", "--only", name, "--json", str(path)]
            done = subprocess.run(
                command + ["--quick"] * quick, cwd=folder, capture_output=True, text=True, check=False
            )
            if done.returncode == 0:
                found |= json.loads(path.read_text())
            elif done.returncode != 2:
                raise click.ClickException(f"bench.{name} fails in {folder}: {done.stderr.strip()[-500:]}")
    return found


@contextlib.contextmanager
def checked_out(commit: str) -> Iterator[Path]:
    """Provide a temporary worktree of the commit."""
    known = _git("rev-parse", "--verify", "--quiet", f"{commit}^{{commit}}")
    if known.returncode:
        raise click.UsageError(f"--against {commit} is neither a saved run nor a commit of this repository")
    with tempfile.TemporaryDirectory(prefix="bench-") as place:
        folder = Path(place) / "tree"
        added = _git("worktree", "add", "--detach", "--quiet", str(folder), known.stdout.strip())
        if added.returncode:
            raise click.ClickException(f"git cannot check {commit} out: {added.stderr.strip()}")
        try:
            yield folder
        finally:
            _git("worktree", "remove", "--force", str(folder))


def _git(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(["git", "-C", str(REPOSITORY), *arguments], capture_output=True, text=True, check=False)


def interleaved(names: tuple[str, ...], quick: bool, commit: str, rounds: int) -> tuple[Runs, Runs]:
    """Measure this tree and the commit in ABBA order, so that changes in machine speed affect both alike."""
    now: Runs = []
    before: Runs = []
    with checked_out(commit) as folder:
        for number in range(rounds):
            print(f"round {number + 1} of {rounds}", file=sys.stderr, flush=True)
            pair = [(REPOSITORY, now), (folder, before)]
            for place, into in pair if number % 2 == 0 else pair[::-1]:
                into.append(measure_in(place, names, quick))
    return now, before


@click.command(help=__doc__)
@click.option("--only", type=click.Choice(list(ALL)), multiple=True, help="Run only this benchmark. May be repeated.")
@click.option("--quick", is_flag=True, help="Run one short round as a smoke test.")
@click.option("--details", is_flag=True, help="Also print each benchmark's detailed tables.")
@click.option("--save", "--json", "path", type=click.Path(path_type=Path), help="Also write all results to this file.")
@click.option("--against", metavar="COMMIT|FILE", help="Show ratios to this commit, or to a file written by --save.")
@click.option("--rounds", type=click.IntRange(1), default=3, show_default=True, help="Rounds with --against COMMIT.")
def main(
    only: tuple[str, ...], quick: bool, details: bool, path: Path | None, against: str | None, rounds: int
) -> None:
    names = only or tuple(ALL)
    before: Runs = []
    if against is not None and not Path(against).is_file():
        now, before = interleaved(names, quick, against, rounds)
    else:
        now = [measure(names, quick, details)]
        if against is not None:
            try:
                before = [json.loads(Path(against).read_text())]
            except ValueError as error:
                raise click.UsageError(f"{against} was not written by --save: {error}") from None
    console = Console(width=max(120, Console().width), highlight=False)
    console.print(table(now, before, against or ""))
    if against is not None and len(before) == 1:
        console.print("These ratios compare single runs, so they include changes in machine speed.")
    if path is not None:
        path.write_text(json.dumps(now[-1], indent=1))


if __name__ == "__main__":
    main()
