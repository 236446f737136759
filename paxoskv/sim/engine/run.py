"""Runs simulations, sequentially or in parallel, and shrinks failing configurations."""

import gc
import math
import multiprocessing
import random
import signal
import typing
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, fields, replace
from multiprocessing import resource_tracker
from typing import Any, Final, Protocol, TypeVar

from paxoskv.sim.engine import history, transaction_history
from paxoskv.sim.engine.configuration import add_moves, add_rare_paths, add_retries, add_transactions, draw, draw_swarm
from paxoskv.sim.engine.parameters import Configuration, Wire
from paxoskv.sim.engine.simulation import Failure, Simulation
from paxoskv.sim.engine.trace import Trace
from paxoskv.sim.workload import key_names

FaultT = TypeVar("FaultT")

# Maximum number of runs spent on shrinking one failure.
SHRINK_ATTEMPTS_MAX: Final = 400
_RETRYING_SHARE: Final = 0.6
_TRANSACTIONS_SHARE: Final = 0.2
_OPERATIONS_PER_TRANSACTION: Final = 5
_GC_THRESHOLD: Final = 50_000


@dataclass(frozen=True, slots=True)
class Report:
    """Summary of one simulation run, without its history."""

    seed: int
    failure: Failure | None
    outcomes: Counter[str]
    """How many calls ended as ok, failed and unknown."""
    marks: Counter[str]
    """Coverage counters for faults, network and disk events, and engine code paths."""
    seconds: float
    """Elapsed virtual time."""
    steps: int
    frames: int
    crashes: int
    undecided: int
    """Number of keys on which the checker exhausted its budget."""


class Totals:
    """Aggregates the reports of many runs in constant memory."""

    def __init__(self) -> None:
        self.runs = 0
        self.outcomes: Counter[str] = Counter()
        self.marks: Counter[str] = Counter()
        self.frames = 0
        self.crashes = 0
        self.undecided = 0
        self.steps = 0
        self._names: set[str] = set()

    def add(self, report: Report) -> None:
        """Add one run's report."""
        self.runs += 1
        self.outcomes.update(report.outcomes)
        self.marks.update(report.marks)
        self._names.update(report.marks)
        self.frames += report.frames
        self.crashes += report.crashes
        self.undecided += report.undecided
        self.steps += report.steps

    @property
    def unreached(self) -> list[str]:
        """Names of the coverage counters that stayed at zero in every run."""
        return sorted(name for name in self._names if not self.marks[name])


def simulate(configuration: Configuration, trace: Trace | None = None) -> Report:
    """Run one simulation and check its invariants, liveness and linearizability."""
    simulation = Simulation(configuration, trace)
    outcome = simulation.run()
    failure, undecided = outcome.failure, 0
    proof: Sequence[int] = ()
    if failure is None or failure.kind == "refinement":  # A wrong result is the more convincing report.
        if not configuration.transactions:
            illegal, proof, undecided = history.judge(outcome.calls)
            failure = Failure("illegal", illegal) if illegal else failure
        elif found := transaction_history.judge(outcome.calls, key_names(configuration.keys)):
            if found.kind == "undecided":
                failure, undecided = failure or Failure(found.kind, found.message), 1
            else:
                failure, proof = Failure("illegal", found.message), found.calls
    if trace is not None and failure is not None:
        trace.failed(failure.kind, failure.message, list(proof))
    return Report(
        configuration.seed,
        failure,
        outcome.outcomes,
        outcome.marks,
        outcome.seconds,
        outcome.steps,
        outcome.frames,
        outcome.crashes,
        undecided,
    )


