"""Reading and writing transactions, and `paxoskv check` on them."""

import io
import json

import pytest
from click.testing import CliRunner

from check.formats.jepsen_lines import call
from check.transactions.examples import NEEDS_SEARCH, parse
from paxoskv.check import Unreadable, check_transactions, read_transactions, write
from paxoskv.check.formats.jsonl import write_jsonl
from paxoskv.cli import main

STALE = call("txn", "[[:append :x 1] [:append :y 1]]") + call("txn", "[[:r :x nil]]", result="[[:r :x []]]")
TRANSFER = call("transfer", "{:from 0, :to 1, :amount 7}")


def load(text, **options):
    return read_transactions(io.BytesIO(text.encode()), **options)


def names(text, **options):
    return [anomaly.name for anomaly in check_transactions(load(text, **options)).anomalies]


def run(text, *arguments):
    return CliRunner().invoke(main, ["check", "-", *arguments], input=text)


def line(steps, **fields):
    return (
        json.dumps({"client": 1, "kind": "txn", "steps": steps, "start": 1, "finish": 2, "outcome": "ok"} | fields)
        + "\n"
    )


@pytest.mark.parametrize(
    "text",
    [
        STALE,
        STALE.replace(":f :txn, ", ""),
        call("txn", "[7 [[:append :x 1]]]") + call("txn", "[7 [[:r :x nil]]]"),
        "0 :invoke :txn [[:append 1 1] [:append 2 1]]\n0 :ok :txn [[:append 1 1] [:append 2 1]]\n"
        "1 :invoke :txn [[:r 1 nil]]\n1 :ok :txn [[:r 1 nil]]\n",
        json.dumps(
            [
                {"process": 0, "type": type_, "value": value}
                for value in ([["w", 1, 1], ["w", 2, 1]], [["r", 1, None]])
                for type_ in ("invoke", "ok")
            ]
        ),
        call("write", "[[:w 1 1]]") + call("read", "[[:r 1 nil] [:r 2 nil]]"),
        '{"fault": "kill", "start": 0}\n' + line([["append", "x", 1]]) + line([["r", "x", []]], start=3, finish=4),
    ],
    ids=["edn", "without-f", "independent", "log", "json-array", "long-fork", "json-lines"],
)
def test_every_form_is_detected_and_checked_at_the_given_level(text):
    strict, weak = run(text), run(text, "--consistency", "serializable")
    assert (strict.exit_code, strict.stdout.splitlines()[-1]) == (1, "NOT strictly serializable: G-single-realtime")
    assert (weak.exit_code, weak.stdout.splitlines()[-1]) == (0, "serializable")


def test_single_steps_are_still_checked_as_key_value_operations():
    text = call("txn", "[[:append 1 1]]") + call("txn", "[[:r 1 nil]]")
    assert run(text).stdout.endswith("NOT linearizable\n")
    assert run(text, "--model", "list-append").stdout.endswith("G-single-realtime\n")


def test_a_map_of_initial_values_applies_to_single_steps():
    text = call("txn", "[[:r 1 nil]]", result="[[:r 1 5]]") + call("txn", "[[:w 1 6]]")
    assert run(text, "--initial", "{1 5}").stdout.endswith("\nstrictly serializable\n")
    assert run(text.replace("1 5", "1 {1 5}"), "--initial", "{1 5}").stdout.endswith("\nlinearizable\n")


def test_a_nested_field_does_not_make_a_key_value_history_transactional():
    text = '{"client": 1, "kind": "get", "start": 1, "finish": 2, "result": null, "origin": {"kind": "txn"}}\n'
    assert run(text).stdout.endswith("\nlinearizable\n")


def test_an_unconfirmed_pass_says_so_first_and_exits_with_3_on_request(tmp_path):
    write_jsonl(path := tmp_path / "history.jsonl", parse("rw-register", NEEDS_SEARCH))
    arguments = ["check", "--consistency", "serializable", "--budget", "1", str(path)]
    done = CliRunner().invoke(main, arguments)
    assert (done.exit_code, done.stdout.partition(",")[0]) == (0, "This pass is unconfirmed")
    assert CliRunner().invoke(main, [*arguments, "--require-confirmed"]).exit_code == 3
    assert "2 passed (2 unconfirmed)" in CliRunner().invoke(main, [*arguments, str(path)]).stdout


def test_a_failure_names_the_weaker_level_that_holds():
    assert (
        json.loads(run(STALE, "--json", "--consistency", ":strong-serializable").stdout)["weaker_level"]
        == "serializable"
    )
    done = run(STALE, "--consistency", "strong-session-serializable", "--require-confirmed")
    assert (done.exit_code, done.stdout.splitlines()[-1]) == (1, "NOT strong session serializable: G-single-process")
    assert "confirmed is serializable." in done.stdout


