"""Simulated clients that resend and hedge."""

from dataclasses import replace

import pytest
from harness.mutants import Mutant, planted

from paxoskv.sim.engine import run
from paxoskv.sim.engine.configuration import draw

pytestmark = pytest.mark.parametrize("mode", ["paxos", "raft"])

TABLE = "paxoskv.core.result_table:ResultTable."
COPIES = "paxoskv.core.retry:WriteCopies."
MUTANTS = (
    Mutant("unmarked resend", "R1", COPIES + "resend", "as_resend(self._first)", "self._first"),
    Mutant("no lookup", "R3", TABLE + "check", "if stored is not None:", "if False:"),
    Mutant("no watermark for resends", "R4", TABLE + "check", "self.evicted if retry", "_ZERO if retry"),
    Mutant("no watermark for first copies", "R4", TABLE + "check", "else self.evicted_resent", "else _ZERO"),
    Mutant("failures not recorded", "R5", TABLE + "record", "value = ", "if result.status: return\n    value = "),
    Mutant("resent write acknowledged", "R8", COPIES + "may_acknowledge", "self.sent == 1", "True"),
    Mutant("one refusal is definite", "R9", COPIES + "_verdict", "self._failed == self.sent", "self._failed"),
)


def simulate(mode, seed):
    configuration = draw(seed, mode, nodes=3, operations=100)
    return run.simulate(replace(configuration, keys=1, reads=0.1, retryable=1.0, results=(1, 512)[seed % 2]))


def test_resent_writes_execute_at_most_once(mode):
    reports = [simulate(mode, seed) for seed in range(4)]
    assert [report.failure for report in reports] == [None] * 4
    for mark in ("writes resent", "writes reissued", "results repeated", "copies refused"):
        assert any(report.marks[mark] for report in reports), mark


@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
def test_the_invariant_catches_each_mutant(mode, mutant):
    with planted(mutant):
        failures = (simulate(mode, seed).failure for seed in range(30))
        assert any(failure and "(at most once)" in failure.message for failure in failures)
