"""What `paxoskv check` says about how it read a history, and the flags that override it."""

import json
from pathlib import Path

import pytest
from check.formats.jepsen_lines import call
from click.testing import CliRunner

from paxoskv.cli import main

TESTS = Path(__file__).parents[2] / "check"


def run(*arguments, text=""):
    return CliRunner().invoke(main, ["check", *map(str, arguments)], input=text)


@pytest.mark.parametrize(
    ("name", "model", "line", "flag", "code"),
    [
        ("queue-of-pairs.bad.edn", "queue", 5, "--keys none", 1),
        ("register-of-pairs-completed-reads.bad.edn", "auto", 5, "--keys none", 1),
        ("mutex-keyed-with-holder.bad.edn", "mutex", 1, "--keys pairs", 1),
        ("mutex-keyed-with-holder.good.edn", "mutex", 1, "--keys pairs", 0),
        ("one-call-lacks-its-key.bad.edn", "auto", 3, "--keys none", 1),
        ("clock-steps-back-in-one-process.bad.edn", "auto", 5, "--order file", 1),
        ("status-instead-of-outcome.bad.jsonl", "auto", 1, "--ignore-field status", 0),
    ],
)
def test_ambiguous_input_is_refused_with_the_line_and_the_flag_that_settles_it(name, model, line, flag, code):
    arguments = [TESTS / "ambiguous_cases" / name, "--model", model]
    done = run(*arguments)
    assert done.exit_code == 2
    assert f"line {line}: " in done.stderr
    assert flag in done.stderr
    assert run(*arguments, *flag.split()).exit_code == code


def test_the_key_decision_is_printed_with_its_evidence():
    text, evidence = call("read", "[5 nil]"), "line 1 invokes :read with [5 nil]"
    assert f"keys: from values of the form [key value] ({evidence})\n" in run("-", text=text).stdout
    assert json.loads(run("-", "--json", text=text).stdout)["keying"] == {"source": "pairs", "evidence": evidence}


def test_a_pass_without_a_read_has_a_warning():
    done = run("-", "--json", text=call("write", 1))
    assert done.exit_code == 0
    assert done.stderr.startswith("warning: nothing was ever read")
    assert len(json.loads(done.stdout)["warnings"]) == 1


@pytest.mark.parametrize(
    ("model", "text", "stale"),
    [
        ("auto", call("write", 1) + call("read"), call("read", result=2)),
        ("auto", call("write", "[1 1]") + call("read", "[1 nil]"), call("read", "[2 nil]", "[2 1]")),
        (
            "multi-register",
            call("txn", "[[:w 1 1]]") + call("txn", "[[:r 1 nil] [:w 2 2]]"),
            call("txn", "[[:r 1 nil] [:r 2 nil]]", "[[:r 1 nil] [:r 2 3]]"),
        ),
    ],
    ids=["register", "keyed", "multi-register"],
)
def test_knossos_reading_of_nil_is_offered_only_if_the_history_then_passes(model, text, stale):
    arguments = ["-", "--model", model]
    done = run(*arguments, text=text)
    assert done.exit_code == 1
    assert "Knossos accepts" in done.stdout
    assert json.loads(run(*arguments, "--json", text=text).stdout)["suggested_nil_reads"] == "any"
    done = run(*arguments, "--nil-reads", "any", text=text)
    assert done.exit_code == 0
    assert "ignored reads of nil: 1" in done.stdout
    assert "Knossos" not in run(*arguments, text=text + stale).stdout
    assert run(*arguments, "--nil-reads", "any", text=text + stale).exit_code == 1


@pytest.mark.parametrize("flag", ["--keys pairs", "--order file", "--nil-reads any"])
def test_a_flag_for_jepsen_histories_is_refused_for_json_lines(flag):
    done = run(TESTS / "reader_cases" / "numbers-as-values.good.jsonl", *flag.split())
    assert done.exit_code == 2
    assert f"{flag} applies only" in done.stderr


@pytest.mark.parametrize(("written", "seen"), [("2", '"2"'), ('"2"', "2"), (":a", '"a"')])
def test_values_are_printed_as_the_input_wrote_them(written, seen):
    output = run("-", text=call("write", written) + call("read", result=seen)).stdout
    assert f"returned {seen}, which no operation wrote. It differs in type from the value of put {written} by" in output
    assert '""' not in output


def test_knossos_reading_of_nil_is_tried_from_the_initial_state():
    text = call("txn", "[[:w 1 1]]") + call("txn", "[[:r 1 nil] [:r 2 nil]]", "[[:r 1 nil] [:r 2 0]]")
    assert "--nil-reads any" in run("-", "--model", "multi-register", "--initial", 0, text=text).stdout


def test_a_history_without_versions_is_not_said_to_have_them():
    done = run("-", "--json", text=call("read"))
    assert json.loads(done.stdout)["keys"][0]["why"] == "no response shows a value"


def test_positions_on_one_line_are_not_called_lines():
    assert "(entries 3 to 4)" in run("-", text=(call("write", 1) + call("read")).replace("\n", " ")).stdout


def test_times_of_a_few_nanoseconds_are_told_apart():
    text = call("write", 1, extra=", :time 50") + call("read", extra=", :time 100")
    assert "(0.000000100 to 0.000000100 s)" in run("-", text=text).stdout
