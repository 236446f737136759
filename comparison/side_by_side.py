"""`python -m comparison.side_by_side`: runs several systems at once, and loads each in turn for about a second.

`python -m comparison` measures one system at a time. On a machine whose speed changes within seconds, only samples
taken moments apart are comparable, so this program reports the median of the ratios within each round.
"""

import dataclasses
import shutil
import statistics
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final, NamedTuple

import click
from rich import box
from rich.console import Console
from rich.table import Table

from comparison.__main__ import Names
from comparison.install import BUILD
from comparison.systems import ALL as SYSTEMS
from paxoskv.tools.compare.load import Load, LoadFailed, Measurement
from paxoskv.tools.compare.modes import Leaderless, Raft, Spread
from paxoskv.tools.compare.processes import Missing
from paxoskv.tools.compare.system import Layout, System, node_folders

_FRESH_KEYS: Final = 1_000_000
_NODE_CPU: Final = "server_cpu_us"


class Question(NamedTuple):
    """A load, and the figure that is recorded for each system in each round."""

    load: Load
    figure: str
    """A key of the load generator's result. For keys that end in _ms or _us, lower is better."""
    title: str


QUESTIONS: Final[dict[str, Question]] = {
    "lonely": Question(Load(1), "p50_ms", "1 client, p50 ms"),
    "64": Question(Load(64), "ops_per_s", "64 clients, writes/s"),
    "256": Question(Load(256), "ops_per_s", "256 clients, writes/s"),
    "tail": Question(Load(256), "p99_ms", "256 clients, p99 ms"),
    "1000": Question(Load(1000), "ops_per_s", "1,000 clients, writes/s"),
    "fresh-64": Question(Load(64, distribution="sequential", keys=_FRESH_KEYS), "ops_per_s", "64, fresh keys"),
    "fresh-256": Question(Load(256, distribution="sequential", keys=_FRESH_KEYS), "ops_per_s", "256, fresh keys"),
    "reads": Question(Load(256, read_ratio=1.0), "ops_per_s", "256 clients, reads/s"),
}
_GENERATOR: Final = tuple(QUESTIONS)
# The same through the Python client.
for _tasks in (1, 16, 256):
    _load = Load(_tasks, driver="client")
    _inserts = dataclasses.replace(_load, distribution="sequential", keys=_FRESH_KEYS)
    QUESTIONS.update(
        {
            f"writes-{_tasks}": Question(_load, "ops_per_s", f"writes/s, {_tasks}"),
            f"inserts-{_tasks}": Question(_inserts, "ops_per_s", f"inserts/s, {_tasks}"),
            f"reads-{_tasks}": Question(dataclasses.replace(_load, read_ratio=1.0), "ops_per_s", f"reads/s, {_tasks}"),
            f"cpu-{_tasks}": Question(_load, _NODE_CPU, f"node µs/write, {_tasks}"),
        }
    )
# Transactions on two keys, as in the scenario "transfer".
for _name, _tasks, _keys in (("many", 64, 10_000), ("ten", 16, 10)):
    for _op in ("put", "rmw"):
        _load = Load(_tasks, keys=_keys, driver="client", transaction=True, fill=True, op=_op, prefix=f"{_op}-{_name}/")
        QUESTIONS[f"txn-{_op}-{_name}"] = Question(_load, "ops_per_s", f"{_op}/s, {_keys:,} keys")
        QUESTIONS[f"txn-{_op}-{_name}-tail"] = Question(_load, "p99_ms", f"{_op} p99 ms, {_keys:,} keys")
Figures = dict[str, dict[str, list[float]]]
"""One value per round, by question and then by system."""


def measure(
    systems: Mapping[str, System], names: Sequence[str], seconds: float, rounds: int, say: Callable[[str], None]
) -> Figures:
    """Run every load on every system, rotating the order of the systems each round. Raises LoadFailed."""
    found: Figures = {name: {system: [] for system in systems} for name in names}
    order = list(systems)
    for number in range(rounds):
        say(f"round {number + 1} of {rounds}")
        order = [*order[1:], order[0]]
        samples: dict[tuple[str, Load], Measurement] = {}  # Questions about the same load share a sample.
        for name in names:
            question = QUESTIONS[name]
            load = dataclasses.replace(question.load, seconds=seconds)
            if load.distribution == "sequential":
                load = dataclasses.replace(load, prefix=f"fresh-{name}-{number}/")
            for system in order:
                if (system, load) not in samples:
                    samples[system, load] = systems[system].drive(load)
                found[name][system].append(float(samples[system, load][question.figure] or 0))
    return found


