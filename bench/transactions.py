"""CPU time and peak memory of `paxoskv check` on EDN histories like Elle's, including reading the file.

Ten clients run transactions of one to four steps on ten keys. A key is replaced after 32 or 256 writes. In the
histories with anomalies, one read in a hundred misses the latest write. It takes about five minutes.
"""

import os
import random
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import click

from bench.measuring import Figures, command, show

_SIZES: Final = (25_000, 50_000, 100_000, 200_000)
_WORKLOADS: Final = (("list-append", 32), ("list-append", 256), ("rw-register", 32))
"""The model, and the writes per key."""
_CLIENTS: Final = 10
_KEYS: Final = 10
_STALE_RATE: Final = 0.01
_MAXRSS_BYTES: Final = 1 if sys.platform == "darwin" else 1024


def generate(model: str, transactions: int, writes_per_key: int, stale_rate: float) -> Iterator[str]:
    """Yield the lines of a history. Each transaction takes effect at one moment between its two lines."""
    rng = random.Random(0)
    write = ":append" if model == "list-append" else ":w"
    keys = list(range(_KEYS))
    issued: dict[int, int] = {}
    stored: dict[int, list[str]] = {}

    def plan_step() -> tuple[str, int, str]:
        slot = rng.randrange(_KEYS)
        key = keys[slot]
        if rng.random() < 0.5:
            return ":r", key, "nil"
        issued[key] = issued.get(key, 0) + 1
        if issued[key] == writes_per_key:
            keys[slot] += _KEYS
        return write, key, str(issued[key])

    def execute(steps: list[tuple[str, int, str]]) -> Iterator[tuple[str, int, str]]:
        accessed = [key for _, key, _ in steps]
        for kind, key, value in steps:
            values = stored.setdefault(key, [])
            if kind != ":r":
                values.append(value)
            elif seen := values[:-1] if rng.random() < stale_rate and accessed.count(key) == 1 else values:
                value = f"[{' '.join(seen)}]" if model == "list-append" else seen[-1]
            yield kind, key, value

    def client(share: int) -> Iterator[tuple[str, list[tuple[str, int, str]]]]:
        """Yield each event's type and steps. The type is empty for the moment of execution."""
        for _ in range(share):
            steps = [plan_step() for _ in range(rng.randint(1, 4))]
            yield ":invoke", steps
            outcome = rng.choices((":ok", ":fail", ":info"), (94, 5, 1))[0]
            commits = outcome == ":ok" or (outcome == ":info" and rng.random() < 0.5)
            results = list(execute(steps)) if commits else steps
            yield "", []
            yield outcome, results if outcome == ":ok" else steps

    running = {process: client(len(range(process, transactions, _CLIENTS))) for process in range(_CLIENTS)}
    index = 0
    while running:
        process = rng.choice(list(running))
        kind, steps = next(running[process], (None, []))
        if kind is None:
            del running[process]
        elif kind:
            value = " ".join(f"[{step} {key} {argument}]" for step, key, argument in steps)
            fields = f":index {index}, :time {index * 1000}, :type {kind}, :process {process}"
            yield f"{{{fields}, :f :txn, :value [{value}]}}\n"
            index += 1
            if kind == ":info":
                # As in Jepsen, a client whose transaction went unanswered continues as a new process.
                running[process + _CLIENTS] = running.pop(process)


def _check(model: str, path: Path, expected_code: int) -> dict[str, float]:
    """Check a file in a new process, and return that process's use of resources."""
    with tempfile.TemporaryFile("w+") as output:
        arguments = [sys.executable, "-m", "paxoskv", "check", "--model", model, str(path)]
        with subprocess.Popen(arguments, stdout=output, stderr=output) as process:
            _, status, usage = os.wait4(process.pid, 0)
            process.returncode = os.waitstatus_to_exitcode(status)
        output.seek(0)
        text = output.read()
    # A crash exits with the same code as an anomaly.
    if process.returncode != expected_code or "Traceback" in text:
        raise click.ClickException(f"expected exit code {expected_code}, got {process.returncode}:\n{text}")
    return {"cpu_s": usage.ru_utime + usage.ru_stime, "peak_mb": usage.ru_maxrss * _MAXRSS_BYTES / 1e6}


def measure(quick: bool) -> Figures:
    figures: Figures = {}
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "history.edn")
        for model, writes_per_key in _WORKLOADS:
            for stale_rate in (0, _STALE_RATE):
                label = f"{model}, {writes_per_key} writes per key, {'anomalies' if stale_rate else 'valid'}"
                for size in (2000,) if quick else _SIZES:
                    click.echo(f"{label}: {size:,} transactions", err=True)
                    with path.open("w") as file:
                        file.writelines(generate(model, size, writes_per_key, stale_rate))
                    figures.setdefault(label, {})[f"{size:,}"] = _check(model, path, 1 if stale_rate else 0)
    return figures


def present(figures: Figures) -> None:
    show(figures, "CPU time by number of transactions, s", "cpu_s")
    show(figures, "Peak memory by number of transactions, MB", "peak_mb", 0)


if __name__ == "__main__":
    command(__doc__, measure, present)()
