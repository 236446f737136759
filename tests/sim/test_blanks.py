"""Rows of any node become unreadable, and no check makes an exception for them."""

from collections import Counter

import pytest

from paxoskv.core.blanks import encode_blank
from paxoskv.core.cluster.map import ClusterMap, Member
from paxoskv.sim.blank_limit import is_repairable
from paxoskv.sim.engine import run
from paxoskv.sim.engine.configuration import draw
from paxoskv.sim.engine.simulation import Simulation

BLANKS = ("blanks=0.5", "cache_bytes=1", "keys=3", "think_s=0.02")


def check_runs(*changes, moves=False, transactions=False):
    simulations, marks = run.Simulations("paxos", 3, 40, BLANKS + changes, False, moves, 0, transactions), Counter()
    for seed in range(3):
        report = simulations.simulate(seed)
        assert report.failure is None
        marks += report.marks
    return marks


@pytest.mark.parametrize("feature", ["plain", "transactions", "moves"])
def test_blanks_on_a_minority_give_no_wrong_answer_and_are_repaired(feature):
    marks = check_runs(moves=feature == "moves", transactions=feature == "transactions")
    assert not marks["keys lost to blanks"]
    for name in ("unreadable rows reported", "rows readable again", "repaired_blanks", "reference: bounds checked"):
        assert marks[name], name


def test_blanks_on_a_majority_give_no_wrong_answer():
    assert check_runs("excess_blanks=true")["keys lost to blanks"]


def test_some_default_paxos_seeds_have_blanks_and_some_of_those_too_many():
    drawn = [each for each in map(run.Simulations("paxos", None, 300).configuration, range(200)) if each.blanks]
    assert 20 < len(drawn) < 60
    assert 0 < sum([each.excess_blanks for each in drawn]) < len(drawn) / 2
    assert not any(each.blanks for each in map(run.Simulations("raft", None, 300).configuration, range(50)))


@pytest.mark.parametrize(("blank_nodes", "expected"), [((3,), True), ((1,), False), ((3, 4), False), ((), True)])
def test_a_key_needs_an_intact_majority_both_before_and_after_a_move(blank_nodes, expected):
    joint = ClusterMap.of((1, 2, 3, 4)).begin_move([Member(1), Member(2)], 0)
    assert is_repairable(joint, b"key", blank_nodes) == expected


def test_the_blank_of_an_unreadable_row_follows_the_ceiling_until_the_row_is_written():
    simulation = Simulation(draw(0, nodes=1, faults=False))
    disk = simulation._members.present[1].disk

    def write(key, promise):
        disk.write_records([(key, promise.to_bytes(8, "big") + bytes(8))], lambda: None)
        simulation.timeline.run(simulation.timeline.now + 1)

    write(b"a", 5)
    disk.make_unreadable(b"a")
    write(b"b", 9)
    write(b"", 99)
    assert disk.records[b"a"] == encode_blank(9)
    write(b"a", 6)
    assert not disk.blank_keys()