@dataclass(frozen=True, slots=True)
class Simulations:
    """Maps seeds to configurations, applying the same overrides to each. `nodes=None` picks a random cluster size."""

    mode: str
    nodes: int | None
    operations: int
    changes: tuple[str, ...] = ()
    swarm: bool = False
    moves: bool = False
    replicas: int = 0
    transactions: bool | None = None
    """Whether clients use transactions. With None, they do in a share of the seeds, which have fewer operations."""

    def configuration(self, seed: int) -> Configuration:
        """Return the configuration for `seed`. Raises ValueError if the overrides are invalid for it."""
        transactions, operations = self.transactions, self.operations
        if transactions is None and random.Random(f"{seed} transactional").random() < _TRANSACTIONS_SHARE:
            transactions, operations = True, math.ceil(operations / _OPERATIONS_PER_TRANSACTION)
        drawn = (draw_swarm if self.swarm else draw)(seed, self.mode, self.nodes, operations)
        drawn = replace(drawn, watchers=random.Random(f"{seed} watchers").choice((0, 0, 0, 0, 1, 3)))
        if self.moves or self.replicas:
            drawn = add_moves(drawn, self.nodes, self.replicas)
        if transactions:
            drawn = add_transactions(drawn)
        if random.Random(f"{seed} retryable").random() < _RETRYING_SHARE:
            drawn = add_retries(drawn)
        return change(add_rare_paths(drawn), self.changes)

    def simulate(self, seed: int) -> Report:
        """Run and check one seed. Raises ValueError if the overrides are invalid for it."""
        return simulate(self.configuration(seed))

    def shrink(self, seed: int, kind: str, tried: Callable[[int], object]) -> list[str]:
        """Return overrides that make a seed's failing run smaller."""
        return shrink(self.configuration(seed), kind, tried)


class Simulator(Protocol):
    """`Simulations`, or its counterpart for the whole system."""

    def simulate(self, seed: int) -> Report: ...


def simulate_all(simulations: Simulator, seeds: Iterable[int], jobs: int = 1) -> Iterator[Report]:
    """Run the seeds in `jobs` processes and yield their reports in order. Raises ValueError on invalid overrides."""
    if jobs == 1:
        thresholds = gc.get_threshold()
        _raise_gc_threshold()
        try:
            yield from map(simulations.simulate, seeds)
        finally:
            gc.set_threshold(*thresholds)  # Restore the caller's setting.
        return
    # Spawn rather than fork, so that a run cannot depend on inherited state. Workers start with SIGINT blocked: this
    # process handles Ctrl-C and terminates them. The resource tracker must start first, because starting it unblocks
    # SIGINT.
    resource_tracker.ensure_running()
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])
    try:
        pool = multiprocessing.get_context("spawn").Pool(jobs, _raise_gc_threshold)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    with pool:
        yield from pool.imap(simulations.simulate, seeds, chunksize=4)


def _raise_gc_threshold() -> None:
    """Run the garbage collector less often, since most of a run's objects stay live until it ends."""
    gc.set_threshold(_GC_THRESHOLD)


# Overrides and shrinking.


def change(configuration: Configuration, changes: Sequence[str]) -> Configuration:
    """Apply overrides such as "operations=40", "loss=0" or "faults=3,7" (keep those two; "faults=" keeps none).

    Raises ValueError if an override is invalid.
    """
    for text in changes:
        name, equals, value = text.partition("=")
        if not equals:
            raise ValueError(f"invalid override {text!r}: expected NAME=VALUE, such as operations=40")
        if name == "faults":
            configuration = replace(configuration, faults=keep_faults(configuration.faults, value, configuration.seed))
        elif name in _TYPES[Configuration] and name not in ("seed", "mode", "wire", "moves", "replicas"):
            configuration = replace(configuration, **{name: _parse(_TYPES[Configuration][name], text, value)})
        elif name in _TYPES[Wire]:
            wire = replace(configuration.wire, **{name: _parse(_TYPES[Wire][name], text, value)})
            configuration = replace(configuration, wire=wire)
        else:
            known = sorted([*_TYPES[Configuration], *_TYPES[Wire]])
            raise ValueError(f"unknown parameter {name!r}; choose from {', '.join(known)}")
    if configuration.expiring and configuration.workload != "register" and not configuration.transactions:
        raise ValueError(
            f"workload={configuration.workload}: values of seed {configuration.seed} expire, which only the workload "
            "register supports; change expiring=0, too"
        )
    return configuration


def keep_faults(faults: tuple[FaultT, ...], numbers: str, seed: int) -> tuple[FaultT, ...]:
    """Return the faults with these comma-separated numbers. Raises ValueError."""
    drawn = range(len(faults))
    try:
        return tuple([faults[drawn.index(int(index))] for index in numbers.split(",") if index])
    except ValueError:
        remedy = f"give numbers from 0 to {drawn[-1]}, separated by commas" if drawn else "only faults= fits it"
        raise ValueError(f"faults={numbers!r}: seed {seed} has {len(drawn)} of them; {remedy}") from None


_TYPES: Final[dict[type, dict[str, Any]]] = {
    kind: {field.name: typing.get_type_hints(kind)[field.name] for field in fields(kind)}
    for kind in (Configuration, Wire)
}


