"""The judge of pipelined Redis commands accepts exactly the histories that have a serial order."""

import itertools
import random

import pytest

from paxoskv.sim.history.pipelines import PipelinedCall, judge_pipelines
from paxoskv.sim.history.precedence import AnyOf, Before, OutOfBudget, Rule, find_conflict

ERRORS = ("failed", "unknown", "unanswered", "aborted")


def history(*phases):
    """Each phase ends before the next begins, and a server reads a connection's calls of one phase together.

    A call is "CONNECTION COMMAND; COMMAND" and its replies or its error. Connection "k" has CLIENT ORDER KEY, and the
    connection's next call with "EXEC" in front of its commands belongs to a WATCH.
    """
    calls, watches = [], {}
    for phase in phases:
        first = len(calls)
        for line, *replies in phase:
            name, text = line.split(maxsplit=1)
            commands = [each.encode().split() for each in text.removeprefix("EXEC").split(";")]
            call = PipelinedCall(len(calls), name, commands, has_key_order=name == "k", end=first + len(phase))
            call.last_received = call.end - 1
            if text.startswith("EXEC"):
                call.form, call.watch = "MULTI", watches.pop(name)
            elif text.startswith("WATCH"):
                watches[name] = call
            call.outcome, call.replies = (replies[0], ()) if replies[0] in ERRORS else ("ok", encoded(replies))
            calls.append(call)
    return calls


def encoded(reply):
    return list(map(encoded, reply)) if isinstance(reply, list) else reply.encode() if isinstance(reply, str) else reply


X_ONE, Y_ONE, X2 = ("a SET x 1", "OK"), ("a SET y 1", "OK"), ("a SET x 2", "OK")
WATCH, EXEC = ("w WATCH x", "OK"), ("w EXEC SET z 1", "OK")
CASES = {
    "a pointer follows its page": (None, [X_ONE, Y_ONE, ("b GET y", "1"), ("b GET x", "1")]),
    "a pointer precedes its page": ("order", [X_ONE, Y_ONE, ("b GET y", "1"), ("b GET x", None)]),
    "both read before the other's write": ("order", [X_ONE, ("a GET y", None), ("b SET y 1", "OK"), ("b GET x", None)]),
    "a read is concurrent": (None, [X_ONE, ("b GET x", None)]),
    "a read is stale": ("order", [X_ONE], [X2], [("b GET x", "1")]),
    "a read sees the future": ("order", [("b GET x", "1")], [X_ONE]),
    "two readers disagree on blind writes": (
        "order",
        [X_ONE, ("b SET x 2", "OK"), ("c GET x", "1"), ("c GET x", "2"), ("d GET x", "2"), ("d GET x", "1")],
    ),
    "MGET sees half an MSET": ("order", [("a MSET x 1 y 1", "OK"), ("b MGET x y", ["1", None])]),
    "EXISTS sees half a DEL": ("order", [X_ONE, Y_ONE], [("a DEL x y", 2), ("b EXISTS x y", 1)]),
    "DEL finds either key": (None, [X_ONE, ("b SET y 1", "OK"), ("c DEL x y", 1)], [("c MGET x y", ["1", None])]),
    "DEL finds one key and removes two": ("order", [X_ONE, Y_ONE, ("c DEL x y", 1)], [("c MGET x y", [None, None])]),
    "a key is absent again": (None, [X_ONE, Y_ONE, ("a DEL x", 1), ("b MGET x y", [None, "1"])]),
    "an absent key is set and deleted around a read": (
        "order",
        [X_ONE, Y_ONE, ("a SET y 2", "OK"), ("a DEL x", 1), ("b MGET x y", [None, "1"])],
    ),
    "two take a lock": ("order", [("a SET x 1 NX", "OK"), ("b SET x 2 NX", "OK")]),
    "two take a lock in turn": (None, [("a SET x 1 NX", "OK"), ("b SET x 2 NX", "OK"), ("b DEL x", 1)]),
    "an unknown SET NX replaces a value": ("order", [X_ONE], [("b SET x 2 NX", "unknown")], [("c GET x", "2")]),
    "an increment is lost": ("order", [("a INCRBY n 1", 1), ("b INCRBY n 2", 2)]),
    "increments add up": (None, [("a INCRBY n 1", 3), ("b INCRBY n 2", 2), ("c GET n", "2")]),
    "an append is lost": ("order", [("a APPEND l <1>", 3), ("b APPEND l <2>", 3)], [("c GET l", "<2>")]),
    "an append has a wrong length": ("order", [("a APPEND l <1>", 3), ("b APPEND l <2>", 3), ("c GET l", "<1><2>")]),
    "an append is repeated": ("duplicate", [("a APPEND l <1>", "unknown")], [("c GET l", "<1><1>")]),
    "a value has no writer": ("illegal", [X_ONE, ("b GET x", "7")]),
    "a failed write takes effect": ("indefinite", [("a SET x 1", "failed")], [("b GET x", "1")]),
    "an unknown write never takes effect": (None, [("a SET x 1", "unknown")], [("a GET x", None)]),
    "an unknown write takes effect late": (None, [("a SET x 1", "unknown")], [X2], [("a GET x", "1")]),
    "an unknown write takes effect early": ("order", [X2, ("a SET y 1", "unknown"), ("b MGET x y", [None, "1"])]),
    "half an unknown write takes effect": (
        "order",
        [("a MSET x 1 y 1", "unknown")],
        [("b GET x", "1"), ("b GET y", None)],
    ),
    "a read runs behind an error": (None, [("a SET x 1", "failed"), ("a GET y", None)]),
    "a write runs behind an error": ("order", [("a GET x", "failed"), Y_ONE]),
    "a write arrives after an error": (None, [("a SET x 1", "failed")], [Y_ONE]),
    "an unanswered write runs behind an error": (
        "order",
        [("a SET x 1", "failed"), ("a SET y 1", "unanswered")],
        [("b GET y", "1")],
    ),
    "a read shares an unknown commit": (None, [("a GET x", "failed"), ("a SET y 1", "unknown")], [("b GET y", "1")]),
    "only the second unanswered write runs": (
        "order",
        [("a SET x 1", "unanswered"), ("a SET y 1", "unanswered")],
        [("b MGET x y", [None, "1"])],
    ),
    "key order lets other keys overtake": (
        None,
        [("k SET x 1", "OK"), ("k SET y 1", "OK"), ("b MGET x y", [None, "1"])],
    ),
    "key order holds on a key": ("order", [("k SET x 1", "OK"), ("k GET x", None)]),
    "key order has barriers": (
        "order",
        [("k SET x 1", "OK"), ("k EXISTS u v", 0), ("k SET y 1", "OK"), ("b MGET x y", [None, "1"])],
    ),
    "EXEC ignores a set and a deletion": ("order", [WATCH], [X_ONE, ("a DEL x", 1)], [EXEC]),
    "EXEC ignores a deletion": ("order", [X_ONE], [WATCH], [("a DEL x", 1)], [EXEC]),
    "EXEC ignores writes without effect": (None, [WATCH], [("a DEL x", 0), ("a SET x 1", "unknown")], [EXEC]),
    "EXEC is concurrent with a write": (None, [WATCH], [X_ONE, EXEC]),
    "EXEC aborts needlessly": (None, [WATCH, ("w EXEC SET z 1", "aborted"), ("w SET y 1", "OK")]),
    "EXEC commits after a failed WATCH": ("illegal", [("w WATCH x", "failed")], [EXEC]),
}


