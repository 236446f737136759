"""A fault command gets a warning only if the probes show that it did nothing."""

import pytest

from paxoskv.tools.verify.nemesis import Incident
from paxoskv.tools.verify.probes import Probe, describe_ineffective

CALM = [Probe(second, second + 0.005, True) for second in range(30)]


def cut(node, start, finish, started=True):
    return Incident("cut", f"cut node{node}", (node,), start, finish, started)


@pytest.mark.parametrize(
    ("probe", "warnings"),
    [
        pytest.param(Probe(11, 11.03, True), 1, id="noise"),
        pytest.param(Probe(3, 5, False), 1, id="earlier failure"),
        pytest.param(Probe(11, 11.001, False), 0, id="failure"),
        pytest.param(Probe(9.9, 10.9, True), 0, id="delay"),
    ],
)
def test_a_failure_or_delay_on_any_node_is_an_effect(probe, warnings):
    assert len(describe_ineffective([cut(1, 10, 15)], [CALM, [*CALM, probe]], 30)) == warnings


def test_each_target_is_judged_alone_unless_its_fault_was_cut_short():
    incidents = [cut(1, 1, 5), cut(2, 10, 15), cut(1, 20, 25), cut(3, 28.9, 29.2)]
    [warning] = describe_ineffective(incidents, [[*CALM, Probe(2, 4, False)]], 29.1)
    assert "cut node2" in warning


@pytest.mark.parametrize("incident", [cut(1, 1.2, 1.3), cut(1, 0, None), cut(1, 1, 5, started=False)])
def test_nothing_is_claimed_without_evidence(incident):
    assert describe_ineffective([incident], [CALM], 30) == []
