"""The agenda against a dictionary."""

import random
import tracemalloc
from math import ceil

from paxoskv.core.records.timer_wheel import ENTRY_BYTES, TimerWheel


def test_each_key_comes_once_at_the_time_that_it_was_given_last() -> None:
    rng = random.Random(0)
    agenda = TimerWheel(4.0, 50 * (ENTRY_BYTES + 3))
    model: dict[bytes, int] = {}
    for now in range(2000):
        for _ in range(rng.randrange(8)):
            key, moment, in_any_case = b"%03d" % rng.randrange(200), now + rng.randrange(40), rng.random() < 0.1
            agenda.add(key, moment, in_any_case)
            if key in model or len(model) < 50 or in_any_case:
                model[key] = 4 * ceil(moment / 4)
            assert (key in agenda) == (key in model)
        assert all(agenda.deadline() <= moment for moment in model.values())
        count = rng.randrange(6)
        due = sorted(moment for moment in model.values() if moment <= now)[:count]
        assert [model.pop(key) for key in agenda.take(now, count)] == due


def test_keys_that_are_put_off_leave_no_memory_behind() -> None:
    """As sessions are, at each request; one of them ends in each slot."""
    keys = [b"%d" % number for number in range(1000)]
    agenda = TimerWheel(1.0, 1 << 20)
    tracemalloc.start()
    try:
        for moment in range(50):
            for key in keys[moment:]:
                agenda.add(key, moment)
        taken, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert taken < len(keys) * ENTRY_BYTES
