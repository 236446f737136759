"""However the calls overlap, a check looks at its deadline after at most a few passes over them.

The clock is the number of executed lines, so nothing here depends on the machine's speed.
"""

import itertools
import random
import sys
from types import SimpleNamespace

import pytest

from paxoskv.check import History, Model, ModelHistory, ModelOperation, Operation, check
from paxoskv.check.running import meter, schedule
from paxoskv.check.running.stopping import TICK_S

CALLS = 400
LINES_PER_TICK = 1000
LINES_MAX = 200_000
LINES_PER_CALL_MAX = 40


def history_of(*calls):
    """Each call is a kind, a start, a finish or None, and further fields."""
    return History(
        Operation(at, at, kind, b"k", start, finish, "unknown" if finish is None else "ok", **fields)
        for at, (kind, start, finish, fields) in enumerate(calls)
    )


def overlapping_calls():
    rng, value, calls = random.Random(1), None, []
    for at in range(CALLS):
        times = at - CALLS / 3 * rng.random(), at + CALLS / 3 * rng.random()
        if rng.random() < 0.5:
            calls.append(("get", *times, {"result": value}))
        else:
            value = b"twice" if at > CALLS - 20 else b"%d" % at
            calls.append(("put", *times, {"argument": value}))
    return history_of(*calls)


def reads_of_the_absent_key_one_after_another():
    return history_of(
        *[("get", at, at + 0.5, {}) for at in range(CALLS)],
        ("delete", 0, None, {}),
        ("put", CALLS, CALLS, {"argument": b"a", "version": 1}),
    )


def appends_of_many_lengths():
    suffixes = [b"<%b>" % (b"x" * at) for at in range(CALLS)]
    return [("append", at, at, {"argument": suffix}) for at, suffix in enumerate(suffixes)], b"".join(suffixes)


def a_list():
    appends, whole = appends_of_many_lengths()
    return history_of(*appends, ("get", CALLS, CALLS, {"result": whole}))


def a_string_that_is_also_written():
    appends, whole = appends_of_many_lengths()
    return history_of(("put", -1, -1, {"argument": b"a"}), *appends, ("get", CALLS, CALLS, {"result": b"a" + whole}))


def versions_without_a_writer():
    unanswered = [("append", 0, None, {"argument": b"x" * (at + 1)}) for at in range(CALLS // 2)]
    reads = [("get", at, at, {"result": b"x" * CALLS, "version": at + 1}) for at in range(CALLS // 2)]
    return history_of(*unanswered, *reads)


class Scatter(Model):
    """Each call can lead to many states."""

    def initial(self):
        return -1

    def step(self, state, operation):
        return list(range(CALLS)) if operation.kind == "scatter" else []


def a_model_with_many_next_states():
    calls = [ModelOperation(at, at, "scatter", 0, 1, "ok") for at in range(3)]
    return ModelHistory(Scatter(), [*calls, ModelOperation(3, 3, "impossible", 2, 3, "ok")])


@pytest.mark.parametrize(
    "build",
    [
        overlapping_calls,
        reads_of_the_absent_key_one_after_another,
        a_list,
        a_string_that_is_also_written,
        versions_without_a_writer,
        a_model_with_many_next_states,
    ],
)
def test_the_work_between_ticks_is_linear_in_the_history(build, monkeypatch):
    history, lines, ticks = build(), 0, [0]

    def count(frame, event, argument):
        nonlocal lines
        lines += 1
        return count

    monkeypatch.setattr(meter, "time", SimpleNamespace(monotonic=lambda: lines * TICK_S / LINES_PER_TICK))
    monkeypatch.setattr(schedule, "time", SimpleNamespace(monotonic=lambda: lines))
    outer = sys.gettrace()
    sys.settrace(count)
    try:
        check(history, timeout=LINES_MAX, tick=lambda states: ticks.append(lines))
    finally:
        sys.settrace(outer)
    longest = max(later - earlier for earlier, later in itertools.pairwise([*ticks, lines]))
    assert longest < LINES_PER_CALL_MAX * CALLS < lines
