"""Runs simulations, sequentially or in parallel, and shrinks failing configurations."""

import gc
import math
import multiprocessing
import random
import signal
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from multiprocessing import resource_tracker
from typing import Final, Protocol

from paxoskv.sim.engine import history, transaction_history
from paxoskv.sim.engine.configuration import (
    add_arriving_slots,
    add_blanks,
    add_moves,
    add_rare_paths,
    add_retries,
    add_take_overs,
    add_transactions,
    draw,
    draw_swarm,
    suits_blanks,
    suits_damage,
    suits_take_overs,
)
from paxoskv.sim.engine.parameters import Configuration, Wire
from paxoskv.sim.engine.replication import make_healthy
from paxoskv.sim.engine.simulation import Failure, Simulation
from paxoskv.sim.engine.trace import Trace
from paxoskv.sim.overrides import Parameter, Shrinker, keep_faults, parameters_of, parse
from paxoskv.sim.workload import key_names

# Maximum number of runs spent on shrinking one failure.
SHRINK_ATTEMPTS_MAX: Final = 400
_SHORT_ACCEPTS_SHARE: Final = 0.3
_RETRYING_SHARE: Final = 0.6
_TRANSACTIONS_SHARE: Final = 0.2
_HEALTHY_SHARE: Final = 0.08
_OPERATIONS_PER_TRANSACTION: Final = 5
_GC_THRESHOLD: Final = 50_000
_TAKE_OVERS_SHARE: Final = 0.25
_ARRIVING_SHARE: Final = 0.4
_DAMAGE_SHARE: Final = 0.5
_DAMAGE: Final = 0.5
_BLANKS_SHARE: Final = 0.3
_OPTIONAL: Final = (
    "turn_s",
    "retryable",
    "pipelines",
    "drift",
    "slow_s_max",
    "commit_stall_s",
    "trim_stall_s",
    "damage",
    "blanks",
    "checkpoint_races",
)
"""The parameters that shrinking tries to set to 0."""
_WIRE_PARAMETERS: Final = parameters_of(Wire, probabilities=("duplicate", "loss", "straggle"))
_PARAMETERS: Final = {
    **parameters_of(
        Configuration,
        fixed=("seed", "mode", "moves", "replicas", "distant_s"),
        positive=("clients", "in_flight", "keys", "nodes", "operations"),
        probabilities=(
            "blanks",
            "checkpoint_races",
            "damage",
            "expiring",
            "hot",
            "pipelines",
            "reads",
            "retryable",
            "returning_slots",
            "scan_ends",
            "sticky",
            "transactions",
        ),
    ),
    **_WIRE_PARAMETERS,
    "faults": Parameter(str),
}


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
    # A wrong result is a more convincing report than a difference from the reference.
    if (failure is None or failure.kind == "refinement") and not configuration.may_diverge:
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
    """Whether clients use transactions. With None, they do in a share of the seeds, which have fewer operations.
    Only then are damage and blanks drawn too."""

    def configuration(self, seed: int) -> Configuration:
        """Return the configuration for `seed`. Raises ValueError if the overrides are invalid for it."""
        transactions, operations = self.transactions, self.operations
        if transactions is None and random.Random(f"{seed} transactional").random() < _TRANSACTIONS_SHARE:
            transactions, operations = True, math.ceil(operations / _OPERATIONS_PER_TRANSACTION)
        drawn = (draw_swarm if self.swarm else draw)(seed, self.mode, self.nodes, operations)
        drawn = replace(drawn, watchers=random.Random(f"{seed} watchers").choice((0, 0, 0, 0, 1, 3)))
        if self.moves or self.replicas:
            drawn = add_moves(drawn, self.nodes, self.replicas)
        elif not transactions and not self.swarm and drawn.new_rng("is healthy").random() < _HEALTHY_SHARE:
            drawn = make_healthy(drawn, self.nodes)
        if transactions:
            drawn = add_transactions(drawn)
        elif drawn.moves and self.mode == "paxos" and drawn.new_rng("aims at gained slots").random() < _ARRIVING_SHARE:
            drawn = add_arriving_slots(drawn, self.nodes)
        elif suits_take_overs(drawn) and drawn.new_rng("aim").random() < _TAKE_OVERS_SHARE:
            drawn = add_take_overs(drawn)
        if random.Random(f"{seed} retryable").random() < _RETRYING_SHARE:
            drawn = add_retries(drawn)
        if not drawn.distant_s:
            drawn = add_rare_paths(drawn)
        if drawn.take_over and drawn.new_rng("short accepts").random() < _SHORT_ACCEPTS_SHARE:
            drawn = replace(drawn, short_accepts=True)
        if self.transactions is None and suits_damage(drawn) and drawn.new_rng("is damaged").random() < _DAMAGE_SHARE:
            drawn = replace(drawn, damage=_DAMAGE)
        if self.transactions is None and suits_blanks(drawn) and drawn.new_rng("blanking").random() < _BLANKS_SHARE:
            drawn = add_blanks(drawn)
        return change(drawn, self.changes)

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
        name, value = parse(text, _PARAMETERS)
        if name == "faults":
            value = keep_faults(configuration.faults, value, configuration.seed)
        elif name in _WIRE_PARAMETERS:
            name, value = "wire", replace(configuration.wire, **{name: value})
        configuration = replace(configuration, **{name: value})
    if configuration.expiring and configuration.workload != "register" and not configuration.transactions:
        raise ValueError(
            f"workload={configuration.workload}: values of seed {configuration.seed} expire, which only the workload "
            "register supports; change expiring=0, too"
        )
    return configuration


def shrink(configuration: Configuration, kind: str, tried: Callable[[int], object] = lambda count: None) -> list[str]:
    """Return overrides that make a failing run smaller while preserving the kind of failure."""

    def fails(changes: list[str]) -> bool:
        failure = simulate(change(configuration, changes)).failure
        return failure is not None and failure.kind == kind

    def reductions(changes: list[str]) -> dict[str, Sequence[object]]:
        now = change(configuration, changes)
        count = now.operations
        counts = count // 4, count // 2, count * 3 // 4, count * 9 // 10, count - 1
        return {
            "operations": [each for each in counts if 0 < each < count],
            "nodes": [3] if now.nodes > 3 else [],
            "keys": [1] if now.keys > 1 else [],
            "clients": [each for each in (1, 2, 3) if each < now.clients],
            **{name: [0.0] for name in ("loss", "duplicate", "straggle") if getattr(now.wire, name)},
            **{name: [0.0] for name in _OPTIONAL if getattr(now, name)},
            "bursts": [0.0] if now.bursts else [],
            "tiny_limits": [False] if now.tiny_limits else [],
            "cache_bytes": [1 << 28] if now.cache_bytes < 1 << 28 else [],
            "journal_bytes": [1 << 25] if now.journal_bytes < 1 << 25 else [],
        }

    return Shrinker(len(configuration.faults), reductions, fails, tried, SHRINK_ATTEMPTS_MAX).shrink()