def test_overlapping_transactions_of_a_session_are_an_error_of_that_file_only(tmp_path):
    (good := tmp_path / "good.jsonl").write_text(line([["w", "x", 1]]))
    done = run(
        line([["w", "x", 1]]) + line([["r", "x", 1]]), str(good), "--json", "--consistency", "strong-session-pl-3"
    )
    first, second = map(json.loads, done.stdout.splitlines())
    assert (done.exit_code, first["error"], second["verdict"]) == (2, "unreadable", "ok")
    assert first["message"].startswith("standard input: transaction 2: it overlaps T1")


def test_a_file_that_vanishes_before_its_turn_is_an_error_of_that_file_only(tmp_path):
    class Input(io.BytesIO):
        def read(self, size=-1):
            if size:
                gone.unlink(missing_ok=True)
            return super().read(size)

        read1 = read

    (gone := tmp_path / "gone.edn").write_text(TRANSFER)
    (good := tmp_path / "good.edn").write_text(STALE)
    done = run(Input(STALE.encode()), str(gone), str(good), "--consistency", "serializable")
    assert (done.exit_code, done.stdout.splitlines()[-1]) == (
        74,
        "3 files: 2 passed, 0 failed, 0 undecided, 1 with errors",
    )


def test_a_history_without_invocations_has_no_real_time():
    text = "{:type :ok, :value [[:append :x 1]]}\n{:type :ok, :value [[:r :x []]]}\n"
    done = run(text)
    assert (done.exit_code, done.stdout.splitlines()[-1]) == (
        0,
        "unconfirmed: no anomaly found at level strict-serializable",
    )
    assert run(text, "--consistency", "serializable").stdout.endswith("\nserializable\n")
    assert "satisfies snapshot isolation, but" in run(text, "--consistency", "strong-snapshot-isolation").stdout
    assert names(text.replace("[]", "[2]")) == ["garbage-read"]


def test_independent_keys_are_kept_apart_unless_the_flag_merges_them():
    text = call("txn", "[7 [[:append :x 1]]]") + call("txn", "[8 [[:r :x nil]]]")
    assert (run(text).exit_code, run(text, "--keys", "none").exit_code) == (0, 1)
    assert "keys: " in run(text).stdout


@pytest.mark.parametrize(("written", "seen"), [(":a", '"a"'), ("1", "1.0"), ("1", "true"), ("1", '"1"')])
def test_values_of_different_types_differ(written, seen):
    text = call("txn", f"[[:append 0 {written}]]") + call("txn", "[[:r 0 nil]]", result=f"[[:r 0 [{seen}]]]")
    assert "garbage-read" in names(text)


@pytest.mark.parametrize(
    ("text", "options", "message"),
    [
        (call("txn", "[[:write 1 2] [:read 1 nil]]"), {}, "line 1: .*--model multi-register"),
        (call("txn", "[[:r 1 nil] [:r 2 nil]]"), {}, "line 1: the steps"),
        (call("txn", "[[:w 1 2]]") * 2, {}, "line 3: .*T1 does too.*multi-register"),
        (call("txn", "[[:w 1 2]]").replace("\n", " ") * 2, {}, "line 1: .*T1 does too"),
        (call("txn", "[[:w 1 nil]]"), {}, "line 1: a written value"),
        (call("txn", "[[:append 1 2] [:w 1 3]]"), {}, 'line 1: .*not "w"'),
        (call("txn", "[[:append 1 2]]", result="[[:append 1 3]]"), {}, r"line 2: .*invocation"),
        (STALE + call("txn", "[[:r 1 nil]]", result="[[:r 1 5]]"), {}, "line 5: .*needs a list"),
        (STALE + call("txn", "[7 [[:r 1 nil]]]"), {}, r"line 1: .*no key.*line 5"),
        (STALE + "{:process 3, :type :invoke, :f :txn}", {}, "line 5: .*expected a vector"),
        (STALE, {"initial": "{:z [1]}"}, "key :z"),
        (STALE + "{:process 3, :type :info, :f :txn, :value [[:append :x 2]]}", {}, "line 5: .*no invocation"),
        (STALE, {"initial": "{:x"}, "expected one value"),
        (STALE, {"initial": "{:x text}"}, "double quotes"),
        (STALE, {"initial": b'["\xff"]'}, "expected one value"),
        (STALE, {"initial": "5"}, "initial state is invalid"),
        (STALE, {"initial": "[1]"}, "initial state"),
        (TRANSFER, {}, "--model bank"),
        (call("transfer", "{:from 0}"), {"model": "bank"}, "line 1: .*:amount"),
        (line([["append", "x", 1]], outcome=None, status="failed"), {}, 'line 1: "outcome" is missing'),
        (
            call("transfer", "{:from 0, :to 1, :amount 5}", result="{:from 0, :to 1, :amount 50}"),
            {"model": "bank"},
            "line 2: .*differs",
        ),
        (line([]), {"model": "bank"}, "line 1: .*without a step"),
        (line([["append", "x", 1]], key="a"), {}, 'line 1: .*no "key"'),
        (line([["append", "x", 1]]), {"order": "file"}, "--order"),
        (line([["append", "x", 1]], finish=0), {}, "line 1: .*time interval"),
        (line([["append", "x", 1.5]]), {}, "line 1: .*steps"),
        (line([["r", "x", None]]), {}, "--model"),
        ('{"model": "bank"}\n' + line([]), {"model": "list-append"}, "line 1: .*expected list-append"),
        ('{"model": "bank"}\n', {}, "empty"),
    ],
    ids=lambda value: str(value)[-24:],
)
def test_bad_input_is_refused_with_its_line(text, options, message):
    with pytest.raises(Unreadable, match=message):
        load(text, **options)


