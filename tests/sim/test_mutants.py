"""Clusters broken on purpose: the simulator finds each of them, within a number of seeds.

A mutant that is not found is a hole in the simulator. A change of an engine's timing moves the seed that finds one,
some by hundreds, and a search that went on silently would add minutes to every run of the tests. So it is short, and
REWRITE=1 searches on and writes down where it ended.
"""

import json
import os
from pathlib import Path

import pytest
from harness.mutants import (
    LEAP,
    PAXOS,
    PAXOS_FORGETTING,
    PAXOS_JOINING,
    PAXOS_MEMORY,
    PAXOS_SCANS,
    PAXOS_STEPS,
    Mutant,
    planted,
)
from harness.raft_mutants import RAFT

from paxoskv.sim import run
from paxoskv.sim.configuration import draw

# By mode and mutant, the seed at which the search begins; 0 for those that are not named.
SEEDS = Path(__file__).with_name("mutant_seeds.json")
SEEDS_MAX = 20
SEEDS_MAX_TO_REWRITE = 2000
# No universe within thousands shows it; a transcript does (tests/scenarios).
TOO_RARE = {
    "a relay's late results are taken for those of any later ballot",
    "settled by promises",
    "what was passed has the result of its last evaluation",
}


@pytest.mark.parametrize(
    "mutant",
    [
        mutant
        for mutant in PAXOS + PAXOS_SCANS + PAXOS_STEPS + PAXOS_FORGETTING + PAXOS_JOINING + PAXOS_MEMORY
        if mutant.name not in TOO_RARE
    ],
    ids=str,
)
def test_the_simulator_finds_a_broken_cluster(mutant: Mutant) -> None:
    _find(mutant, "paxos")


@pytest.mark.parametrize("mutant", RAFT, ids=str)
def test_the_simulator_finds_a_broken_log_cluster(mutant: Mutant) -> None:
    _find(mutant, "raft")


def _find(mutant: Mutant, mode: str) -> None:
    begins: dict[str, dict[str, int]] = json.loads(SEEDS.read_text())
    begin = begins[mode].get(mutant.name, 0)
    rewrites = bool(os.environ.get("REWRITE"))
    seeds = range(begin, begin + (SEEDS_MAX_TO_REWRITE if rewrites else SEEDS_MAX))
    with planted(mutant):
        found = next((seed for seed in seeds if run.simulate(draw(seed, mode)).failure is not None), None)
    advice = "the simulator has a hole" if rewrites else "run this test with REWRITE=1, which searches on"
    assert found is not None, f"no seed from {seeds[0]} to {seeds[-1]} shows it: {advice}"
    if rewrites and found != begin:
        begins[mode][mutant.name] = found
        SEEDS.write_text(json.dumps(begins, indent=2, sort_keys=True) + "\n")


def test_a_ballot_whose_steps_run_out_in_good_order_harms_nobody() -> None:
    """What is found without the rule is found because of that."""
    with planted(LEAP):
        for seed in range(20):
            assert run.simulate(draw(seed)).failure is None


def test_a_failing_universe_is_made_smaller_and_still_fails() -> None:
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
