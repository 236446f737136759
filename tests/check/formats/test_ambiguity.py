"""Input with several readings is checked in each, and refused only if the verdicts differ."""

import io
import re

import pytest
from harness.mutants import Mutant, planted

from check.formats.jepsen_lines import call, crashed
from check.formats.json_lines import line, load, outcome
from paxoskv.check import Unreadable, check
from paxoskv.check.formats import missing_keys, read_transactions


def verdict(text, model=None, **options):
    return check(load(text, model, **options)).verdict.value


@pytest.mark.parametrize(("model", "function", "seen"), [(None, "append", "[1]"), ("set", "add", "#{1}")])
def test_updates_that_repeat_their_key_are_not_taken_for_collections(model, function, seen):
    text = call(function, "[1 1]") + call(function, "[1 2]") + call(function, "[2 nil]", "[2 1]")
    history = load(text + call("read", "[2 nil]", f"[2 {seen}]"), model)
    assert (check(history).verdict.value, history.ignored) == ("ok", {})


READ = call("read", "[1 nil]", "[1 5]")
APPENDS = call("append", "[1 1]") + call("append", "[1 2]")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (call("write", "[2 [1 5]]", '"OK"') + call("write", "[1 5]", '"OK"') + READ, "ok"),
        (call("write", "[1 1]") + call("cas", "[1 [1 5]]") + READ, "ok"),
        (APPENDS + call("read", "[1 nil]", "[1 [1 2]]") + call("read", "[1 nil]", "[1 2]"), "illegal"),
        (APPENDS + call("read", "[1 nil]", "[1]") + call("read", "[1 nil]", "[9 8]"), "illegal"),
        (call("write", "[1 [1 5]]") + call("write", "[1 6]") + READ, "illegal"),
    ],
    ids=range(5),
)
def test_each_function_has_one_form_of_result(text, expected):
    assert verdict(text) == expected


@pytest.mark.parametrize("acknowledgement", [None, '"OK"'])
def test_a_result_that_fits_both_forms_is_refused_if_that_decides_the_verdict(acknowledgement):
    text = call("write", "[1 [1 5]]", acknowledgement) + READ
    with pytest.raises(Unreadable, match=r"^line 4: .*\[1 5\] .* --keys pairs"):
        load(text)
    assert verdict(text, keys="pairs") == "illegal"


def test_the_form_of_results_is_part_of_the_key_decision():
    assert load(APPENDS + call("read", "[1 nil]", "[1 2]")).keying.evidence.endswith("of :read leave out the key")
    history = load(call("write", "[1 [1 5]]") + crashed("write", "[1 5]") + READ)
    assert history.keying.evidence.endswith("of :read give the same verdict with and without a key")


@pytest.mark.parametrize(("seen", "expected"), [("nil", "ok"), ("1", "illegal")])
def test_the_register_of_a_step_is_not_a_key_that_the_option_removes(seen, expected):
    text = call("txn", "[[:w :x 1]]") + call("txn", "[[:r :y nil]]", f"[[:r :y {seen}]]")
    assert verdict(text, keys="none") == expected


def test_no_key_field_is_looked_at_with_keys_none():
    text = call("write", 1) + call("read", result="1, :key 1")
    assert outcome(text, keys="none") == ("none", "ok")


def on(key, function, argument="nil", result=None):
    return call(function, argument, result, extra=f', :key "{key}"')


@pytest.mark.parametrize(
    ("model", "text", "expected"),
    [
        (None, on("a", "write", 1) + call("write", 2) + call("read", result=2), "ok"),
        (None, on("a", "write", 1) + call("write", 2) + on("b", "write", 3) + on("b", "read", result=3), "ok"),
        (None, on("a", "write", 1) + call("write", 2) + on("b", "read", result=3), "illegal"),
        ("queue", on("a", "dequeue") + call("enqueue", 1) + call("dequeue", result=1), "ok"),
        (None, line("put", 0, key="a", value=1) + "\n" + line("put", 2, value=2) + line("get", 4, result=2), "ok"),
        (None, line("put", 0, key="a", value=1) + '\n{"initial": 0}\n' + line("get", 2, key="a", result=1), "ok"),
    ],
    ids=range(6),
)
def test_a_missing_key_that_changes_no_verdict_gives_a_warning(model, text, expected):
    history = load(text, model)
    [warning] = history.warnings
    assert re.match(r"line 3: .*no key.*line 1\b", warning)
    assert check(history).verdict.value == expected


# This passes with the empty key and as one object, but not if the second write is on key a.
LOST_WRITE = on("a", "write", 1) + call("write", 2) + on("b", "write", 1) + on("a", "read", result=1)
TWO_LOST = on("a", "read") + call("write", 1) + call("write", 2) + on("a", "read", result=1) + on("b", "read", result=2)