def _parse(kind: Any, text: str, value: str) -> Any:
    try:
        found = _BOOLEANS[value.lower()] if kind is bool else kind(value)
    except KeyError:
        raise ValueError(f"{text!r}: {value!r} is neither true nor false") from None
    except ValueError:
        raise ValueError(f"{text!r}: {value!r} is not a valid {kind.__name__}") from None
    name = text.partition("=")[0]
    least, most = (1 if name in _AT_LEAST_ONE else 0), (1 if name in _PROBABILITIES else math.inf)
    if kind in (int, float) and not (least <= found <= most and math.isfinite(found)):
        bounds = f"from {least} to {most}" if most == 1 else f"{least} or above"
        raise ValueError(f"{text!r} is out of range: {name} must be a number {bounds}")
    return found


_BOOLEANS: Final = {"true": True, "1": True, "false": False, "0": False}
_AT_LEAST_ONE: Final = frozenset(("clients", "in_flight", "keys", "nodes", "operations"))
_PROBABILITIES: Final = frozenset(
    (
        "duplicate",
        "expiring",
        "hot",
        "loss",
        "pipelines",
        "reads",
        "retryable",
        "scan_ends",
        "sticky",
        "straggle",
        "transactions",
    )
)


def shrink(configuration: Configuration, kind: str, tried: Callable[[int], object] = lambda count: None) -> list[str]:
    """Return overrides that make a failing run smaller while preserving the kind of failure.

    This shrinks the configuration rather than the history, because removing an operation from a history can create
    false violations. `tried` is called with the number of attempts so far.
    """
    attempts = 0
    kept = list(range(len(configuration.faults)))
    overrides: dict[str, str] = {}

    def changes(faults: list[int], others: dict[str, str]) -> list[str]:
        found = [f"{name}={value}" for name, value in others.items()]
        if len(faults) < len(configuration.faults):
            found.append("faults=" + ",".join(map(str, faults)))
        return found

    def fails(faults: list[int], others: dict[str, str]) -> bool:
        nonlocal attempts
        if attempts >= SHRINK_ATTEMPTS_MAX:
            return False
        attempts += 1
        tried(attempts)
        failure = simulate(change(configuration, changes(faults, others))).failure
        return failure is not None and failure.kind == kind

    def attempt(name: str, value: object) -> bool:
        others = {**overrides, name: str(value)}
        if fails(kept, others):
            overrides[name] = str(value)
            return True
        return False

    progress = True
    while progress and attempts < SHRINK_ATTEMPTS_MAX:
        progress = False
        size = max(1, len(kept) // 2)
        while size:
            for start in range(0, len(kept), size):
                fewer = kept[:start] + kept[start + size :]
                if len(fewer) < len(kept) and fails(fewer, overrides):
                    kept = fewer
                    progress = True
                    break
            else:
                size //= 2
        now = change(configuration, changes(kept, overrides))
        operations = now.operations
        for count in (operations // 4, operations // 2, operations * 3 // 4, operations * 9 // 10, operations - 1):
            if 0 < count < operations and attempt("operations", count):
                progress = True
                break
        for name, smaller in (
            ("nodes", [3] if now.nodes > 3 else []),
            ("keys", [1] if now.keys > 1 else []),
            ("clients", [count for count in (1, 2, 3) if count < now.clients]),
            ("loss", [0.0] if now.wire.loss else []),
            ("duplicate", [0.0] if now.wire.duplicate else []),
            ("straggle", [0.0] if now.wire.straggle else []),
            ("turn_s", [0.0] if now.turn_s else []),
            ("retryable", [0.0] if now.retryable else []),
            ("pipelines", [0.0] if now.pipelines else []),
            ("drift", [0.0] if now.drift else []),
            ("slow_s_max", [0.0] if now.slow_s_max else []),
            ("commit_stall_s", [0.0] if now.commit_stall_s else []),
            ("trim_stall_s", [0.0] if now.trim_stall_s else []),
            ("tiny_limits", [False] if now.tiny_limits else []),
            ("cache_bytes", [1 << 28] if now.cache_bytes < 1 << 28 else []),
            ("journal_bytes", [1 << 25] if now.journal_bytes < 1 << 25 else []),
        ):
            progress = any(attempt(name, value) for value in smaller) or progress
    return changes(kept, overrides)
