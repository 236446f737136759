"""Jepsen histories as real tools write them, including inputs that could hide a violation."""

import io
import json
import tracemalloc

import pytest

from check.formats.jepsen_lines import call, crashed, load, verdict
from paxoskv.check import Unreadable, check, read
from paxoskv.check.formats import edn, read_for_model, source
from paxoskv.check.models import load_model


def log(prefix: str, value: int = 7, separator: str = "\t") -> str:
    lines = ["0 :invoke :write 7", "0 :ok :write 7", ":final :invoke :read nil", f":final :ok :read {value}"]
    return "".join(prefix + line.replace(" ", separator) + "\n" for line in lines)


LOGGER = "INFO [2026-01-01 10:00:00,000] jepsen worker 0 - jepsen.print "


@pytest.mark.parametrize("process", [":final", '"c1"', "[1 2]", "1.5"])
def test_a_named_process_is_a_client(process: str) -> None:
    assert verdict(call("write", 1) + call("read", result=2, process=process)) == "illegal"


@pytest.mark.parametrize(
    ("calls", "right", "wrong"),
    [
        (call("write", 1, 2), 2, 1),
        (call("write", "nil", 2), 2, "nil"),
        (call("write", 1, "nil"), 1, "nil"),
        (call("cas", "[nil 1]", "[nil 2]"), 2, 1),
        (call("cas", "nil", "[nil 2]"), 2, "nil"),
        (call("append", 1, 2), "[2]", "[1]"),
        (call("append", "nil", '"a"'), '"a"', '""'),
        (call("write", 1, ":ok"), 1, ":ok"),
        (call("write", "nil", 4) + call("write", "nil", 5).replace(":ok", ":info"), 5, "nil"),
        (call("write", 1) + call("cas").replace(":ok", ":fail"), 1, "nil"),
        (call("append", '"a"') + call("append", '"b"', '"ab"'), '"ab"', '"aab"'),
        (call("add", "nil", 5), 5, 1),
    ],
)
def test_the_completion_gives_the_value(calls: str, right: object, wrong: object) -> None:
    assert verdict(calls + call("read", result=right)) == "ok"
    assert verdict(calls + call("read", result=wrong)) == "illegal"


@pytest.mark.parametrize(("function", "amount", "step"), [("incr", "nil", 1), ("decr", "nil", -1), ("add", 5, 5)])
def test_increment_results_are_checked(function: str, amount: object, step: int) -> None:
    for totals, expected in (((1, 2, 3), "ok"), ((1, 2, 2), "illegal"), ((1, 1, 3), "illegal")):
        assert verdict("".join(call(function, amount, total * step) for total in totals)) == expected


@pytest.mark.parametrize("base", [0, 1_800_000_000_000_000_000])
@pytest.mark.parametrize(("offset", "expected"), [(1, "illegal"), (0, "illegal"), (-1, "ok")])
def test_exact_time_then_file_order_decides(base: int, offset: int, expected: str) -> None:
    write = call("write", 1, extra=f", :time {base}")
    assert verdict(write + call("read", process=1, extra=f", :time {base + offset}")) == expected


def test_a_client_entry_without_a_time_is_refused_among_timed_ones() -> None:
    with pytest.raises(Unreadable, match=r"line 3: .*no :time"):
        load(call("write", 1, extra=", :time 5") + call("read"))


def test_ignored_entries_are_counted_by_reason() -> None:
    text = call("cas", "[nil 1]", "true") + call("start", process=":nemesis") + "{:process 9 :type :info :f :read}"
    assert load(text).ignored == {
        "nemesis entries": 2,
        ":info entries without an invocation": 1,
        ":cas results that are not [old new]": 1,
    }


