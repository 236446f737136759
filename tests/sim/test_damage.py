"""One node's disk loses page writes and hides rows."""

from collections import Counter

import pytest

from paxoskv.paxos.acceptor import Acceptor
from paxoskv.raft.conflicts import Conflicts
from paxoskv.sim.engine import run

DAMAGE = ("damage=0.7", "cache_bytes=1", "journal_bytes=1", "keys=3", "think_s=0.02")


def check_runs(simulations, seeds):
    marks = Counter()
    for seed in seeds:
        report = simulations.simulate(seed)
        assert report.failure is None
        marks += report.marks
    assert marks["rows reverted"]
    assert marks["rows hidden"]


@pytest.mark.parametrize("feature", ["plain", "transactions", "moves"])
def test_one_damaged_paxos_replica_gives_no_wrong_answer_and_ends_no_node(feature):
    check_runs(
        run.Simulations("paxos", 3, 40, DAMAGE, moves=feature == "moves", transactions=feature == "transactions"),
        range(6),
    )


def test_one_damaged_raft_replica_ends_no_node_and_leaves_the_log_intact():
    check_runs(run.Simulations("raft", 3, 40, DAMAGE), range(4))


def test_some_default_paxos_seeds_have_damage():
    simulations = run.Simulations("paxos", None, 300)
    assert 5 < sum([simulations.configuration(seed).damage > 0 for seed in range(100)]) < 30


@pytest.mark.interpreted
@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_a_conflict_fails_a_run_without_damage(mode, monkeypatch):
    once = iter([True])
    monkeypatch.setattr(Conflicts, "is_conflicting", lambda *arguments: next(once, False))
    monkeypatch.setattr(Acceptor, "conflicts", property(lambda self: 1, lambda self, count: None), raising=False)
    assert "conflicts" in run.Simulations(mode, 3, 5, ("keys=1",), transactions=False).simulate(0).failure.message
