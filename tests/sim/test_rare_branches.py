"""Random seeds reach every rare branch."""

from collections.abc import Iterator
from itertools import chain, count, islice

import pytest

from paxoskv.core.rare_branches import branch_counts
from paxoskv.sim.engine import run
from paxoskv.sim.engine.parameters import Configuration

RUNS_MAX = 150
# These Paxos seeds reach every branch together. Trying them first saves time, and the search goes on if they do not.
FIRST_SEEDS = {"paxos": (21, 13, 37, 7, 12, 115), "raft": ()}


def stalling_runs(mode: str) -> Iterator[Configuration]:
    """Yield the swarm runs in which journals stall, since they reach the most. Every other seed has moves."""
    for seed in chain(FIRST_SEEDS[mode], count()):
        moves = seed % 2 == 1
        simulations = run.Simulations(mode, None, 200, (), True, moves, 3 if moves and mode == "paxos" else 0, False)
        configuration = simulations.configuration(seed)
        if configuration.commit_stall_s:
            yield configuration


@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_random_runs_reach_every_probe(mode: str) -> None:
    unreached = set(branch_counts(mode))
    assert "scan stops at its end key" in unreached
    for configuration in islice(stalling_runs(mode), RUNS_MAX):
        report = run.simulate(configuration)
        assert report.failure is None, f"seed {report.seed}"
        unreached = {name for name in unreached if not report.marks[name]}
        if not unreached:
            break
    assert not unreached


def test_a_report_counts_only_its_own_run() -> None:
    configuration = run.Simulations("paxos", 3, 30, ("cache_bytes=1",)).configuration(0)
    first, second = run.simulate(configuration), run.simulate(configuration)
    assert first.marks["eviction waits for a commit"]
    assert first.marks == second.marks
