"""Time and memory of `paxoskv check` on queues and sets with distinct elements, from Jepsen's EDN to the verdict.

Ten clients make the calls, of which 2% time out. Half of those take effect. The queue ends with a drain by each client,
and the sets with a read by each. One set only grows, and is read 20 times. The other has about 20 elements, and a third
of its calls are reads. A faulty object misbehaves once, nine tenths of the way through.
"""

import collections
import json
import os
import random
import subprocess
import sys
import tempfile
from collections.abc import Generator, Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any, Final

import click

from bench.measuring import Figures, command, show
from paxoskv.check import ModelOperation

WORKLOADS: Final = {
    "queue": ("queue", ("", "lost", "repeated", "overtaken")),
    "growing set": ("set", ("", "lost")),
    "set with removes": ("set", ("", "missed", "inconsistent")),
}
"""The model of each workload, and its faults. A fault is named after the anomaly that it causes."""
_SIZES: Final = (100_000, 1_000_000)
_CLIENTS: Final = 10
_TIMEOUT_SHARE: Final = 0.02
_GROWING_SET_READS: Final = 20
_SMALL_SET_SIZE: Final = 20
_MAXRSS_BYTES: Final = 1 if sys.platform == "darwin" else 1024

_Client = Generator[None, None, Any]
"""A generator that yields wherever another client may run."""


class _Run:
    """Clients that share one queue or set. The clock advances with every invocation and response."""

    def __init__(self, workload: str, calls: int, seed: int) -> None:
        self.operations: list[ModelOperation] = []
        self._workload = workload
        self._calls = calls
        self._rng = random.Random(seed)
        self._now = 0
        self._queue: collections.deque[int] = collections.deque()
        self._set: set[int] = set()
        self._newest = 0
        self._processes = list(range(_CLIENTS))

    def interleave(self, clients: list[_Client]) -> None:
        while clients:
            client = self._rng.choice(clients)
            if next(client, "ended"):
                clients.remove(client)

    def work(self, thread: int, calls: int, timeout_share: float) -> _Client:
        rng = self._rng
        while len(self.operations) < calls:
            element, times_out = self._now, rng.random() < timeout_share
            if self._workload == "queue":
                kind = rng.choice(("enqueue", "dequeue"))
            elif self._workload == "growing set":
                kind = "read" if rng.random() < _GROWING_SET_READS / self._calls else "add"
            elif rng.random() < 1 / 3:
                kind = "read"
            elif rng.random() < len(self._set) / (2 * _SMALL_SET_SIZE):
                # Two clients may remove the same element, and the newest add may still be under way.
                kind, element = "remove", rng.choice([self._newest, *(each for each in self._set if each >= 0)])
            else:
                kind, self._newest = "add", element
            yield from self.call(thread, kind, None if kind in ("dequeue", "read") else element, times_out=times_out)

    def call(self, thread: int, kind: str, element: int | None = None, *, times_out: bool = False) -> _Client:
        process, start = self._processes[thread], self._tick()
        yield
        result: Any = element
        if kind == "drain":
            result = []
            while self._queue:
                result.append(self._queue.popleft())
                yield
        elif not times_out or self._rng.random() < 0.5:
            result = self._apply(kind, element)
        yield
        outcome = "unknown" if times_out else "ok"
        self.operations.append(ModelOperation(start, process, kind, start, self._tick(), outcome, element, result))
        if times_out:  # As in Jepsen, the client continues as a new process.
            self._processes[thread] += _CLIENTS

    def _tick(self) -> int:
        self._now += 1
        return self._now

    def _apply(self, kind: str, element: Any) -> Any:
        if kind == "dequeue":
            return self._queue.popleft() if self._queue else None
        if kind == "read":
            return frozenset(self._set)
        {"enqueue": self._queue.append, "add": self._set.add, "remove": self._set.discard}[kind](element)
        return element

    def misbehave(self, fault: str) -> _Client:
        """Make calls that go wrong, while no other client runs."""
        first, second = -1, -2
        if self._workload == "queue":
            # Every unanswered dequeue that had no effect can explain one lost element.
            count = 1 + sum(each.outcome == "unknown" for each in self.operations) if fault == "lost" else 2
            for element in range(first, first - count, -1):
                yield from self.call(0, "enqueue", element)
            taken = [self._queue.pop() for _ in range(count)]
            self._queue += {"lost": [], "repeated": [first, first, second], "overtaken": taken}[fault]
            while self._queue:
                yield from self.call(0, "dequeue")
        elif fault == "inconsistent":
            # Both adds time out, and two concurrent reads each see only one of them.
            for element in (first, second):
                yield from self.call(0, "add", element, times_out=True)
            self._set -= {first, second}
            reads = [self.call(thread, "read") for thread in (0, 1)]
            for read in reads:
                next(read)
            for read, element in zip(reads, (first, second), strict=True):
                self._set.add(element)
                yield from read
                self._set.remove(element)
            self._set |= {first, second}
        else:
            yield from self.call(0, "add", first)
            self._set.remove(first)
            yield from self.call(0, "read")
            if fault == "missed":
                self._set.add(first)