@pytest.mark.parametrize(
    ("text", "name"),
    [
        (call("read", result="{0 5, 1 5}") + call("transfer", "{:from 0, :to 1, :amount 2}"), "bank"),
        (call("read", result="{0 5, 1 5}"), "bank"),
        (call("txn", "[[:r 1 nil] [:r 2 nil]]") + call("txn", "[[:append 1 2]]"), "--model list-append"),
        (call("txn", "[[:w 1 2] [:r 1 nil]]"), "--model rw-register"),
        (call("txn", "[3 [[:write 1 2]]]"), "--model multi-register"),
        (call("read", "[[:r 1 nil] [:r 2 nil]]") + call("write", "[[:w 1 1]]"), "read_transactions"),
        (call("acquire"), "--model mutex"),
        (call("enqueue", 1), "--model queue"),
        (call("add", 1) + call("read", result="[1]"), "--model set"),
        (call("drain"), "--model queue"),
        (call("poll"), "Kafka"),
    ],
    ids=lambda value: value[:20],
)
def test_other_workloads_are_refused_by_name(text: str, name: str) -> None:
    with pytest.raises(Unreadable, match=name):
        load(text)


@pytest.mark.parametrize("prefix", ["", LOGGER, "INFO  jepsen.util - ", "\x1b[32mINFO\t[w] jepsen.print:\x1b[0m "])
@pytest.mark.parametrize("separator", ["\t", "   "])
def test_a_whole_log_is_read(prefix: str, separator: str) -> None:
    setup = "INFO  db - installing \udcfc\n" * 5000
    errors = f'{prefix}5 :invoke :write 9\n{prefix}5 :info :write 9 jepsen.util said: 10.0.0.1] "x\n'
    analysis = "INFO  jepsen.core - Analyzing...\n" + log(prefix, 0)
    for value, expected in ((7, "ok"), (8, "illegal")):
        history = load(setup + log(prefix, value, separator) + errors + analysis)
        assert (len(history), check(history).verdict.value) == (3, expected)
        assert list(history.ignored.values()) == [5001, 4]


def test_operations_quoted_in_another_log_message_do_not_end_the_history() -> None:
    assert len(load(log(LOGGER) + "WARN  so far:\n" + log("") + log(LOGGER))) == 4


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (call("read", "[1 nil]", "[2 2]") + call("read").replace(":ok", ":fail"), "on key 2"),
        (call("read", "[1 nil]") + call("read"), r"line 3: .*line 1 .*\[1 nil\]"),
        (call("write", 1).replace(":value", ":val"), "no operation has a :value"),
        (log("") + "c1\t:okk\t:read\t2\n", "line 5: found"),
    ],
)
def test_malformed_histories_are_refused(text: str, message: str) -> None:
    with pytest.raises(Unreadable, match=message):
        load(text)


def test_unchecked_results_are_counted() -> None:
    assert sum(load(call("delete", result=":done")).ignored.values()) == 1
    assert sum(read_for_model(io.BytesIO(call("add", 1, ":done").encode()), load_model("set")).ignored.values()) == 1


@pytest.mark.parametrize(
    ("model", "text", "right", "wrong"),
    [
        ("queue", call("enqueue", 1) + call("dequeue", result="?"), "1", "true"),
        ("queue", call("enqueue", "[[false]]") + call("dequeue", result="[[?]]"), "false", "0"),
        ("queue", crashed("enqueue", 1) + crashed("enqueue", "true", 8) + call("dequeue", result="?"), "true", "2"),
        ("queue", call("enqueue", '"a"', '"OK"') + call("dequeue", result='"?"'), "a", "OK"),
        ("queue", call("enqueue", 7, 1) + call("dequeue", result="?"), "7", "1"),
        ("set", call("add", 1) + call("add", "true") + call("read", result="#{?}"), "1 true", "1"),
        ("set", call("add", 1, "true") + call("add", 1, "?"), "false", "true"),
        ("set", call("add", "false") + call("remove", 0, "?"), "false", "true"),
        ("multi-register", call("txn", "[[:w :x 1]]") + call("txn", "[[:r :x nil]]", "[[:r :x ?]]"), "1", "true"),
    ],
)
def test_models_accept_only_the_exact_result(model, text, right, wrong):
    for value, expected in ((right, "ok"), (wrong, "illegal")):
        history = read_for_model(io.BytesIO(text.replace("?", value).encode()), load_model(model))
        assert check(history).verdict.value == expected


