"""Every verdict on a queue or a set says which acknowledged elements were never seen again."""

import itertools
import json
import re
import shlex
from dataclasses import replace

import pytest
from click.testing import CliRunner
from harness.examples import invoke

from check.elements import test_agreement, test_total_queue
from check.elements.test_explanations import add, dequeue, enqueue, history, read, remove
from check.model.histories import sequence
from paxoskv.check import ModelHistory, ModelRecorder, NotLinearizable, Verdict, assert_linearizable, check, write_edn
from paxoskv.check.formats import read_for_model
from paxoskv.check.models import Mutex, Queue, Set, TotalQueue
from paxoskv.cli import main

GONE = range(7001, 7100)
HIDDEN = {
    "queue": (Queue, [enqueue(1), dequeue(1), *map(enqueue, GONE), ("drain", None, [1])]),
    "set": (Set, [add(1), remove(1), *map(add, GONE), read(1)]),
}


@pytest.mark.parametrize("name", HIDDEN)
def test_lost_elements_do_not_hide_behind_a_milder_anomaly(name, tmp_path):
    model, calls = HIDDEN[name]
    file, report = tmp_path / "history.edn", tmp_path / "report.html"
    write_edn(file, ModelHistory(model(), sequence(*calls)))
    text = " ".join(invoke(f"paxoskv check --model {name} --html {report}", file, codes=[1]).split())
    assert re.search(r"100 acknowledged, .*99 never seen again: 7001, .* and 89 more", text)
    assert ", ".join(map(str, GONE)) in report.read_text()
    assert invoke(f"paxoskv check --model {name} --jobs 1", file, file, codes=[1]).count("99 never seen again") == 2
    [key] = json.loads(invoke(f"paxoskv check --model {name} --json", file, codes=[1]))["keys"]
    assert key["counterexample"]["anomaly"]["kind"] != "lost"
    assert (key["elements"]["acknowledged"], key["elements"]["missing"]) == (100, list(map(str, GONE)))


@pytest.mark.parametrize(
    ("model", "calls", "missing", "reason"),
    [
        (Queue(), [(0, 1, *enqueue(1)), (2, 3, *enqueue(2)), (4, 5, *dequeue(1))], ("2",), "with a drain"),
        (
            Queue(),
            [(0, 1, *enqueue(1)), (2, None, *dequeue(None)), (4, 5, "drain", None, [])],
            ("1",),
            "1 unanswered call",
        ),
        (
            Queue(),
            [(0, 1, *dequeue(None)), (2, 3, *enqueue(1)), (4, None, "drain", None, None)],
            ("1",),
            "1 unanswered call",
        ),
        (Queue(initial=[5]), [(0, 1, *enqueue(1)), (2, 3, "drain", None, [5, 1])], (), ""),
        (Set(), [(0, 1, *read()), (2, 3, *add(1))], ("1",), "with a read"),
        (Set(), [(0, 1, *read()), (2, 3, *add(1)), (4, None, *read())], ("1",), "the last read has no result"),
        (Set(), [(0, 1, *add(1)), (2, None, *remove(1)), (4, 5, *read())], (), ""),
        (Set(), [(0, 1, *add(1)), (2, 3, *remove(1)), (4, 5, *read()), (6, 7, *add(1))], ("1",), "with a read"),
        (Set(), [(0, 9, *add(1)), (1, 9, *read(1)), (2, 3, *read())], (), ""),
    ],
)
def test_a_pass_with_elements_that_were_never_seen_again_has_a_warning(model, calls, missing, reason):
    result = check(history(model, *calls))
    assert (result.verdict, result.keys[0].elements.missing) == (Verdict.OK, missing)
    assert [reason in each and "never seen again" in each for each in result.warnings] == [True] * len(missing)


def test_the_report_of_a_pass_shows_its_warning(tmp_path):
    file, report = tmp_path / "history.edn", tmp_path / "report.html"
    write_edn(file, ModelHistory(Queue(), sequence(dequeue(None), enqueue("<b>"))))
    assert "warning: 1 of 1 acknowledged element was never seen" in invoke(
        f"paxoskv check --model queue --html {report}", file
    )
    assert re.search(r"Warning:</b> 1 of 1 .*&lt;b&gt;", report.read_text())


def test_updates_of_a_set_that_return_0_or_1_get_a_warning():
    [warning] = check(ModelHistory(Set(), sequence(add("a", 1), add("b", 0), read("a", "b")))).warnings
    assert warning.startswith("2 updates of the set returned 0 or 1")
    assert check(ModelHistory(Set(), sequence(add(0, 0), add(1, 1), add(2, True), read(0, 1, 2)))).warnings == []


