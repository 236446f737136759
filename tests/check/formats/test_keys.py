"""The decision whether a history has keys, and where they are."""

import io

import pytest

from check.formats.jepsen_lines import call, crashed
from check.formats.json_lines import Echo, failed, line, load, outcome
from paxoskv.check import Recorder, Unreadable, write
from paxoskv.check.models import Mutex, Queue, Set

WRITES = call("write", "[1 5]") + call("write", "[2 6]")
ADDS = call("add", "[7 7]") + call("add", "[7 8]")
KEYED = call("write", 1, extra=', :key "x"')


@pytest.mark.parametrize(
    ("model", "text", "expected"),
    [
        (None, WRITES + call("read", "[1 nil]", "[1 5]") + failed("read") + crashed("read"), "pairs ok"),
        (None, WRITES + call("read", result="[1 5]"), "none illegal"),
        (None, WRITES, "pairs ok"),
        (None, WRITES + failed("read", "[3 nil]"), "pairs ok"),
        (None, WRITES + call("cas", "[1 [5 7]]"), "pairs ok"),
        (None, WRITES + call("cas", "[[2 6] [1 5]]") + call("read", result="[1 5]"), "none ok"),
        (None, WRITES + call("swap", "[1 7]", "[1 5]"), "pairs ok"),
        (None, WRITES + call("read", "[1 0]", "[1 5]"), "pairs ok"),
        (None, WRITES + call("read", "[2 6]"), "pairs ok"),
        (None, WRITES + call("read", "[2 5]"), "pairs illegal"),
        (None, call("add", "[1 5]") + call("add", "[2 6]") + call("read", "[1 5]"), "pairs ok"),
        (None, call("write", "[1 [nil 5]]", "[1 [2 5]]") + call("write", "[2 [nil 5]]", "[2 [1 5]]"), "pairs ok"),
        (None, call("write", "[nil 5]", "[1 5]") + failed("read") + call("read", "[nil nil]", "[1 5]"), "none ok"),
        (None, call("write", 0) + call("cas", "[0 [1 2]]"), "none ok"),
        (None, KEYED + failed("write", 2) + crashed("read"), "field ok"),
        (None, KEYED + call("read", '["x" nil]'), "pairs illegal"),
        (None, call("write", 1) + failed("write", "2, :key 1") + call("read"), "none illegal"),
        ("mutex", call("acquire", "[1 nil]") + call("acquire", "[2 nil]"), "pairs ok"),
        ("mutex", call("acquire", "[1 nil]", "true") + call("release", "[2 nil]", "true"), "pairs illegal"),
        ("mutex", call("acquire", "[1 1]") + call("release", "[1 1]") + call("acquire", "[2 1]"), "pairs ok"),
        (
            "queue",
            call("enqueue", "[1 5]") + call("enqueue", "[2 6]") + call("dequeue", result="[2 6]"),
            "none illegal",
        ),
        ("set", call("add", "[1 5]") + call("add", "[2 6]") + call("read", "[1 #{5}]"), "pairs ok"),
        ("semaphore", call("acquire", "[1 1]", "[1 [0 1]]") + call("acquire", "[2 1]", "[2 [0 1]]"), "pairs ok"),
        ("multi-register", call("txn", "[[:w 1 1] [:r 1 nil]]", "[[:w 1 1] [:r 1 1]]"), "none ok"),
        ("multi-register", call("txn", "[1 [[:w 1 1]]]") + call("txn", "[2 [[:r 1 nil]]]"), "pairs ok"),
    ],
    ids=lambda value: str(value)[:14],
)
def test_keys_are_found_where_the_history_shows_them(model, text, expected):
    assert " ".join(outcome(text, model)) == expected


@pytest.mark.parametrize(
    ("model", "text"),
    [
        (None, KEYED + call("read")),
        (None, KEYED + crashed("write", 2) + call("read", result=2, extra=', :key "x"')),
        (None, KEYED + call("write", "[1 2]") + call("read", result=1, extra=', :key "x"')),
        (None, call("read", "[1 nil]") + call("write", "[nil 2]")),
        (None, call("read", "[1 [nil nil]]") + call("write", "[nil 2]")),
        (None, call("txn", "[[:w 1 1]]") + call("read")),
        (None, call("txn", "[[:w 1 1]]", extra=", :key 1") + call("txn", "[[:r 1 nil]]")),
        ("queue", call("dequeue", "[1 nil]") + call("enqueue", 1)),
        ("mutex", call("acquire", "[1 :a]") + call("release") + call("acquire", "[1 :b]")),
        ("mutex", call("acquire", extra=", :key 1") + call("acquire")),
        (None, line("put", 0, key="x", value=1) + "\n" + line("get", 2, result=None)),
        (None, line("put", 0, key_base64="/w==", value=1) + "\n" + line("get", 2, key=None, result=None)),
        (None, line("get", 0, key="x", result=None) + '\n{"initial": 1}'),
    ],
    ids=lambda value: str(value)[:8],
)
def test_a_call_without_a_key_among_keyed_ones_is_refused(model, text):
    with pytest.raises(Unreadable, match=r"^line 3: .*--keys (none|field)"):
        load(text, model)


