"""Warnings about misspelled fields and about passes that prove little."""

import json
import warnings

import pytest
from click.testing import CliRunner

from check.formats.jepsen_lines import call
from check.formats.json_lines import Echo, failed, line, load
from paxoskv.check import HistoryWarning, Model, NotLinearizable, Unreadable, assert_linearizable, check
from paxoskv.cli import main

PUT = line("put", 0, value=1)


@pytest.mark.parametrize(("name", "field"), [("kye", "key"), ("Key", "key"), ("timestamp", "time"), ("val", "value")])
def test_a_misspelled_field_of_any_jepsen_entry_gives_one_warning(name, field):
    edn = call("write", 1) * 3 + f"{{:process 1, :type :invoke, :f :read, :{name} 1}}\n"
    entries = [
        {"process": 0, "type": "invoke", "f": "read", "value": None},
        {"process": 1, "type": "invoke", "f": "read"},
    ]
    expected = [f'ignored the unknown field "{name}"; did you mean "{field}"?']
    for text in (edn, json.dumps([entries[0], entries[1] | {name: 1}])):
        assert load(text).warnings == expected
        assert load(text, ignore_fields=[name]).warnings == []


def test_the_usual_jepsen_fields_give_no_warning():
    assert load(call("read", extra=", :index 1, :error :x, :node 1, :exception 1, :final? true, :val 1")).warnings == []


@pytest.mark.parametrize("others", [0, 150])
def test_a_misspelled_field_is_found_on_any_line(others):
    noise = line("get", 0, result=None, **{f"x{number}": 1 for number in range(others)})
    both = line("put", 0, value=1, finished=1)
    assert load(noise + both).warnings == []
    assert (
        'did you mean "finish"'
        in load(noise + both + "\n" + line("put", 0, value=2, finish=None, finished=1)).warnings[0]
    )


@pytest.mark.parametrize("field", [{"status": "failed"}, {"outcom": "unknown"}, {"ok": False}, {"type": "info"}])
def test_a_field_that_contradicts_the_default_outcome_is_refused(field):
    [name] = field
    text = line("put", 0, value=1, outcome="ok", **field) + line("put", 0, value=1, **field)
    with pytest.raises(Unreadable, match=f"^line 2: .*--ignore-field {name}$"):
        load(text)
    assert load(text, ignore_fields=[name]).warnings == []


@pytest.mark.parametrize("value", ["ok", 200])
def test_a_status_that_fits_the_default_outcome_only_warns(value):
    assert 'did you mean "outcome"' in load(line("put", 0, value=1, status=value)).warnings[0]


@pytest.mark.parametrize("field", [{"status": "error"}, {"ok": False}])
def test_an_error_without_a_finish_time_only_warns(field):
    assert 'did you mean "outcome"' in load(line("put", 0, value=1, finish=None, **field)).warnings[0]


def test_a_success_without_a_finish_time_is_refused():
    with pytest.raises(Unreadable, match="counts as unknown"):
        load(line("put", 0, value=1, finish=None, status="ok"))


def test_other_words_that_look_like_a_field_give_no_warning():
    assert load(line("put", 0, value=1, session=1)).warnings == []
    assert load(call("read", extra=", :timeout 1, :uptime 1, :runtime 1")).warnings == []


@pytest.mark.parametrize("name", ["finish_time", "finishTime", "finished", "t_finish", "inish", "new_version"])
def test_a_variation_of_a_field_gives_a_warning(name):
    assert len(load(line("put", 0, value=1, finish=None, **{name: 1})).warnings) == 1


@pytest.mark.parametrize(
    "entry",
    [
        "{{:process {}, :type :{}, :f :read, :result 1}}\n",
        '{{"process": {}, "type": "{}", "f": "read", "result": 1}}\n',
    ],
)
def test_only_the_fields_of_clients_are_checked(entry):
    nemesis = entry.format('"nemesis"', "info")
    client = entry.format(0, "invoke")
    assert load(nemesis + client.replace("result", "value")).warnings == []
    assert len(load(nemesis + client).warnings) == 1


def test_a_field_name_may_contain_any_character():
    assert len(load(line("put", 0, value=1, **{'a"\\\n': 1}))) == 1


class Declared(Echo):
    def is_read_only(self, operation):
        return operation.kind == "read"