def table(found: Figures) -> Table:
    """Tabulate the medians, with the median ratio to the first system in parentheses."""
    shown = Table(box=box.SIMPLE_HEAD)
    shown.add_column("")
    for name in found:
        shown.add_column(QUESTIONS[name].title, justify="right")
    systems = list(next(iter(found.values())))
    for system in systems:
        cells = []
        for name, by_system in found.items():
            ours, first = by_system[system], by_system[systems[0]]
            middle = statistics.median(ours)
            cell = f"{middle:,.2f}" if QUESTIONS[name].figure.endswith("_ms") else f"{middle:,.0f}"
            if system != systems[0]:
                # A short sample on a stalled machine can end without one completed operation.
                ratios = [a / b for a, b in zip(ours, first, strict=True) if b]
                cell += f" ({statistics.median(ratios):.2f})" if ratios else " (no ratio)"
            cells.append(cell)
        shown.add_row(system, *cells)
    return shown


def built(program: str) -> dict[str, type[System]]:
    """Return the systems of another paxoskv build, given as NAME=PYTHON."""
    name, _, python = program.partition("=")
    if not name or not shutil.which(python):
        raise click.BadParameter(f"{program!r} is not NAME=PYTHON, where PYTHON is the interpreter of that build")
    command = (python, "-P", "-m", "paxoskv")
    return {
        f"{name}:{kind.name}": type(kind.__name__, (kind,), {"program": command, "name": f"{name}-{kind.name}"})
        for kind in (Leaderless, Spread, Raft)
    }


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option(
    "--only",
    default="etcd,leaderless,raft",
    show_default=True,
    metavar="SYSTEM,...",
    help="Systems to measure. Ratios are relative to the first.",
)
@click.option(
    "--ask",
    type=Names(list(QUESTIONS)),
    default=",".join(_GENERATOR),
    metavar="NAME,...",
    help=f"Loads to run: {', '.join(QUESTIONS)}. The default is the first eight, which use a load generator.",
)
@click.option("--rounds", type=click.IntRange(1), default=5, show_default=True)
@click.option("--seconds", type=click.FloatRange(0.1), default=1.0, show_default=True, help="Length of one sample.")
@click.option(
    "--build",
    "builds",
    multiple=True,
    metavar="NAME=PYTHON",
    help="Add the paxoskv build that is installed for PYTHON, as the systems NAME:leaderless and NAME:raft.",
)
def main(only: str, ask: tuple[str, ...], rounds: int, seconds: float, builds: tuple[str, ...]) -> None:
    """Measure running systems alternately, and print each figure with its ratio to the first system's.

    \b
    Examples:
        python -m comparison.side_by_side
        python -m comparison.side_by_side --only etcd,leaderless-compiled --ask lonely,64 --rounds 9
        python -m comparison.side_by_side --only raft,leaderless --ask writes-16,inserts-16,reads-16,cpu-16
        python -m comparison.side_by_side --build before=../before/.venv/bin/python --only before:leaderless,leaderless
    """
    known = dict(SYSTEMS)
    known[Spread.name] = Spread
    for program in builds:
        known |= built(program)
    names = dict.fromkeys(Names(list(known)).convert(only, None, None))
    if not names or not ask:
        raise click.UsageError("--only needs at least one system, and --ask at least one load")
    BUILD.mkdir(parents=True, exist_ok=True)
    with ExitStack() as stack:
        systems: dict[str, System] = {}
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="side-", dir=BUILD)))
        try:
            for name in names:
                system = systems[name] = known[name]()
                system.install()
                stack.callback(system.stop)
                system.start(Layout(node_folders(folder / name, 3)))
                system.drive(Load(seconds=system.warmup_s, fill=True))
            found = measure(systems, ask, seconds, rounds, lambda text: print(text, file=sys.stderr, flush=True))
        except (Missing, LoadFailed) as error:
            raise click.ClickException(str(error)) from None
    Console(width=200, highlight=False).print(table(found))


if __name__ == "__main__":
    main()