@pytest.mark.parametrize("name", CASES)
def test_a_small_history_gets_its_verdict(name):
    kind, *phases = CASES[name]
    violation = judge_pipelines(history(*phases), 100)
    assert (violation and violation.kind) == kind, violation


def test_a_violation_names_the_calls_of_its_cycle_and_no_others():
    padding = [(f"a GET other{number}", None) for number in range(256)]
    violation = judge_pipelines(history([X_ONE, *padding, Y_ONE, ("b GET y", "1"), ("b GET x", None)]), 0)
    assert sorted(violation.calls) == [0, 257, 258, 259]
    assert "call 259 of b: GET x -> None" in violation.message


def execute(store, command):
    """Run a command as Redis does."""
    name, key, *rest = command
    old = store.get(key)
    if name in (b"MGET", b"EXISTS"):
        return [store.get(each) for each in command[1:]] if name == b"MGET" else sum(map(store.__contains__, command))
    if name == b"DEL":
        return sum([store.pop(each, None) is not None for each in command[1:]])
    if name == b"GET" or (rest[1:] == [b"NX"] and old):
        return old if name == b"GET" else None
    store.update(zip(command[1::2], command[2::2], strict=False))
    return old if name == b"GETSET" else b"OK"


def has_serial_order(calls, store):
    """Try every order. Unknown calls may be left over."""
    waiting = [call for call in calls if call.outcome == "ok"]
    for call in calls if waiting else ():
        if not any(each.connection == call.connection and each.number < call.number for each in waiting):
            after, rest = dict(store), [each for each in calls if each is not call]
            replies = [execute(after, command) for command in call.commands]
            if (call.outcome != "ok" or replies == call.replies) and has_serial_order(rest, after):
                return True
    return not waiting


def test_the_judge_agrees_with_a_search_of_all_orders():
    texts = ["GET X", "GET X", "MGET X Y", "EXISTS X Y", "DEL X", "DEL X Y"]
    texts += ["SET X N", "SET X N NX", "GETSET X N", "MSET X N Y N"]
    verdicts = []
    for seed in range(200):
        rng, store, calls = random.Random(seed), {}, []
        for number in range(7):
            words = dict(zip("XYN", [*rng.sample("xy", 2), str(number)], strict=True))
            command = [words.get(word, word).encode() for word in rng.choice(texts).split()]
            calls.append(PipelinedCall(number, rng.choice("abc"), [command], end=7))
        for call in rng.sample(calls, len(calls)):
            reply = execute(store, call.commands[0])
            call.outcome, call.replies = ("ok", [reply]) if rng.random() < 0.8 else ("unknown", ())
        verdicts.append(has_serial_order(calls, {}))
        assert (judge_pipelines(calls, 100) is None) == verdicts[-1], seed
    assert 50 < sum(verdicts) < 150


def test_a_conflict_that_needs_a_search_is_found_behind_many_unrelated_choices():
    unrelated = [AnyOf([Before(call, call + 1), Before(call + 1, call)]) for call in range(4, 104, 2)]
    hard = [AnyOf([Before(*one), Before(*other)]) for one in ((0, 1), (1, 0)) for other in ((2, 3), (3, 2))]
    rules = [Rule(formula, "a fact") for formula in itertools.chain(unrelated, hard)]
    assert find_conflict([104] * 104, rules[:-1], 200) is None
    assert find_conflict([104] * 104, rules, 200) is not None
    with pytest.raises(OutOfBudget):
        find_conflict([104] * 104, rules, 10)