@pytest.mark.parametrize("text", [LOST_WRITE, TWO_LOST], ids=["one", "two"])
def test_a_lost_key_may_be_any_of_the_keys(text):
    with pytest.raises(Unreadable, match=r"^line 3: .*no key"):
        load(text)


def test_missing_keys_are_compared_from_the_initial_value():
    text = line("get", 0, key="a", result=7) + line("put", 2, value=7) + line("get", 4, key="a", result=7)
    assert verdict(text, initial=b"7") == "ok"
    with pytest.raises(Unreadable, match=r"^line 2: .*no key"):
        load(text.replace('"value": 7', '"value": 8'), initial=b"7")


def test_too_many_readings_of_missing_keys_are_refused(monkeypatch):
    monkeypatch.setattr(missing_keys, "_REPEATED_OPERATIONS_MAX", 1)
    with pytest.raises(Unreadable, match=r"^line 3: .*no key"):
        load(on("a", "write", 1) + call("write", 2) + call("read", result=2))


def at(start, finish, function, argument="nil", result=None, process=0, completion="ok"):
    text = call(function, argument, result, process, ", :time ?").replace(":ok", f":{completion}")
    return text.replace("?", str(start), 1).replace("?", str(finish))


@pytest.mark.parametrize(
    "text",
    [
        at(10, 0, "write", 1, completion="info") + at(30, 40, "read", result=1, process=1),
        at(10, 20, "write", 1, completion="fail") + at(19, 40, "read"),
        at(11, 20, "write", 1).replace("\n", "\n{:process 1, :type :invoke, :f :read, :time 10}\n", 1),
    ],
    ids=["info", "fail", "two invocations"],
)
def test_times_that_order_no_calls_may_disagree_with_the_file(text):
    assert (verdict(text), load(text).warnings) == ("ok", [])


@pytest.mark.parametrize(("seen", "expected"), [(1, "ok"), (2, "illegal")])
def test_a_step_back_that_changes_no_verdict_gives_a_warning(seen, expected):
    history = load(at(10, 20, "write", 1) + at(19, 40, "read", result=seen))
    [warning] = history.warnings
    assert re.match(r"line 3: .*:time of process 0 .*line 2", warning)
    assert check(history).verdict.value == expected


STEP_BACK = at(10, 20, "write", 1) + at(19, 40, "read")


def test_a_step_back_that_changes_the_verdict_is_refused():
    with pytest.raises(Unreadable, match=r"^line 3: .*process 0 .* --order file"):
        load(STEP_BACK)


@pytest.mark.parametrize(("seen", "expected"), [("nil", "ok"), (5, "illegal")])
def test_time_decides_between_processes_with_one_warning(seen, expected):
    history = load(
        at(100, 100, "write", 5) + at(50, 50, "read", result=seen, process=1) + at(60, 60, "read", process=2)
    )
    [warning] = history.warnings
    assert re.match(r"line 3: :time .*line 2", warning)
    assert warning.endswith("--order file")
    assert check(history).verdict.value == expected


def test_a_completion_that_time_moves_before_an_invocation_gives_a_warning():
    invocation, completion = at(1, 2, "write", 5).splitlines(keepends=True)
    text = invocation + at(3, 4, "read", process=1) + completion
    assert re.match(r"line 4: :time .*line 2", load(text).warnings[0])


def test_the_clocks_of_transactions_are_compared_with_the_file_too():
    def transactions(process):
        text = at(5, 5, "txn", "[[:append :x 1]]") + at(1, 1, "txn", "[[:r :x nil]]", process=process)
        return read_transactions(io.BytesIO(text.encode()))

    assert transactions(1).warnings[0].endswith("--order file")
    with pytest.raises(Unreadable, match=r"^line 3: .*:time of process 0"):
        transactions(0)


_FORMATS = "paxoskv.check.formats."


@pytest.mark.parametrize(
    ("text", "where", "old"),
    [
        (STEP_BACK, "jepsen.clocks:convert_in_order", "not have_same_verdict("),
        (call("write", "[1 [1 5]]") + READ, "jepsen.pairs:_Answers._may_be_bare", "edn.show(call.result) in written"),
        (LOST_WRITE, "missing_keys:settle_missing_keys", 'fails(key, b"")'),
        (TWO_LOST, "missing_keys:settle_missing_keys", "len(keys) > 1"),
    ],
    ids=["order", "results", "lost key", "lost keys"],
)
def test_each_refusal_catches_a_reader_that_skips_a_reading(text, where, old):
    also = (_FORMATS + "keys",) if where.startswith("missing_keys") else ()
    with planted(Mutant("a reading is skipped", "readings", _FORMATS + where, old, f"False and {old}", also)):
        assert len(load(text))
    with pytest.raises(Unreadable):
        load(text)
