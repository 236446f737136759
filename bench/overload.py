"""What a spike to three times the capacity does to a cluster. Linux only.

A load generator on the same machine cannot outrun healthy nodes, so all nodes run for 15 ms in every 100, as under a
CPU quota. The capacity is the rate of 256 tasks that wait for their results. One client then writes at half of that
rate, and a second one adds the spike. Goodput is the successes of both during the spike, as a share of the capacity.
The recovery ends with the last call of the first client that fails, or takes twice as long as any before the spike.

etcd's errors count as refusals if they say "too many requests", and as unknown outcomes otherwise. Calls that a load
generator never sends, because it has too many in flight, count as neither.
"""

import contextlib
import statistics
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

import click

from bench.clusters import MODES, running
from bench.measuring import Figures, command, interleave, show
from comparison.systems.etcd import Etcd
from paxoskv.core.errors import NotReached, Overloaded, Unavailable
from paxoskv.tools.compare.load import Load, Measurement
from paxoskv.tools.compare.system import System

SIZES: Final = {"64 B": 64, "4 KiB": 4096}
SYSTEMS: Final[dict[str, Callable[[], System]]] = {**MODES, "etcd": Etcd}
_NOT_SENT: Final = "not-sent"
_RUNNING_S: Final = 0.015
_STOPPED_S: Final = 0.085
_STEADY_SHARE: Final = 0.5
_SPIKE_TIMES: Final = 3.0
_LOAD: Final = Load(256, keys=10_000, driver="client", timeline=True)


@contextlib.contextmanager
def _throttled(system: System) -> Iterator[None]:
    has_ended = threading.Event()

    def throttle() -> None:
        while not has_ended.wait(_RUNNING_S):
            for node in system.nodes:
                system.pause(node)
            time.sleep(_STOPPED_S)
            for node in system.nodes:
                system.resume(node)

    thread = threading.Thread(target=throttle)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()


def _run_spike(name: str, size: int, quick: bool) -> dict[str, float]:
    calm_s, spike_s, after_s = (2.0, 3.0, 4.0) if quick else (4.0, 20.0, 8.0)
    load = replace(_LOAD, value_size=size)
    with running(SYSTEMS[name]()) as system, contextlib.ExitStack() as stack:
        system.drive(replace(load, seconds=0.1, fill=True))
        stack.enter_context(_throttled(system))
        capacity = max(system.drive(replace(load, seconds=calm_s, warmup_s=1.0))["ops_per_s"], 1.0)
        steady = system.start_load(replace(load, rate=_STEADY_SHARE * capacity, seconds=calm_s + spike_s + after_s))
        stack.callback(steady.stop)
        steady.wait_measuring()
        time.sleep(calm_s)
        spike = system.drive(replace(load, rate=(_SPIKE_TIMES - _STEADY_SHARE) * capacity, seconds=spike_s))
        return summarize(steady.result(), spike, spike_s, capacity)


def _outcome_of(error: str) -> str:
    if error == Overloaded.code or "too many requests" in error:
        return "refused"
    return "other" if error in (_NOT_SENT, Unavailable.code, NotReached.code) else "unknown"


def summarize(steady: Measurement, spike: Measurement, spike_s: float, capacity: float) -> dict[str, float]:
    """Compute the figures of one run from the results of its two clients."""
    timeline = steady["timeline"]
    bin_s = timeline["bin_ms"] / 1000
    begin = round((spike["began_unix"] - steady["began_unix"]) / bin_s)
    end = begin + round(spike_s / bin_s)
    successes = sum(spike["timeline"]["ok"][: end - begin]) + sum(timeline["ok"][begin:end])
    slow_ms = 2 * max(timeline["slowest_ms"][:begin], default=0.0)
    by_start = zip(timeline["slowest_ms"][end:], timeline["failed"][end:], strict=True)
    abnormal = [index + 1 for index, (slowest_ms, failed) in enumerate(by_start) if failed or slowest_ms > slow_ms]

    outcomes = Counter[str]()
    for error, count in [*steady["errors"].items(), *spike["errors"].items()]:
        outcomes[_outcome_of(error)] += count
    # The load generators count a late failure, but no success after their window. So the shares are slightly high.
    calls = max(steady["operations"] + spike["operations"] + outcomes.total(), 1)
    return {
        "capacity per s": capacity,
        "goodput": successes / spike_s / capacity,
        "unknown %": 100 * outcomes["unknown"] / calls,
        "refused %": 100 * outcomes["refused"] / calls,
        "other %": 100 * outcomes["other"] / calls,
        "recovery s": bin_s * max(abnormal, default=0),
    }


def measure(quick: bool, systems: Sequence[str] = tuple(MODES), rounds: int = 1) -> Figures:
    """Return the medians of interleaved rounds."""
    if "etcd" in systems:
        print(Etcd().install())
    figures: Figures = {}
    for label, size in SIZES.items():
        found = interleave({name: partial(_run_spike, name, size, quick) for name in systems}, rounds)
        figures[label] = {
            mode: {name: statistics.median([each[name] for each in runs]) for name in runs[0]}
            for mode, runs in found.items()
        }
    return figures


def present(figures: Figures) -> None:
    """Print one table for each quantity."""
    show(figures, "Capacity of the throttled cluster (writes per second)", "capacity per s", 0)
    show(figures, "Goodput during the spike, over the capacity", "goodput", 2)
    show(figures, "Unknown outcomes (% of all calls)", "unknown %")
    show(figures, "Refused as overloaded (% of all calls)", "refused %")
    show(figures, "Not sent, or failed with another definite error (% of all calls)", "other %")
    show(figures, "Time until the latency is normal again (s)", "recovery s")


if __name__ == "__main__":
    main = command(__doc__, measure, present)
    main = click.option("--system", "systems", type=click.Choice([*SYSTEMS]), multiple=True, default=[*MODES])(main)
    click.option("--rounds", type=click.IntRange(1), default=1, help="Report the medians of this many rounds.")(main)()