def test_a_delete_must_report_whether_the_key_existed():
    found, absent = call("delete", result="true"), call("delete", result="false")
    assert verdict(call("write", 1) + found + absent) == "ok"
    assert verdict(call("write", 1) + found + found) == verdict(call("write", 1) + absent) == "illegal"


def test_an_acknowledgement_is_not_the_written_value():
    assert verdict(call("write", '"a"', '"OK"') + call("read", result='"a"')) == "ok"


def test_a_crashed_write_of_an_unknown_value_is_not_a_delete():
    text = call("write", result=1) + crashed("write")
    assert (verdict(text + call("read")), verdict(text + call("read", result=1))) == ("illegal", "ok")
    assert "line 3: a crashed write" in load(text).warnings[0]
    assert verdict(call("write", 1) + crashed("write") + call("read")) == "ok", "here nil is the value"


def test_a_log_of_two_runs_is_refused() -> None:
    run = "INFO jepsen.core Running test:\n" + log(LOGGER) + "INFO jepsen.core Analyzing...\n"
    with pytest.raises(Unreadable, match=r"line 8: .*second test run"):
        load(run * 2)


@pytest.mark.parametrize(
    "form",
    [
        *("1/3", "0x1f", "1.5M", "##NaN", "#'a/b", r'#"\d+\""', "#:a{:b 1}", "#<Atom@1f: <2>>", "^{:a 1} x"),
        *("{:a 1, ...}", "#=(f 1)", r"\(", r'"\ud800"', '"\udcff"', '#error {\n :cause "x\ny"\n :at [a$b <init>]}'),
        '#object["[B" 0x5e "[B@5e"]',
        '#object[[Ljava.lang.String; 0x5e "[Ljava.lang.String;@5e"]',
    ],
    ids=ascii,
)
def test_unchecked_fields_may_hold_any_printed_form(form: str) -> None:
    assert verdict(call("write", 1, extra=f", :error {form}") + call("read", result=1)) == "ok"


@pytest.mark.parametrize(
    ("written", "seen"), [("#:a{:k 1}", "#:b{:k 1}"), ("1/3", "1/4"), ("1", "true"), (":a", '"a"')]
)
def test_different_values_stay_different(written: str, seen: str) -> None:
    assert verdict(call("write", written) + call("read", result=seen)) == "illegal"