@pytest.mark.parametrize(
    ("model", "blind", "observation"),
    [
        (None, call("write", 1) + failed("read"), call("read", result=1)),
        (None, call("write", 1), call("cas", "[1 2]")),
        (None, call("add", 1), call("incr", result=2)),
        (None, PUT, line("delete", 2, result=True)),
        ("set", call("add", 1), call("read", result="#{1}")),
        ("queue", call("enqueue", 1), call("dequeue", result=1)),
        ("multi-register", call("txn", "[[:w 1 1]]"), call("txn", "[[:r 2 nil]]")),
        (Declared(), call("write", 5, "nil") + failed("read"), call("read", 5, "nil")),
    ],
    ids=lambda value: str(value)[:8],
)
def test_a_pass_in_which_nothing_was_read_has_a_warning(model, blind, observation):
    [warning] = check(load(blind, model)).warnings
    assert warning.startswith("nothing was ever read")
    result = check(load(blind + observation, model))
    assert (result.verdict.value, result.warnings) == ("ok", [])


class Cell(Model):
    def initial(self):
        return None

    def step(self, state, operation):
        if operation.kind == "write":
            return [operation.argument]
        return [state] if operation.result == state else []


def ended(outcome, function, value):
    return "".join(f"{{:process 9, :type :{each}, :f :{function}, :value {value}}}\n" for each in ("invoke", outcome))


@pytest.mark.parametrize(
    ("model", "write", "read", "nothing", "something"),
    [
        (None, ("write", 1), ("read", "nil"), "nil", 1),
        (None, ("add", 1), ("read", "nil"), 0, 1),
        ("set", ("add", 1), ("read", "nil"), "#{}", "#{1}"),
        ("queue", ("enqueue", 1), ("dequeue", "nil"), "nil", 1),
        ("total-queue", ("enqueue", 1), ("drain", "nil"), "[]", "[1]"),
        ("multi-register", ("txn", "[[:w 1 1]]"), ("txn", "[[:r 1 nil]]"), "[[:r 1 nil]]", "[[:r 1 1]]"),
        (Cell(), ("write", 1), ("read", "nil"), "nil", 1),
    ],
    ids=["register", "counter", "set", "queue", "total-queue", "multi-register", "own model"],
)
def test_a_pass_without_a_write_that_is_acknowledged_or_seen_has_a_warning(model, write, read, nothing, something):
    def warnings_of(outcome, seen):
        result = check(load(ended(outcome, *write) + call(*read, result=seen), model))
        assert result.verdict.value == "ok"
        return [each[:17] for each in result.warnings]

    assert warnings_of("fail", nothing) == warnings_of("info", nothing) == ["no write is known"]
    assert warnings_of("ok", something) == warnings_of("info", something) == []


def test_deleting_an_absent_key_or_reading_the_initial_value_shows_no_write():
    assert check(load(line("delete", 0, result=False) + line("get", 2, result=None))).warnings
    history = load(ended("fail", "write", 1) + call("read", result=5), initial=b"5")
    assert "no write is known" in check(history).warnings[0]


@pytest.mark.parametrize(("model", "write", "read"), [("register", "write", "read"), ("queue", "enqueue", "dequeue")])
def test_a_warning_is_in_the_text_the_json_and_the_report(model, write, read, tmp_path):
    arguments = ["check", "-", "--model", model, "--json", "--html", str(tmp_path / "report.html")]
    result = CliRunner().invoke(main, arguments, input=ended("fail", write, 1) + call(read))
    [warning] = json.loads(result.stdout)["warnings"]
    assert (result.exit_code, result.stderr) == (0, f"warning: {warning}\n")
    assert warning in (tmp_path / "report.html").read_text()


def test_an_acquire_observes_the_lock():
    assert check(load(call("acquire"), "mutex")).warnings == []


@pytest.mark.parametrize("action", ["always", "error"])
def test_the_assertion_warns_at_its_caller_and_passes_even_if_warnings_are_errors(action, assert_linearizable):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter(action)
        assert_linearizable(load(PUT))
    assert [(each.category, each.filename) for each in caught] == [(HistoryWarning, __file__)]


def test_a_failed_assertion_includes_the_readers_warnings(tmp_path):
    with pytest.raises(NotLinearizable, match='unknown field "kye"'):
        assert_linearizable(load(PUT + line("get", 2, result=2, kye="x")), tmp_path)
