"""Drawn resource limits."""

import random
from dataclasses import fields

import pytest
from harness.mutants import Mutant, planted

from paxoskv.core.limits import Capacity
from paxoskv.sim.engine import run
from paxoskv.sim.engine.configuration import add_rare_paths, draw
from paxoskv.sim.engine.limits import draw_capacity


def test_each_drawn_limit_is_tiny_in_some_runs_and_the_default_in_others() -> None:
    drawn = [draw_capacity(random.Random(seed)) for seed in range(50)]
    assert drawn[7] == draw_capacity(random.Random(7))
    varied = [each.name for each in fields(Capacity) if len({getattr(one, each.name) for one in drawn}) > 1]
    assert {"page_keys", "batch_bytes", "tombstones", "checkpoint_slice", "retention"} <= set(varied)
    for name in varied:
        assert getattr(Capacity(), name) in [getattr(one, name) for one in drawn], name


@pytest.mark.interpreted
@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_random_runs_split_the_table_and_catch_a_record_that_this_loses(mode: str) -> None:
    where = "paxoskv.core.records.table:RecordTable.add"
    mutant = Mutant("splitting the table loses a record", "", where, "in whole.items()", "in list(whole.items())[1:]")
    splitting = (each for seed in range(20) if (each := add_rare_paths(draw(seed, mode))).capacity.table_seed)
    with planted(mutant):
        configuration = next(each for each in splitting if run.simulate(each).failure is not None)
    assert run.simulate(configuration).failure is None
