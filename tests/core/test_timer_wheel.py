"""The timer wheel, checked against a dictionary model."""

import random
import tracemalloc
from math import ceil

from paxoskv.core.records.timer_wheel import ENTRY_BYTES, TimerWheel


def test_each_key_is_due_once_at_its_last_scheduled_time() -> None:
    rng = random.Random(0)
    wheel = TimerWheel(4.0, 50 * (ENTRY_BYTES + 3))
    model: dict[bytes, int] = {}
    for now in range(2000):
        for _ in range(rng.randrange(8)):
            key, moment, force = b"%03d" % rng.randrange(200), now + rng.randrange(40), rng.random() < 0.1
            wheel.add(key, moment, force)
            if key in model or len(model) < 50 or force:
                model[key] = 4 * ceil(moment / 4)
            assert (key in wheel) == (key in model)
        assert all(wheel.deadline() <= moment for moment in model.values())
        count = rng.randrange(6)
        due = sorted(moment for moment in model.values() if moment <= now)[:count]
        assert [model.pop(key) for key in wheel.take(now, count)] == due


def test_rescheduled_keys_release_their_old_slots_memory() -> None:
    """Each request renews a session, so most keys leave a slot. Here one key stays in each slot."""
    keys = [b"%d" % number for number in range(1000)]
    wheel = TimerWheel(1.0, 1 << 20)
    tracemalloc.start()
    try:
        for moment in range(50):
            for key in keys[moment:]:
                wheel.add(key, moment)
        taken, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert taken < len(keys) * ENTRY_BYTES