@pytest.mark.parametrize("text", [KEYED + call("read"), line("put", 0, key="x", value=1) + line("get", 2, result=None)])
def test_the_option_says_what_a_missing_key_means(text):
    assert outcome(text, keys="none") == ("none", "illegal")
    assert outcome(text, keys="field") == ("field", "ok")


def test_lines_without_a_key_or_an_effect_are_skipped_only_among_keyed_ones():
    lost = line("put", 0, value=1, outcome="failed") + line("get", 0, outcome="unknown")
    history = load(lost + line("get", 2, key="x", result=None) + lost)
    assert (history.keys, sum(history.ignored.values())) == ([b"x"], 4)
    assert [each.number for each in load(lost + line("get", 2, result=None) + lost)] == [1, 2, 3, 4, 5]
    assert len(load(lost)) == 2


def test_the_recorders_empty_key_is_a_key():
    recorder, target = Recorder(), io.StringIO()
    for key in ("x", ""):
        with recorder.call(client=1, kind="get", key=key) as each:
            each.returned(None)
    write(recorder.history(), target)
    assert load(target.getvalue()).keys == [b"x", b""]


@pytest.mark.parametrize(
    ("model", "text", "right", "wrong"),
    [
        (None, WRITES + call("read", "[1 nil]", "?"), "5", "6"),
        (
            None,
            call("write", "[1 [3 4]]") + call("write", "[1 [5 6]]") + call("read", "[1 nil]", "?"),
            "[5 6]",
            "[3 4]",
        ),
        (None, call("append", "[1 1]") + call("append", "[1 2]") + call("read", "[1 nil]", "?"), "[1 2]", "[2 1]"),
        ("set", ADDS + call("read", "[7 nil]", "?"), "[7 8]", "[7]"),
        ("set", ADDS + call("read", "[7 nil]", "?"), "[8 7]", "[7 [8]]"),
        ("queue", call("enqueue", "[1 5]") + call("dequeue", "[1 nil]", "?"), "5", "1"),
    ],
    ids=lambda value: str(value)[:8],
)
def test_a_keyed_read_may_answer_without_its_key(model, text, right, wrong):
    assert outcome(text.replace("?", right), model) == ("pairs", "ok")
    assert outcome(text.replace("?", wrong), model) == ("pairs", "illegal")


class PlainSet(Set):
    pass


class LossyQueue(Queue):
    def step(self, state, operation):
        yield from super().step(state, operation)
        if operation.kind == "enqueue":
            yield state


class Locks(Mutex):
    def partition(self, operation):
        return operation.argument[0]


class Sets(Set):
    def step(self, state, operation):
        key, _ = operation.argument
        if operation.kind == "add":
            yield state | {operation.argument}
        elif operation.may_return((key, frozenset(value for owner, value in state if owner == key))):
            yield state


@pytest.mark.parametrize(
    ("model", "text", "source"),
    [
        (PlainSet(), call("add", "[7 1]") + call("read", "[7 nil]", "[7 #{1}]"), "pairs"),
        (LossyQueue(), call("enqueue", "[7 1]") + call("dequeue", "[7 nil]"), "pairs"),
        (Locks(), call("acquire", "[1 nil]") + call("acquire", "[2 nil]"), "none"),
        (Sets(), call("add", "[7 1]") + call("read", "[7 nil]", "[7 #{1}]"), "none"),
    ],
    ids=lambda value: type(value).__name__,
)
def test_a_subclass_of_a_built_in_model_gets_keys_unless_it_unwraps_pairs_itself(model, text, source):
    assert outcome(text, model) == (source, "ok")


class Pool(Queue):
    def step(self, state, operation):
        if operation.kind == "enqueue":
            yield (*state, operation.argument)
        elif operation.may_return(state[0]):
            yield state[1:]


def test_a_call_that_cannot_come_first_does_not_merge_keys():
    takes = call("dequeue", "[:a nil]", "[:a 1]") + call("dequeue", "[:b nil]", "[:b 1]")
    assert outcome(takes, Pool(), initial="[1 2]") == ("pairs", "ok")
    assert outcome(call("enqueue", "[:b 1]") + call("enqueue", "[:a 1]") + takes, Pool()) == ("pairs", "ok")


def test_a_users_model_gets_keys_from_pairs_only_on_request():
    assert outcome(call("f", "[1 5]"), Echo()) == ("none", "illegal")
    assert outcome(call("f", "[1 5]"), Echo(), keys="pairs") == ("pairs", "ok")
