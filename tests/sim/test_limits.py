"""Drawn resource limits."""

import random
from dataclasses import fields

from paxoskv.core.limits import Capacity
from paxoskv.sim.engine.limits import draw_capacity


def test_each_drawn_limit_is_tiny_in_some_runs_and_the_default_in_others() -> None:
    drawn = [draw_capacity(random.Random(seed)) for seed in range(50)]
    assert drawn[7] == draw_capacity(random.Random(7))
    varied = [each.name for each in fields(Capacity) if len({getattr(one, each.name) for one in drawn}) > 1]
    assert {"page_keys", "batch_bytes", "tombstones", "checkpoint_slice", "retention"} <= set(varied)
    for name in varied:
        assert getattr(Capacity(), name) in [getattr(one, name) for one in drawn], name
