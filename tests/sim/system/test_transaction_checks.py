"""The checks of transaction histories accept valid ones, and reject each kind of violation with a readable message."""

import pytest

from paxoskv.sim.history import judge as checks
from paxoskv.sim.history.transaction import Action, RecordedTransaction, Reply
from paxoskv.sim.system.history import TOKEN


def put(key, number, **options):
    return Action("put", key, b"<%d>" % number, **options), Reply(None, number)


def append(key, number, length=3):
    return Action("append", key, b"<%d>" % number), Reply(length, number)


def get(key, *numbers, version=None):
    value = b"".join(b"<%d>" % number for number in numbers) or None
    return Action("get", key), Reply(value, version or max(numbers, default=0))


def delete(key):
    return Action("delete", key), Reply(True, 0)


def call(start, finish, *steps, outcome="ok", refused=None):
    actions, replies = zip(*steps, strict=True)
    if finish is None or outcome == "failed":
        return RecordedTransaction(0, "c", "atomic", actions, start, finish, "unknown" if finish is None else outcome)
    return RecordedTransaction(0, "c", "atomic", actions, start, finish, outcome, replies, refused)


def judge(calls, trusts_clocks=True, budget=1000):
    for number, each in enumerate(calls, 1):
        each.number = number
    return checks.judge(calls, TOKEN, trusts_clocks, budget)


A, B = b"a", b"b"
BOTH = call(0, 1, put(A, 1), put(B, 2))
VALID = {
    "no calls": [],
    "an unanswered write that is seen late": [
        call(0, None, put(A, 1), put(B, 2)),
        call(1, 2, get(A), get(B)),
        call(3, 4, get(A, 1), get(B, 2)),
    ],
    "an unanswered delete": [BOTH, call(2, None, delete(A), delete(B)), call(3, 4, get(A), get(B))],
    "one of two keys expires": [call(0, 1, put(A, 1, ttl=0.5), put(B, 2)), call(2, 3, get(A), get(B, 2))],
}
INVALID = {
    "half a transaction": ([BOTH, call(0, 2, get(A, 1), get(B))], "illegal", "None of these can follow"),
    "half an unanswered delete": (
        [BOTH, call(2, None, delete(A), delete(B)), call(3, 4, get(A), get(B, 2))],
        "illegal",
        "call 3, atomic [get a -> None; get b -> <2> at version 2]",
    ),
    "write skew": ([call(0, 1, get(A), append(B, 1)), call(0, 1, get(B), append(A, 2))], "illegal", "G2-item"),
    "a stale read of one key after a read of another": (
        [call(0, 9, put(A, 1), put(B, 2)), call(1, 2, get(A, 1)), call(3, 4, get(B))],
        "illegal",
        "NOT strictly serializable",
    ),
    "a false condition passes": ([BOTH, call(2, 3, put(A, 3, condition=2))], "illegal", "if version 2"),
    "a true condition fails": (
        [BOTH, call(2, 3, (Action("check", A, None, 1), Reply(b"<1>", 1)), refused=0)],
        "illegal",
        "although it holds",
    ),
    "a version falls": ([call(0, 1, put(A, 2)), call(2, 3, put(A, 1))], "illegal", "version 1 is next"),
    "a value has two versions": ([BOTH, call(2, 3, get(A, 1, version=7))], "illegal", "disagree on a version of a"),
    "early expiry": ([call(0, 1, put(A, 1, ttl=60)), call(2, 3, get(A))], "illegal", "It leaves a = <1>"),
    "a value that nobody wrote": ([call(0, 1, get(A, 1))], "illegal", "nobody has written <1>"),
    "an append twice": ([call(0, None, append(A, 1)), call(1, 2, get(A, 1, 1))], "duplicate", "2 times"),
    "a write despite an error": (
        [call(0, 1, put(A, 1), outcome="failed"), call(2, 3, get(A, 1))],
        "indefinite",
        "call 1, atomic [put a <1>] got a definite error",
    ),
}


@pytest.mark.parametrize("name", VALID)
def test_a_valid_history_passes(name):
    assert judge(VALID[name]) is None


@pytest.mark.parametrize("name", INVALID)
def test_a_violation_is_explained(name):
    calls, kind, text = INVALID[name]
    failure = judge(calls)
    assert failure.kind == kind
    assert text in failure.message


def test_wrong_clocks_excuse_early_expiry():
    assert judge(INVALID["early expiry"][0], trusts_clocks=False) is None


@pytest.mark.parametrize(("total", "kind"), [(0b11110 << 15, None), (1 << 20, "undecided")])
def test_a_few_recent_calls_among_many_unanswered_ones_can_explain_a_history(total, kind):
    """No sum of the increments is the second total, but the search cannot try them all."""
    increments = [call(bit, None, (Action("incr", A, b"%d" % (1 << bit)), None)) for bit in range(20)]
    calls = [*increments, call(30, 31, (Action("get", A), Reply(b"%d" % total, 7)))]
    for number, each in enumerate(calls, 1):
        each.number = number
    found = checks.judge(calls, None, True, 1000)
    assert (found and found.kind) == kind


def test_an_undecided_search_is_a_failure():
    assert judge([call(number, number + 0.5, put(A, number)) for number in range(1, 20)], budget=1).kind == "undecided"