@pytest.mark.parametrize("initial", ["10", "{1 10, 2 10}", '{"1": 10, "2": 10}'])
def test_the_initial_state_is_one_value_or_a_map(initial):
    text = call("txn", "[[:r 1 nil] [:r 2 nil] [:w 1 3]]", result="[[:r 1 10] [:r 2 10] [:w 1 3]]")
    assert (names(text), names(text, initial=initial)) == (["garbage-read"], [])


@pytest.mark.parametrize(
    ("balances", "found"),
    [("{0 3, 1 17}", []), ("[3 17]", []), ('{"0" 3, "1" 17}', []), ("{0 3}", ["wrong-total"]), ("{}", ["wrong-total"])],
)
def test_a_bank_is_read_from_maps_and_vectors(balances, found):
    assert names(TRANSFER + call("read", result=balances), model="bank", initial="10") == found


@pytest.mark.parametrize("initial", ["[[1 2]]", "[[1, 2]]", '{"1": [[1, 2]]}'])
def test_a_nested_initial_state_is_the_same_in_edn_and_json(initial):
    text = call("txn", "[[:r 1 nil] [:append 1 3]]", result="[[:r 1 [[1 2]]] [:append 1 3]]")
    assert names(text, initial=initial) == []


def test_a_bank_says_what_it_assumed_and_asks_about_overdrafts():
    text = TRANSFER + call("read", result="{0 -2, 1 12}")
    asked = run(text, "--model", "bank")
    assert (asked.exit_code, "--overdrafts" in asked.stdout, "total of 10" in asked.stderr) == (3, True, True)
    assert [run(text, "--model", "bank", flag).exit_code for flag in ("--overdrafts", "--no-overdrafts")] == [0, 1]


def test_a_written_history_is_read_back():
    history = load(STALE + '{:process 1, :type :invoke, :f :txn, :value [[:append "é" 1.5]]}', initial="{:x [:a]}")
    text = io.StringIO()
    write(history, text)
    again = load(text.getvalue())
    assert [(each.steps, each.outcome) for each in again] == [(each.steps, each.outcome) for each in history]
    assert (again.model, again.initial) == (history.model, history.initial)


def test_json_has_the_cycle_and_the_report_is_written(tmp_path):
    found = json.loads(run(STALE, "--json", "--html", str(tmp_path / "report.html")).stdout)
    [anomaly] = found["anomalies"]
    assert (found["verdict"], found["confirmed"], found["model"]) == ("illegal", False, "list-append")
    assert [(edge["source"], edge["kind"], edge["target"]) for edge in anomaly["cycle"]] == [
        (1, "realtime", 3),
        (3, "rw", 1),
    ]
    assert [each["number"] for each in anomaly["transactions"]] == [1, 3]
    assert "<svg" in (tmp_path / "report.html").read_text()


def test_several_files_are_counted_together(tmp_path):
    for name, text in (("a", STALE), ("b", call("read"))):
        (tmp_path / name).write_text(text)
    done = CliRunner().invoke(main, ["check", str(tmp_path / "a"), str(tmp_path / "b")])
    assert (done.exit_code, done.stdout.splitlines()[-1]) == (
        1,
        "2 files: 1 passed, 1 failed, 0 undecided, 0 with errors",
    )


@pytest.mark.parametrize(
    ("text", "arguments", "message"),
    [
        (STALE, "--model set --consistency serializable", "needs --model list-append"),
        (STALE, "--model list-append --overdrafts", "only to --model bank"),
        (STALE, "--nil-reads any", "--nil-reads"),
        (STALE, "--model list-append --nil-reads any", "--nil-reads"),
        (STALE, "--linearization {}/order", "--linearization"),
        (TRANSFER, "--model bank --consistency read-committed", "only at strict-serializable"),
        (call("read"), "--consistency serializable", "vector of"),
    ],
)
def test_a_flag_that_does_not_apply_is_refused(text, arguments, message, tmp_path):
    done = run(text, *arguments.format(tmp_path).split())
    assert (done.exit_code, message in done.stderr) == (2, True), done.output
