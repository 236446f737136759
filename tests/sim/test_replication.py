"""Without faults and without anti-entropy, both simulators require every replica to have every write in a second."""

from itertools import count, islice

import pytest
from harness.mutants import Mutant, planted

from paxoskv.sim.engine import run
from paxoskv.sim.system.seeds import SystemSimulations

LATE_REFUSAL_IGNORED = Mutant(
    "a late refusal counts as an acknowledgement",
    "section 9",
    "paxoskv.paxos.propose.batch:ProposalBatch.record_refusals",
    "not self.acks.has_quorum()",
    "True",
)


def healthy_runs(mode, number):
    """Return the first healthy runs among the default seeds."""
    drawn = map(run.Simulations(mode, None, 300).configuration, count())
    return list(islice((each for each in drawn if each.distant_s), number))


@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_healthy_engines_replicate_every_write_without_anti_entropy(mode):
    for report in map(run.simulate, healthy_runs(mode, 3)):
        assert report.failure is None
        assert not report.marks["audited_keys"]


@pytest.mark.interpreted
def test_the_engine_simulator_catches_an_ignored_late_refusal():
    with planted(LATE_REFUSAL_IGNORED):
        failures = (run.simulate(each).failure for each in healthy_runs("paxos", 12))
        assert "lacks a write" in next(filter(None, failures)).message


@pytest.mark.interpreted
def test_the_system_simulator_catches_an_ignored_late_refusal():
    simulations = SystemSimulations("paxos", 5, changes=("trial=distant-replica",), replicas=3)
    with planted(LATE_REFUSAL_IGNORED):
        caught = next(report for report in map(simulations.simulate, range(8)) if report.failure)
    assert caught.failure.kind == "replication"
    passed = simulations.simulate(caught.seed)
    assert passed.failure is None
    assert passed.marks["repaired"]
    assert not passed.marks["audited_keys"]