def generate(workload: str, calls: int, fault: str = "", seed: int = 0) -> list[ModelOperation]:
    """About `calls` operations of one of the `WORKLOADS`."""
    run = _Run(workload, calls, seed)
    threads = range(_CLIENTS)
    run.interleave([run.work(thread, calls * 9 // 10, _TIMEOUT_SHARE) for thread in threads])
    run.interleave([run.misbehave(fault)] if fault else [])
    run.interleave([run.work(thread, calls, _TIMEOUT_SHARE) for thread in threads])
    run.interleave([run.call(thread, "drain" if workload == "queue" else "read") for thread in threads])
    return run.operations


def to_edn(operations: Iterable[ModelOperation]) -> Iterator[str]:
    """The lines of a Jepsen history."""

    def show_value(value: Any) -> str:
        if isinstance(value, frozenset | list):
            return ("[{}]" if isinstance(value, list) else "#{{{}}}").format(" ".join(map(str, value)))
        return "nil" if value is None else str(value)

    events = [(time, each) for each in operations for time in (each.start, each.finish or 0)]
    for time, each in sorted(events, key=lambda event: event[0]):
        kind = "invoke" if time == each.start else "ok" if each.answered else "info"
        value = show_value(each.result if kind == "ok" else each.argument)
        yield f"{{:time {time * 1000:.0f}, :type :{kind}, :process {each.client}, :f :{each.kind}, :value {value}}}\n"


def _check(model: str, path: Path, fault: str) -> dict[str, float]:
    """Check a file in a new process, whose peak memory is that of the check alone."""
    with tempfile.TemporaryFile("w+") as output:
        arguments = [sys.executable, "-m", "paxoskv", "check", "--json", "--model", model, str(path)]
        with subprocess.Popen(arguments, stdout=output) as process:
            _, status, usage = os.wait4(process.pid, 0)
            process.returncode = os.waitstatus_to_exitcode(status)
        output.seek(0)
        report = json.load(output)
    [key] = report["keys"]
    found = key["counterexample"]["anomaly"]["kind"] if "counterexample" in key else key["verdict"]
    if found != (fault or "ok"):
        raise click.ClickException(f"expected {fault or 'ok'}, got {found}: {key.get('sentence', '')}")
    return {
        "read_s": report["read_s"],
        "check_s": report["check_s"],
        "total_over_read": 1 + report["check_s"] / max(report["read_s"], 0.001),
        "peak_mb": usage.ru_maxrss * _MAXRSS_BYTES / 1e6,
    }


def _write(path: Path, workload: str, size: int, fault: str) -> None:
    with path.open("w") as file:
        file.writelines(to_edn(generate(workload, size, fault)))


def measure(quick: bool) -> Figures:
    figures: Figures = {}
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "history.edn")
        for workload, (model, faults) in WORKLOADS.items():
            for fault in faults:
                label = f"{workload}, {fault or 'valid'}"
                for size in (1000,) if quick else _SIZES:
                    click.echo(f"{label}: {size:,} calls", err=True)
                    # A child's peak memory starts at that of its parent, so the history is made in another process.
                    with ProcessPoolExecutor(1) as pool:
                        pool.submit(_write, path, workload, size, fault).result()
                    figures.setdefault(label, {})[f"{size:,}"] = _check(model, path, fault)
    return figures


def present(figures: Figures) -> None:
    show(figures, "Seconds to read the file, by number of calls", "read_s", 2)
    show(figures, "Seconds to check it", "check_s", 2)
    show(figures, "Time to the verdict, over the time to read", "total_over_read", 2)
    show(figures, "Peak memory, MB", "peak_mb", 0)


if __name__ == "__main__":
    command(__doc__, measure, present)()
