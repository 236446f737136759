"""Calls share timers, and each unanswered call times out neither early nor much too late."""

from collections.abc import Callable
from functools import partial

import pytest
from hypothesis import given
from hypothesis import strategies as st

from paxoskv.client import deadlines


class Timer:
    def __init__(self, at: float, fire: Callable[[], object]) -> None:
        self.at = at
        self.fire = fire
        self.is_set = True

    def cancel(self) -> None:
        self.is_set = False


class Clock:
    def __init__(self) -> None:
        self.now = 0.0
        self.timers: list[Timer] = []

    def after(self, seconds: float, callback: Callable[..., object], *arguments: object) -> Timer:
        self.timers.append(Timer(self.now + seconds, partial(callback, *arguments)))
        return self.timers[-1]

    def advance(self, seconds: float) -> None:
        end = self.now + seconds
        for timer in sorted(self.timers, key=lambda timer: timer.at):
            if timer.is_set and timer.at <= end:
                self.now, timer.is_set = timer.at, False
                timer.fire()
        self.now = end


# For each call: the pause before it, its timeout, and whether it is answered at once.
CALLS = st.tuples(st.sampled_from((0, 0.001, 0.004, 1)), st.sampled_from((0.001, 1, 0.98, 5)), st.booleans())


@given(st.lists(CALLS, max_size=20))
def test_each_unanswered_call_times_out_at_its_deadline(calls: list[tuple[float, float, bool]]) -> None:
    clock, shared = Clock(), deadlines.Deadlines()
    late: list[float] = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(deadlines, "after", clock.after)
        for pause, seconds, is_answered in calls:
            clock.advance(pause)
            callback = partial(lambda due: late.append(clock.now - due), clock.now + seconds)
            deadline = shared.add(clock.now, seconds, callback)
            if is_answered:
                deadline.cancel(callback)
    clock.advance(10)
    assert len(late) == sum(not is_answered for _, _, is_answered in calls)
    assert all(0 <= seconds <= 0.01 for seconds in late)


def test_simultaneous_calls_share_one_timer_and_cancel_it(monkeypatch: pytest.MonkeyPatch) -> None:
    clock, shared = Clock(), deadlines.Deadlines()
    monkeypatch.setattr(deadlines, "after", clock.after)
    callbacks = [partial(pytest.fail, "an answered call timed out") for _ in range(100)]
    added = [shared.add(number * 1e-5, 5.0, callback) for number, callback in enumerate(callbacks)]
    for deadline, callback in zip(added, callbacks, strict=True):
        deadline.cancel(callback)
    assert [timer.is_set for timer in clock.timers] == [False]