@pytest.mark.parametrize("indent", [None, 2])
def test_a_json_array_is_read_across_blocks(indent: int | None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(source, "_BLOCK_BYTES", 50)
    entries = [
        {"value": [key, 1], "process": 0, "type": kind, "f": "write"} for key in range(800) for kind in ("invoke", "ok")
    ]
    history = load(json.dumps([{"process": "nemesis", "type": "info", "f": "kill"}, *entries], indent=indent))
    assert (len(history.keys), len(history.faults)) == (800, 1)


@pytest.mark.parametrize(("element", "expected"), [(6, "ok"), (5, "illegal")])
def test_built_in_models_get_independent_keys_and_completion_values(element: int, expected: str) -> None:
    text = call("enqueue", "[1 4]") + call("enqueue", "[2 nil]", "[2 6]") + call("dequeue", "[2 nil]", f"[2 {element}]")
    history = read_for_model(io.BytesIO(text.encode()), load_model("queue"))
    assert (history.keys, check(history).verdict.value) == ([b"1", b"2"], expected)


@pytest.mark.parametrize("start", ['{"kind": "', '{:value "', "0 :invoke :write "])
def test_a_long_line_is_refused_without_reading_it_all(start: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(source, "LINE_BYTES_MAX", 1 << 20)
    stream = io.BytesIO(b"\n" + start.encode() + b"x" * (10 << 20))
    with pytest.raises(Unreadable, match=r"line 2: .*1 MiB"):
        read(stream)
    assert stream.read(1)


@pytest.mark.parametrize("template", ["{:value %s}", '{"type": "ok", "f": "read", "value": %s}', "0 :ok :read %s\n"])
@pytest.mark.parametrize("depth", [102, 100_000])
def test_deep_nesting_is_refused(template: str, depth: int) -> None:
    with pytest.raises(Unreadable, match=r"line 1: nesting .* 100"):
        load(template % ("[" * depth + "]" * depth))


def test_a_missing_brace_does_not_consume_the_file() -> None:
    with pytest.raises(Unreadable, match=r"line 1: .*1000 fields"):
        load("{:process 0\n" + call("read") * 2000)


def test_a_long_string_takes_memory_in_proportion_to_its_length() -> None:
    text = '"' + "x" * 1_000_000 + '"'
    tracemalloc.start()
    try:
        [value] = edn.parse(text)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 4 * len(value)


def test_an_operation_map_between_log_lines_is_not_skipped() -> None:
    with pytest.raises(Unreadable, match="expected a process"):
        load(log("") + call("read", result=2))


def test_an_unquoted_value_keeps_its_spaces() -> None:
    assert verdict(log("", 8).replace("7", "hello a").replace("8", "hello b")) == verdict(log("", 8))
    assert verdict(log("").replace("7", "hello a")) == verdict(log(""))


def timed(function, value, start, finish, completion="ok"):
    text = call(function, value, extra=", :time ?").replace(":ok", f":{completion}")
    return text.replace("?", str(start), 1).replace("?", str(finish))


@pytest.mark.parametrize(
    ("completion", "times", "line"),
    [("ok", (5, 4, 8, 9), 2), ("fail", (5, 4, 8, 9), 2), ("ok", (1, 5, 4, 9), 3), ("ok", (5, 6, 1, 2), 3)],
)
def test_a_clock_that_steps_back_in_a_process_is_refused(completion, times, line):
    text = timed("write", 1, *times[:2], completion) + timed("read", "nil", *times[2:])
    with pytest.raises(Unreadable, match=rf"line {line}: .*process 0 .* --order file"):
        load(text)
    result = check(read(io.BytesIO(text.encode()), order="file"))
    assert result.verdict.value == ("illegal" if completion == "ok" else "ok")


@pytest.mark.parametrize(
    ("text", "right", "wrong"),
    [
        (call("write", 1) + call("cas", "[1 nil]"), "nil", 1),
        (call("write", 1) + call("cas", "[1 nil]"), "nil", '"nil"'),
        (call("write", 1) + crashed("cas", "[2 nil]"), 1, "nil"),
        (call("write", 1) + crashed("cas", "[1 nil]"), "nil", 2),
        (call("write", 1) + call("cas", "[1 nil]").replace(":ok", ":fail"), 1, "nil"),
        (call("cas", "[nil nil]") + call("cas", "[nil 2]") + call("delete"), "nil", 2),
        (call("append", 1) + call("cas", "[[1] nil]") + call("append", 2), "[2]", "[1 2]"),
        (call("append", '"a"') + call("cas", '["a" nil]') + call("append", '"b"'), '"b"', '"ab"'),
    ],
    ids=lambda value: str(value)[:8],
)
def test_a_cas_to_nil_deletes_the_key_if_it_matches(text, right, wrong):
    assert verdict(text + call("read", result=right)) == "ok"
    assert verdict(text + call("read", result=wrong)) == "illegal"


def test_a_cas_to_nil_checks_the_old_value():
    assert verdict(call("write", 1) + call("cas", "[2 nil]")) == "illegal"
    with pytest.raises(Unreadable, match=r"line 3: .*delete"):
        load(call("cas", "[nil nil]") + call("delete", result="true"))