@pytest.mark.parametrize(
    ("name", "write", "look"),
    [("total-queue", "enqueue", "drain"), ("queue", "enqueue", "drain"), ("set", "add", "read")],
)
def test_one_anomaly_hides_no_element_of_another(name, write, look, tmp_path):
    invented = [str(each) for each in range(9001, 9013)]
    entries = [(type_, write, element) for element in (7001, 7002) for type_ in ("invoke", "ok")]
    entries += [("invoke", write, 7003), ("fail", write, 7003), ("invoke", look, "nil")]
    entries += [("ok", look, f"[7002 7002 7003 {' '.join(invented)}]")]
    file, report = tmp_path / "history.edn", tmp_path / "report.html"
    file.write_text("".join("{{:process 0, :type :{}, :f :{}, :value {}}}\n".format(*each) for each in entries))
    arguments = ["check", "--model", name, str(file), "--html", str(report)]
    [line] = re.findall("^elements: .*", CliRunner().invoke(main, arguments).stdout, re.M)
    assert "1 recovered (7003), 1 duplicated (7002), 12 invented (9001, 9002," in line
    assert line.endswith("and 2 more), 1 never seen again: 7001; --json lists all")
    assert f'invented</summary><p class="call">{", ".join(invented)}<' in report.read_text()
    counts = json.loads(CliRunner().invoke(main, [*arguments, "--json"]).stdout)["keys"][0]["elements"]
    named = [counts[f"{fate}_elements"] for fate in ("recovered", "duplicated", "invented")]
    assert named == [["7003"], ["7002"], invented]


def test_no_search_follows_a_proved_violation():
    [found] = check(ModelHistory(Set(), sequence(add(1), add(2), read(1)))).keys
    assert (found.states, found.counterexample.order, found.counterexample.state) == (0, (), "(not computed)")


def summary(checked):
    result = check(checked)
    return result.verdict, [(len(key.elements.missing), replace(key.elements, missing=())) for key in result.keys]


def saved(tmp_path, checked, keys="none"):
    write_edn(tmp_path / "history.edn", checked)
    with (tmp_path / "history.edn").open("rb") as file:
        return read_for_model(file, type(checked.model)(), keys=keys)


@pytest.mark.parametrize("name", ["queue", "set", "total-queue"])
def test_a_saved_history_gets_the_same_verdict(name, tmp_path):
    for seed in range(150):
        if name == "total-queue":
            checked = ModelHistory(TotalQueue(), test_total_queue.generate(seed))
        else:
            operations, initial = test_agreement.random_history(name, seed)
            checked = ModelHistory(HIDDEN[name][0](initial=initial), operations)
        if any(each.answered for each in checked):
            assert summary(saved(tmp_path, checked)) == summary(checked), seed


def test_elements_of_different_types_stay_apart_in_a_saved_history(tmp_path):
    elements = [1, 1.0, True, "1", b"1", b"\xff", b"\\xff", 'a"\n\b\U0001f600', (1, 2), frozenset({1, 2}), 1e300]
    checked = ModelHistory(Set(), sequence(*map(add, elements), read(*elements[1:])))
    assert summary(saved(tmp_path, checked)) == summary(checked)
    assert check(checked).keys[0].elements.missing == ("1",)


@pytest.mark.parametrize("key", ["", "jobs"])
def test_a_failed_assertion_says_how_to_check_its_history_again(key, tmp_path):
    recorder = ModelRecorder(TotalQueue(), clock=itertools.count().__next__)
    with recorder.call(client="nemesis", kind="enqueue", argument=(b"job", 1), key=key) as call:
        with recorder.call(client="nemesis", kind="enqueue", argument=(b"job", 2), key=key):
            pass
        call.returned(object())
    with recorder.call(client=1, kind="drain", key=key) as call:
        call.returned([(b"job", 2)])
    with pytest.raises(NotLinearizable, match=r"(?s)the history is not valid.*1 never seen again") as failure:
        assert_linearizable(recorder, tmp_path)
    [command] = re.findall("to check it again: (.*)", str(failure.value))
    assert shlex.split(command)[-1] == str(tmp_path / "history.edn")
    assert invoke(command, codes=[1]).endswith("NOT valid\n")


def test_a_history_that_cannot_be_saved_still_gets_its_report(tmp_path):
    with pytest.raises(NotLinearizable, match=r"(?s)the history was not saved: the element .*report: "):
        assert_linearizable(ModelHistory(Set(), sequence(add(object()), read())), tmp_path)
    with pytest.raises(TypeError, match="Queue"):
        write_edn(tmp_path / "history.edn", ModelHistory(Mutex()))
    assert not (tmp_path / "history.edn").exists()
