"""The loop of a pre-fork worker, on a simulated clock."""

from types import SimpleNamespace

import pytest

from paxoskv import Unavailable
from paxoskv.tools.load import blocking_calls, recorder, workers
from paxoskv.tools.load.plan import Plan

CALL_S, CALL_CPU_S, IDLE_CPU_SHARE = 0.125, 0.001, 0.01


class World:
    """The clocks, the parent and the store of one worker. Its client also uses CPU time between calls."""

    def __init__(self):
        self.now = self.cpu_s = 0.0
        self.calls = []

    def wait_for_start(self):
        return self.now

    def wait_for_stop(self, seconds):
        self.now += seconds
        self.cpu_s += seconds * IDLE_CPU_SHARE
        return False

    def report_progress(self, operations):
        pass

    def put(self, key, value):
        self.calls.append(self.now)
        self.now += CALL_S
        self.cpu_s += CALL_CPU_S

    def get(self, key):
        self.now += CALL_S
        raise Unavailable("no quorum")


@pytest.fixture
def world(monkeypatch):
    world = World()
    clocks = SimpleNamespace(
        perf_counter=lambda: world.now, process_time=lambda: world.cpu_s, time=lambda: 0.0, sleep=lambda _: None
    )
    for module in (blocking_calls, recorder, workers):
        monkeypatch.setattr(module, "time", clocks)
    return world


def measure(world, **options):
    return workers._Worker(world, Plan([], clients=1, keys=5, **options), world).measure().to_json()


def test_cpu_time_includes_the_pauses_but_not_the_warm_up(world):
    found = measure(world, warmup_s=1.0, duration_s=2.0, pause_s=0.375)
    assert world.calls == [0.0, 0.5, 1.0, 1.5, 2.0, 2.5]
    assert (found["operations"], found["ops_per_s"], found["p99_ms"]) == (4, 2.0, 125.0)
    assert found["client_cpu_us"] == pytest.approx((CALL_CPU_S + 0.375 * IDLE_CPU_SHARE) * 1e6)


def test_workers_spread_their_first_calls_over_one_pause(world):
    measure(world, duration_s=2.0, pause_s=1.0, part=3, parts=4)
    assert world.calls == [0.75, 1.875]


def test_without_a_pause_calls_are_back_to_back(world):
    found = measure(world, duration_s=100 * CALL_S)
    assert world.calls == [number * CALL_S for number in range(100)]
    assert (found["operations"], found["client_cpu_us"]) == (100, pytest.approx(CALL_CPU_S * 1e6))


def test_failed_calls_are_counted_and_leave_no_cpu_time_per_call(world):
    found = measure(world, duration_s=0.5, read_ratio=1.0)
    assert (found["errors"], "client_cpu_us" in found) == ({"unavailable": 4}, False)
