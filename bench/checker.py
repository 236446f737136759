"""CPU time of the linearizability checker, not counting the time to build or read a history.

The large histories have many clients on one key: half reads, a quarter writes and a quarter read-modify-writes, with
about half of the clients busy at any time. A small one has 50 clients that append, with one hard key and plain
violations on others.

The model search is measured on long histories of a set, a multi-register and a stream, and on short register histories
with many unanswered calls.
"""

import random
import statistics
import time
import tracemalloc
from typing import Final

from bench import measuring
from bench.checker_models import (
    HintedRegister,
    PlainSet,
    Register,
    Stream,
    multi_register_history,
    register_history,
    set_history,
    stream_history,
)
from bench.measuring import Figures
from paxoskv import check
from paxoskv.check.history import GET, OK, PUT, SWAP, UNKNOWN, History, Operation, Row
from paxoskv.check.models import MultiRegister

OPERATIONS: Final = (10_000, 100_000, 1_000_000)
OPERATIONS_QUICK: Final = (1_000,)
CLIENTS: Final = 4096
ROUNDS: Final = 3
INF: Final = float("inf")
STEP_S: Final = 1e-5
VARIANTS: Final[dict[str, tuple[bool, float]]] = {
    "with versions": (True, 0.0),
    "values alone": (False, 0.0),
    "values alone, 1 % without an answer": (False, 0.01),
}
SET_ADDS: Final = 10_000
REGISTER_HISTORIES: Final = 102
REGISTER_SHAPES: Final = ((80, 0.4), (140, 0.1))
"""The number of calls, and the share of stale reads."""


def history(operations: int, versions: bool, unknown: float) -> History:
    """Generate a linearizable history: each operation takes effect at a distinct time between its call and reply."""
    rng = random.Random(operations)
    width = CLIENTS * STEP_S / 2
    value: bytes | None = None
    version = 0
    rows: list[Row] = []
    for index in range(operations):
        moment = index * STEP_S
        draw, lost = rng.random(), rng.random() < unknown
        kind, argument, seen = GET, None, value
        if draw >= 0.5:
            kind, argument = (PUT, b"value-%d" % index) if draw < 0.75 else (SWAP, b"value-%d" % index)
            if not lost or rng.random() < 0.5:
                value, version = argument, version + 1
        start, finish = moment - rng.random() * width, INF if lost else moment + rng.random() * width
        result = None if lost or kind == PUT else seen
        reported_version = version if versions and not lost else None
        outcome = UNKNOWN if lost else OK
        rows.append(
            (index + 1, index % CLIENTS, kind, start, finish, outcome, argument, None, result, reported_version)
        )
    rows.sort(key=lambda row: min(row[4], row[3] + width))
    found = History()
    found.extend(b"k", rows)
    return found


def appends_with_a_hard_key() -> History:
    """Ten keys with 50 concurrent appends and a wrong read each. On the first, an overwrite defeats prefix pruning."""
    generated = History([Operation(1, 0, "put", b"0", 2, 3, "ok", b"")])
    for key in (b"%d" % number for number in range(10)):
        for client in range(50):
            generated.add(Operation(len(generated) + 1, client, "append", key, 0, 1, "ok", b"<%d>" % (client % 49)))
        generated.add(Operation(len(generated) + 1, 0, "get", key, 4, 5, "ok", result=b"<1><2>"))
    return generated


def measure(generated: History, rounds: int, expected: check.Verdict = check.Verdict.OK) -> float:
    """Return the median CPU microseconds per operation."""
    verdicts = []

    def run_check() -> None:
        verdicts.append(check.check(generated).verdict)

    times = [measuring.cpu_us(run_check, 1) / len(generated) for _ in range(rounds)]
    if set(verdicts) != {expected}:
        raise RuntimeError(f"the checker returned {verdicts}, not {expected}")
    return statistics.median(times)


def measure_models(histories: list[check.ModelHistory], rounds: int) -> dict[str, float]:
    """Return the median CPU seconds to decide all histories, their search states and the peak memory of a search."""
    times = []
    for _ in range(rounds):
        began = time.process_time()
        results = [check.check(each) for each in histories]
        times.append(time.process_time() - began)
    if any(result.verdict is check.Verdict.UNKNOWN for result in results):
        raise RuntimeError("the checker left a history undecided")
    tracemalloc.start()
    for each in histories:
        check.check(each)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    states = sum(key.states for result in results for key in result.keys)
    return {"search_s": statistics.median(times), "states": states, "peak_mib": peak / 2**20}


def run_models(quick: bool) -> Figures:
    """Measure the model search."""
    adds, seeds, rounds = (200, 5, 1) if quick else (SET_ADDS, REGISTER_HISTORIES, ROUNDS)
    workloads = {
        f"set, {adds:,} adds, 1 client, own model": [check.ModelHistory(PlainSet(), set_history(adds, 1))],
        f"set, {adds:,} adds, 4 clients, own model": [check.ModelHistory(PlainSet(), set_history(adds, 4))],
        f"set, {adds:,} adds, 1 lost, own model": [check.ModelHistory(PlainSet(), set_history(adds, 1, lost=1))],
        f"multi-register, {adds:,} calls": [check.ModelHistory(MultiRegister(), multi_register_history(0, adds))],
        "stream, 1% timeouts, own model": [check.ModelHistory(Stream(), stream_history(0, adds // 10))],
    }
    for calls, stale_share in REGISTER_SHAPES:
        for name, model in (("no hints", Register()), ("both hints", HintedRegister())):
            workloads[f"register, {seeds} histories of {calls} calls, {name}"] = [
                check.ModelHistory(model, register_history(seed, calls, stale_share)) for seed in range(seeds)
            ]
    return {name: {"model": measure_models(histories, rounds)} for name, histories in workloads.items()}


def run(quick: bool) -> Figures:
    """Measure each kind of history at each size."""
    figures: Figures = {}
    for operations in OPERATIONS_QUICK if quick else OPERATIONS:
        for name, (versions, unknown) in VARIANTS.items():
            generated = history(operations, versions, unknown)
            rounds = 1 if quick or operations == max(OPERATIONS) else ROUNDS
            cost = measure(generated, rounds)
            figures.setdefault(f"check, {name}", {})[f"{operations:,}"] = {
                "check_us": cost,
                "verdict_s": cost * operations / 1e6,
            }
    if not quick:
        generated = appends_with_a_hard_key()
        cost = measure(generated, ROUNDS, check.Verdict.ILLEGAL)
        figures["check, appends with a hard key"] = {
            f"{len(generated):,}": {"check_us": cost, "verdict_s": cost * len(generated) / 1e6}
        }
    return figures | run_models(quick)


def show(figures: Figures) -> None:
    """Print the tables."""
    measuring.show(figures, "Checker: CPU us per operation, by history size", "check_us", 2)
    measuring.show(figures, "Seconds to the verdict", "verdict_s", 2)
    measuring.show(figures, "Model search: CPU seconds", "search_s", 2)
    measuring.show(figures, "Model search: peak MiB", "peak_mib", 0)


main = measuring.command(__doc__, run, show)

if __name__ == "__main__":
    main()
