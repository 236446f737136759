"""The simulator catches each mutant at a recorded seed. A mutant that survives is a gap in the simulator.

A change in an engine's timing can invalidate a recorded seed. The search is kept short so that it cannot silently slow
the tests down; REWRITE=1 searches further and records the result.
"""

import json
import os
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
from harness.mutants import (
    FORWARDS_RAISED_BALLOT,
    JOURNALS_REFUSED_ACCEPTS,
    JOURNALS_REFUSED_PREPARES,
    KEEPS_DROPPED_TOMBSTONE,
    KEEPS_LOWEST_PROMISE_FLOOR,
    LEAP,
    OWNS_RELOADED_RECORD,
    PAXOS,
    PAXOS_MEMORY,
    PAXOS_SCANS,
    PAXOS_SLOW_JOURNAL,
    PAXOS_STEPS,
    PAXOS_TAKE_OVER,
    PAXOS_TAKE_OVER_RACES,
    PAXOS_TOMBSTONE_GC,
    RENEWS_EVERY_EXPOSURE,
    SAVES_UNCOMMITTED_PURGE,
    MethodMutant,
    Mutant,
    planted,
)
from harness.raft_mutants import RAFT

from paxoskv.sim.engine import run
from paxoskv.sim.engine.configuration import Configuration, add_moves, add_retries, add_take_overs, draw

from . import blank_mutants, transaction_mutants

# By mode and mutant: a seed (default 0), or separate seeds for the configuration and the schedule.
SEEDS = Path(__file__).with_name("mutant_seeds.json")
SEEDS_MAX = 20
SEEDS_MAX_TO_REWRITE = 2000
# Caught by fixed schedules instead: tests/scenarios and tests/raft/test_joining.py.
TOO_RARE = {
    "a joining node votes",
    "a joining node votes as soon as it runs",
    "late forward results credited to a later ballot",
    "in-doubt operations resolved from promises",
    "duplicate gets its latest tentative result",
}
NEEDS_MOVES = {"sync page loads a record twice"}


@pytest.mark.parametrize(
    "mutant",
    [
        mutant
        for mutant in PAXOS + PAXOS_TAKE_OVER + PAXOS_SCANS + PAXOS_STEPS + PAXOS_TOMBSTONE_GC + PAXOS_MEMORY
        if mutant.name not in TOO_RARE
    ],
    ids=str,
)
def test_the_simulator_catches_each_paxos_mutant(mutant: Mutant) -> None:
    _find(mutant, "paxos", (lambda seed: add_moves(draw(seed))) if mutant.name in NEEDS_MOVES else draw)


@pytest.mark.parametrize("mutant", [mutant for mutant in RAFT if mutant.name not in TOO_RARE], ids=str)
def test_the_simulator_catches_each_raft_mutant(mutant: Mutant) -> None:
    _find(mutant, "raft", lambda seed: draw(seed, "raft"))


@pytest.mark.parametrize("mutant", PAXOS_SLOW_JOURNAL, ids=str)
def test_the_simulator_catches_each_mutant_that_needs_a_slow_journal(mutant: MethodMutant) -> None:
    replicas = 0 if mutant is KEEPS_DROPPED_TOMBSTONE else 3
    simulations = run.Simulations("paxos", None, 300, replicas=replicas, transactions=False)
    assert run.simulate(_find(mutant, "paxos", simulations.configuration)).failure is None


@pytest.mark.parametrize("mutant", PAXOS_TAKE_OVER_RACES, ids=str)
def test_the_simulator_catches_each_mutant_that_needs_faults_around_a_take_over(mutant: Mutant) -> None:
    def configure(seed: int) -> Configuration:
        drawn = draw(seed, nodes=3)
        if mutant is KEEPS_LOWEST_PROMISE_FLOOR:
            return add_take_overs(add_moves(drawn))  # A resent write would replace the lost promise.
        if mutant is RENEWS_EVERY_EXPOSURE:
            return add_take_overs(add_moves(drawn, nodes=5, replicas=3))  # Some origins are not replicas.
        return add_retries(add_take_overs(drawn))

    failing = _find(mutant, "paxos", configure, ("exception",))
    assert run.simulate(failing).failure is None, "the run also fails without the mutant"


@pytest.mark.parametrize(
    ("mode", "mutant"),
    [("paxos", each) for each in transaction_mutants.PAXOS] + [("raft", each) for each in transaction_mutants.RAFT],
    ids=str,
)
def test_the_simulator_catches_each_transaction_mutant(mode: str, mutant: Mutant) -> None:
    simulations = run.Simulations(mode, 3, 30, transaction_mutants.CHANGES.get(mutant.name, ()), transactions=True)
    # A mutant that merely crashes the layer, or makes the history too hard, says nothing about the checks.
    failing = _find(mutant, mode, simulations.configuration, ("exception", "undecided"))
    assert run.simulate(failing).failure is None, "the run also fails without the mutant"


