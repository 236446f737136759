"""The reader accepts the histories that Elle accepts."""

import io
import json
import re

import pytest
from click.testing import CliRunner

from check.formats.jepsen_lines import call
from paxoskv.check import Unreadable, read_transactions
from paxoskv.cli import main

WRITE, READ = "[[:append :x 1] [:append :y 1]]", "[[:r :x nil] [:r :y nil]]"
WHOLE, HALF = "[[:r :x [1]] [:r :y [1]]]", "[[:r :x [1]] [:r :y nil]]"
NEMESIS = "{:process :nemesis, :type :info, :f :start}\n"


def load(text, **options):
    return read_transactions(io.BytesIO(text.encode()), **options)


def run(text, *arguments):
    done = CliRunner().invoke(main, ["check", "-", "--json", *arguments], input=text)
    return done.exit_code, json.loads(done.stdout)


def without_process(text):
    return text.replace(":process 0, ", "")


def completion(type_, value):
    return f"{{:process 0, :type :{type_}, :f :txn, :value {value}}}\n"


@pytest.mark.parametrize("function", [":f :txn, ", ""])
@pytest.mark.parametrize(("seen", "code"), [(WHOLE, 0), (HALF, 1)])
def test_transactions_need_no_process(function, seen, code):
    text = without_process(call("txn", WRITE) + call("txn", READ, seen)).replace(":f :txn, ", function)
    assert run(text)[0] == code


@pytest.mark.parametrize(
    "text", [call("txn", WRITE) + call("txn", READ, WHOLE), completion("ok", WRITE) + completion("ok", WHOLE)]
)
@pytest.mark.parametrize("separator", ["\n", " "])
def test_transactions_without_a_process_share_no_session(text, separator):
    assert len({each.client for each in load(without_process(text).replace("\n", separator))}) == 2


def test_overlapping_transactions_without_a_process_are_refused():
    with pytest.raises(Unreadable, match=r"^line 2: .*line 1 .*:process"):
        load(without_process(completion("invoke", WRITE) + call("txn", READ)))


@pytest.mark.parametrize(
    ("written", "function", "invoked", "seen"),
    [
        (WRITE, "txn", "[[:r :x] [:r :y]]", "[[:r :x ?] [:r :y [1]]]"),
        ("[[:append :x 1]]", "txn", "[[:r :x]]", "[[:r :x ?]]"),
        ("[7 [[:append :x 1]]]", "txn", "[7 [[:r :x]]]", "[7 [[:r :x ?]]]"),
        ("[[:append :x 1]]", "read", "[[:r :x]]", "[[:r :x ?]]"),
    ],
)
def test_an_invoked_read_needs_no_value(written, function, invoked, seen):
    text = call("txn", written) + call(function, invoked, seen)
    assert [run(text.replace("?", result))[0] for result in ("[1]", "[]")] == [0, 1]


def test_a_committed_read_needs_its_result():
    with pytest.raises(Unreadable, match=r"^line 4: .*no result"):
        load(call("txn", WRITE) + call("txn", "[[:r :x]]"))


@pytest.mark.parametrize("nemesis", ["", NEMESIS, NEMESIS.replace(":nemesis", ":clock-nemesis")])
@pytest.mark.parametrize("first", ["ok", "info"])
def test_completions_may_begin_with_any_entry(nemesis, first):
    text = nemesis + completion(first, WRITE)
    assert [run(text + completion("ok", seen), "--consistency", "serializable")[0] for seen in (WHOLE, HALF)] == [0, 1]


def test_only_unanswered_completions_are_undecided():
    assert run(completion("info", WRITE))[0] == 3


def test_a_completion_without_an_invocation_is_refused_if_others_have_one():
    with pytest.raises(Unreadable, match=r"^line 2: .*line 3 has one"):
        load(NEMESIS + completion("ok", WRITE) + call("txn", READ))


def timed(*times):
    remaining = iter(times)
    return re.sub("}", lambda _: f", :time {next(remaining)}}}", call("txn", WRITE) + call("txn", READ, WHOLE))


@pytest.mark.parametrize("times", [(100, 200, 50, 60), (100, 20, 50, 60), (100, 200, "nil", 60)])
def test_a_bad_clock_matters_only_to_the_level_that_uses_time(times):
    (strict, refusal), (weak, found) = run(timed(*times)), run(timed(*times), "--consistency", "serializable")
    assert (strict, "--order file" in refusal["message"]) == (2, True)
    assert run(timed(*times), "--consistency", "strong-snapshot-isolation") == (strict, refusal)
    assert (weak, "order of the file" in found["warnings"][0]) == (0, True)
    first, second = load(timed(*times), real_time=False)
    assert first.start < first.finish < second.start < second.finish


def test_a_good_clock_is_kept_at_every_level():
    history = load(NEMESIS + timed(10**9, 2 * 10**9, 3 * 10**9, 4 * 10**9), real_time=False)
    assert ([each.start for each in history], history.warnings) == ([1, 3], [])
    assert history.ignored == {"nemesis entries": 1}
