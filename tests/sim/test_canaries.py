"""Clusters broken on purpose: the simulator finds each of them, within a number of seeds.

A canary that is not found is a hole in the simulator.
"""

import pytest
from harness.canaries import (
    LEAP,
    PAXOS,
    PAXOS_FORGETTING,
    PAXOS_JOINING,
    PAXOS_MEMORY,
    PAXOS_SCANS,
    PAXOS_STEPS,
    Canary,
    planted,
)
from harness.raft_canaries import RAFT

from paxoskv.sim import run
from paxoskv.sim.configuration import draw

SEEDS_MAX = 2000
# Where the search begins, so that it is short.
BEGIN = {
    "reads see what is not on disk": 86,
    "what was read as expired is deleted whatever stands": 78,
    "expired by the reader's clock alone": 21,
    "equal ballot promised": 482,
    "failed condition leaves no trace": 1061,
    "read answered from the holder's memory": 32,
    "failed condition answered without a quorum": 216,
    "a solo operation keeps a key that is another's by now": 18,
    "results remembered from any ballot": 55,
    "steps of a chain reordered": 12,
    "answers for a former incarnation reach the new one": 400,
    "a scan goes on where the longest page ended": 145,
    "a scan shows what is not on disk": 60,
    "a first Accept leaves before the own commit": 118,
    "a scan takes from storage what has changed since it asked": 201,
    "a scan asks nobody": 13,
    "a page that was never answered is waited for": 36,
    "acknowledgement counted twice from one node": 18,
    "a fold takes more steps than its ballot has left": 64,
    "a majority forgets for all": 902,
    "tombstones leave no floor": 696,
    "a joining node promises": 573,
    "a joining node answers reads": 20,
    "a joining node copies from one replica alone": 488,
    "a copied promise forbids what was accepted below it": 490,
    "new homes begin keys without asking": 6071,
    "a key is taken for absent while storage looks for it": 365,
    "what a page for a node that joins has asked of storage is asked for again": 192,
    "an initial ballot begins twice": 27,
    "a scan is blind for what storage does not have": 13,
    "a scan is blind for what is new since it began": 13,
    "promise not persisted": 1278,
    "no lineage for puts that are relayed without a chain": 728,
    "a relay that has waited goes on from a key that is held no more": 64,
    "no lineage in a takeover": 6,
    "a scan shows what a minority has": 8,
}
# No universe within so many shows it; a transcript does (tests/scenarios).
TOO_RARE = {
    "a relay's late results are taken for those of any later ballot",
    "settled by promises",
    "what was passed has the result of its last evaluation",
}
RAFT_BEGIN = {
    "a joining node votes": 16,
    "a joining node votes as soon as it runs": 16,
    "tombstones go without regard to the others": 17,
    "votes of past terms counted": 197,
    "the longer log wins, whatever its terms": 425,
    "acknowledges in a later term what an earlier leader sent": 267,
    "the entry before is not compared": 26,
    "commits what was not verified": 12,
    "entries applied again to newer records": 25,
    "stale leader answers reads": 14,
    "reads before the index is applied": 12,
    "a scan takes from storage what has changed since it asked": 49,
    "an old answer of storage takes the place of what a snapshot has brought": 1479,
    "a scan does not ask who leads": 5,
    "a scan is blind for what storage does not have": 8,
    "a scan is blind for what is new since it began": 8,
    "a page that was never answered is waited for": 188,
}


@pytest.mark.parametrize(
    "canary",
    [
        canary
        for canary in PAXOS + PAXOS_SCANS + PAXOS_STEPS + PAXOS_FORGETTING + PAXOS_JOINING + PAXOS_MEMORY
        if canary.name not in TOO_RARE
    ],
    ids=str,
)
def test_the_simulator_finds_a_broken_cluster(canary: Canary) -> None:
    assert _is_found(canary, "paxos", BEGIN), f"no seed of {SEEDS_MAX} shows it"


@pytest.mark.parametrize("canary", RAFT, ids=str)
def test_the_simulator_finds_a_broken_log_cluster(canary: Canary) -> None:
    assert _is_found(canary, "raft", RAFT_BEGIN), f"no seed of {SEEDS_MAX} shows it"


def _is_found(canary: Canary, mode: str, begins: dict[str, int]) -> bool:
    begin = begins.get(canary.name, 0)
    with planted(canary):
        seeds = range(begin, begin + SEEDS_MAX)
        return any(run.simulate(draw(seed, mode)).failure is not None for seed in seeds)


def test_a_ballot_whose_steps_run_out_in_good_order_harms_nobody() -> None:
    """What is found without the rule is found because of that."""
    with planted(LEAP):
        for seed in range(20):
            assert run.simulate(draw(seed)).failure is None


def test_a_failing_universe_is_made_smaller_and_still_fails() -> None:
    canary = next(canary for canary in PAXOS if canary.name == "no lineage")
    with planted(canary):
        configuration = draw(1)
        failure = run.simulate(configuration).failure
        assert failure is not None
        changes = run.shrink(configuration, failure.kind)
        smaller = run.change(configuration, changes)
        again = run.simulate(smaller).failure
    assert again is not None
    assert again.kind == failure.kind
    assert smaller.operations < configuration.operations / 2