@pytest.mark.parametrize(
    ("mutant", "moves", "words"),
    [
        (JOURNALS_REFUSED_ACCEPTS, False, "(D3)"),
        (JOURNALS_REFUSED_PREPARES, False, "(D3)"),
        (FORWARDS_RAISED_BALLOT, False, "(P7)"),
        (SAVES_UNCOMMITTED_PURGE, True, " its vote"),  # A replay would lose or skip it.
    ],
    ids=["refused Accept", "refused Prepare", "raised ballot", "uncommitted purge"],
)
def test_the_simulator_catches_these_mutants_in_the_first_seeds_of_make_sim(mutant, moves, words) -> None:
    """Their effects on clients are far too rare for random search, so the rules are checked where they are used."""
    simulations = run.Simulations("paxos", None, 300, moves=moves)
    with planted(mutant):
        report = next(each for each in map(simulations.simulate, range(50)) if each.failure is not None)
    assert words in report.failure.message
    assert simulations.simulate(report.seed).failure is None, "the run also fails without the mutant"


def test_the_simulator_catches_an_owner_that_trusts_its_damaged_disk() -> None:
    def configure(seed: int) -> Configuration:
        drawn = draw(seed, nodes=3, operations=40, faults=False)
        return replace(drawn, damage=0.7, cache_bytes=1, journal_bytes=1, keys=1, clients=1, sticky=1.0, think_s=0.1)

    failing = _find(OWNS_RELOADED_RECORD, "paxos", configure, ("exception",))
    assert run.simulate(failing).failure is None, "the run also fails without the mutant"
    with planted(OWNS_RELOADED_RECORD):
        assert run.simulate(replace(failing, damage=0.0)).failure is None, "the run also fails without damage"


@pytest.mark.parametrize("mutant", blank_mutants.MUTANTS, ids=str)
def test_the_simulator_catches_each_mutant_that_needs_blanks(mutant: Mutant) -> None:
    failing = _find(mutant, "paxos", lambda seed: blank_mutants.configure(mutant, seed), ("exception",))
    assert run.simulate(failing).failure is None, "the run also fails without the mutant"


def _candidates(drawn: int, schedule: int, count: int):
    """Alternate new configurations with new schedules of the recorded one, which catch rare mutants far sooner."""
    for offset in range(count):
        yield drawn, schedule + offset
        yield drawn + offset + 1, drawn + offset + 1


def _find(
    mutant: Mutant | MethodMutant, mode: str, configure: Callable[[int], Configuration], ignored: tuple[str, ...] = ()
) -> Configuration:
    """Return a run that fails with the mutant, unless with a kind of failure that is `ignored`."""
    recorded = json.loads(SEEDS.read_text())
    entry = recorded[mode].get(mutant.name, 0)
    first = (entry, entry) if isinstance(entry, int) else tuple(entry)
    rewrites = bool(os.environ.get("REWRITE"))
    with planted(mutant):
        for drawn, schedule in _candidates(*first, SEEDS_MAX_TO_REWRITE if rewrites else SEEDS_MAX):
            configuration = replace(configure(drawn), seed=schedule)
            failure = run.simulate(configuration).failure
            if failure is not None and failure.kind not in ignored:
                break
        else:
            pytest.fail("the simulator misses this mutant" if rewrites else "not caught; search on with REWRITE=1")
    if rewrites and (drawn, schedule) != first:
        recorded[mode][mutant.name] = drawn if drawn == schedule else [drawn, schedule]
        SEEDS.write_text(json.dumps(recorded, indent=2, sort_keys=True) + "\n")
    return configuration


def test_skipping_steps_alone_causes_no_failure() -> None:
    """This is the control for the step overflow mutant."""
    with planted(LEAP):
        for seed in range(20):
            assert run.simulate(draw(seed)).failure is None


def test_a_shrunk_run_is_smaller_and_still_fails() -> None:
    mutant = next(mutant for mutant in PAXOS if mutant.name == "no lineage")
    with planted(mutant):
        configuration = draw(1)
        failure = run.simulate(configuration).failure
        assert failure is not None
        changes = run.shrink(configuration, failure.kind)
        smaller = run.change(configuration, changes)
        again = run.simulate(smaller).failure
    assert again is not None
    assert again.kind == failure.kind
    assert smaller.operations < configuration.operations / 2
