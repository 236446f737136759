"""A violation of a queue or a set names its elements and the calls that prove it, at any size."""

import io
import json
import re
from dataclasses import replace
from unittest.mock import Mock

import pytest
from harness.browser import page_or_skip

from bench.checker_elements import WORKLOADS, generate, to_edn
from check.formats.jepsen_lines import call, crashed
from check.model.histories import history_of, passes, sequence
from paxoskv.check import ModelError, ModelHistory, ModelOperation, Verdict, Way, check, write_html
from paxoskv.check.elements import sets, task
from paxoskv.check.formats.unreadable import Unreadable
from paxoskv.check.linearization import write_order
from paxoskv.check.models import Queue, Set, load_model


def history(model, *calls):
    """Each call is (start, finish, kind, argument, result). A finish of None makes it unanswered."""
    operations = [
        ModelOperation(at, at, kind, start, finish, "unknown" if finish is None else "ok", argument, result)
        for at, (start, finish, kind, argument, result) in enumerate(calls)
    ]
    return ModelHistory(model, operations)


def explain(checked):
    """The sentence without clients and times, and the numbers of the calls that prove it."""
    [found] = check(checked).violations
    numbers = [step.operation.number for step in found.counterexample.anomaly.calls]
    return re.sub(r" by client \d+ \(.*?\)", "", found.sentence), sorted(numbers)


def enqueue(element):
    return "enqueue", element, None


def dequeue(result):
    return "dequeue", None, result


def add(element, result=None):
    return "add", element, result


def remove(element, result=None):
    return "remove", element, result


def read(*elements):
    return "read", None, list(elements)


@pytest.mark.parametrize(
    ("model", "calls", "sentence", "numbers"),
    [
        (
            Queue(),
            [enqueue(1), dequeue(9)],
            "Element 9 was invented: the dequeue returned it, but no call enqueued it.",
            [2],
        ),
        (
            Queue(),
            [dequeue(1), enqueue(1)],
            "Element 1 was invented: the dequeue returned it before its enqueue began.",
            [1, 2],
        ),
        (
            Queue(),
            [enqueue(1), enqueue(2), dequeue(1), dequeue(1)],
            "Element 1 was repeated: the dequeue returned it, and so did another call.",
            [1, 3, 4],
        ),
        (
            Queue(),
            [enqueue(1), enqueue(2), dequeue(2), dequeue(1)],
            "Element 1 was overtaken: the dequeue returned 2 before the dequeue of 1 began, although 1 was in the "
            "queue before 2.",
            [1, 2, 3, 4],
        ),
        (
            Queue(),
            [enqueue(1), enqueue(2), ("drain", None, [2, 1])],
            "Element 1 was overtaken: the drain returned 2 before 1, although 1 was in the queue before 2.",
            [1, 2, 3],
        ),
        (
            Queue(),
            [enqueue(1), enqueue(2), dequeue(2)],
            "Element 1 was overtaken: the dequeue returned 2, but 1 was in the queue before it and never came out, so "
            "it may be lost.",
            [1, 2, 3],
        ),
        (
            Queue(),
            [enqueue(1), enqueue(2), dequeue(2), enqueue(3), enqueue(4), ("drain", None, [4])],
            "Element 1 was lost: the drain ended with the queue empty, but 1 was in the queue before then and never "
            "came out. Also lost: 3.",
            [1, 6],
        ),
        (
            Queue(initial=[1]),
            [dequeue(None), dequeue(1)],
            "Element 1 was missed: the dequeue found the queue empty, but 1 was in it, and the dequeue of 1 had not "
            "begun.",
            [1, 2],
        ),
        (
            Set(),
            [add(1), read(1, 8, 9)],
            "Element 8 was invented: the read found it, but no call added it. Also invented: 9.",
            [2],
        ),
        (Set(), [add(1), read(1, 1)], "Element 1 was repeated: the read has it twice.", [2]),
        (
            Set(),
            [add(1), remove(1, True), remove(1, True)],
            "Element 1 was repeated: the remove removed it, and so did another call.",
            [1, 2, 3],
        ),
        (
            Set(),
            [*map(add, range(20)), read(*range(20)), read(*range(2, 20))],
            "Element 0 was lost: the read did not find it, although its add had succeeded and no call can have removed "
            "it by then. Also lost: 1.",
            [1, 21, 22],
        ),
        (
            Set(),
            [add(1), read(), read(1)],
            "Element 1 was missed: the read did not find it, although its add had succeeded and a later call found it.",
            [1, 2, 3],
        ),
        (
            Set(),
            [add(1), remove(1), read(1)],
            "Element 1 was resurrected: the read found it after it had been removed.",
            [1, 2, 3],
        ),
    ],
)
def test_an_anomaly_is_explained_by_its_element(model, calls, sentence, numbers):
    assert explain(ModelHistory(model, sequence(*calls))) == (sentence, numbers)


def test_a_loss_among_unanswered_dequeues_is_not_blamed_on_one_element():
    checked = history(
        Queue(), (0, 1, *enqueue(1)), (2, 3, *enqueue(2)), (4, None, *dequeue(None)), (5, 6, *dequeue(None))
    )
    assert explain(checked) == (
        "At least 1 element was lost: the dequeue found the queue empty, but 2 elements that were in the queue before "
        "then never came out. Unanswered dequeues can have taken at most 1 of them, and the history does not show "
        "which. The 2 elements are 1 and 2.",
        [0, 1, 2, 3],
    )
    anomaly = check(checked).violations[0].counterexample.anomaly
    assert (anomaly.elements, anomaly.at_least) == (("1", "2"), 1)


def test_an_empty_dequeue_can_be_wrong_although_no_element_was_there_throughout():
    calls = (0, 1, *enqueue(1)), (3, 4, *enqueue(2)), (5, 6, *dequeue(1)), (8, 9, *dequeue(2)), (2, 7, *dequeue(None))
    assert explain(history(Queue(), *calls)) == (
        "An element was missed: the dequeue found the queue empty, but at every moment it held at least one of 1 and "
        "2.",
        [0, 1, 2, 3, 4],
    )


def test_reads_that_are_wrong_only_about_two_elements_together_are_reduced_to_those():
    old = [(at, at + 0.5, *add(at)) for at in range(50)]
    assert explain(history(Set(), *old, (61, 62, *add(70)), (63, 64, *add(71)), (60, 65, *read(*range(50), 71)))) == (
        "Element 70 was overtaken: the read has 71 but not 70, which was added before 71.",
        [50, 51, 52],
    )
    reads = [(61, 65, *read(*range(50), *seen)) for seen in ((), (70,), (71,), (70, 71))]
    assert explain(history(Set(), *old, (60, None, *add(70)), (60, None, *add(71)), *reads)) == (
        "2 reads are inconsistent: the read and 1 other read cannot all be right, in any order of the updates of 70 "
        "and 71.",
        [50, 51, 53, 54],
    )


@pytest.mark.parametrize(("workload", "fault"), [(name, fault) for name in WORKLOADS for fault in WORKLOADS[name][1]])
def test_ten_clients_with_timeouts_need_almost_no_search(workload, fault):
    model = WORKLOADS[workload][0]
    [found] = check(ModelHistory(load_model(model), generate(workload, 1500, fault)), budget=100).keys
    assert found.way.value == model
    assert (found.counterexample.anomaly.kind if found.counterexample else found.verdict.value) == (fault or "ok")


def test_a_long_proof_is_not_reduced_at_length_and_says_what_it_omits(monkeypatch):
    """A slow read finds the set empty, although each element was added before the previous one was removed."""
    monkeypatch.setattr(task, "STEPS_MAX", 50)
    monkeypatch.setattr(sets, "_REDUCTION_WORK_MIN", 0)
    monkeypatch.setattr(sets, "ReadOrder", counted := Mock(wraps=sets.ReadOrder))
    updates = [
        (4 * at + delay, 4 * at + delay + 1, *update(at))
        for at in range(200)
        for delay, update in ((0, add), (6, remove))
    ]
    [found] = check(history(Set(), *updates, (2, 800, *read())), budget=0).violations
    anomaly = found.counterexample.anomaly
    assert (anomaly.kind, len(anomaly.elements), len(anomaly.calls), anomaly.omitted_calls) == (
        "inconsistent",
        200,
        50,
        351,
    )
    assert found.counterexample.lines()[-1] == "  and 393 more"
    assert counted.call_count < 50


def test_the_reduction_of_a_proof_does_not_depend_on_what_is_left_of_the_budget():
    crowd = [(0, 10, *call) for at in range(5) for call in (add(at), remove(at), read(at))]
    wrong = [(20, 30, *call) for at in (-1, -2) for call in (add(at), read(at))]
    checked = history(Set(), *crowd, *wrong, *[(40 + at, 40.5 + at, *read(-1, -2)) for at in range(40)])
    [found] = check(checked, budget=check(checked).keys[0].states).violations
    assert sorted(step.operation.number for step in found.counterexample.anomaly.calls) == [15, 16, 17, 18]


def test_a_growing_set_needs_no_backtracking_however_many_calls_overlap():
    adds = [(0, None, *add(element)) for element in range(60)]
    reads = [(1, 2 + at, *read(*range(at % 60))) for at in range(120)]
    assert check(history(Set(), *adds, *reads), budget=0).verdict is Verdict.OK
    late = [(200, 201, *read(*range(60), element)) for element in (70, 71)]
    [found] = check(history(Set(), *adds, *reads, (0, None, *add(70)), (0, None, *add(71)), *late), budget=0).keys
    assert found.verdict is Verdict.ILLEGAL


def test_concurrent_reads_that_removes_leave_in_any_order_count_against_the_budget():
    updates = [(0, None, *update(element)) for element in range(10) for update in (add, remove)]
    reads = [(1, 2, *read(element)) for element in range(3, 10)] + [
        (1, 2, *read(*pair)) for pair in ((0, 1), (1, 2), (0, 2))
    ]
    [found] = check(history(Set(), *updates, *reads), budget=50).keys
    assert (found.verdict, found.way) == (Verdict.UNKNOWN, Way.SET)
    assert explain(history(Set(), *updates, *reads))[0].startswith("3 reads are inconsistent")


@pytest.mark.parametrize(("model", "update"), [(Queue(), enqueue), (Set(), add)])
def test_a_repeated_element_or_a_subclass_gets_the_general_search(model, update):
    twice = ModelHistory(model, sequence(update(1), update(1)))
    assert check(twice).keys[0].way is Way.SEARCH
    assert re.search(
        r"Distinct elements would need no search, but 1 is \w+ more than once", check(twice, budget=1).keys[0].sentence
    )
    assert check(ModelHistory(type("Own", (type(model),), {})(), sequence(update(1)))).keys[0].way is Way.SEARCH
    first, second = sequence(update(1), update(1))
    assert check(ModelHistory(model, [replace(first, outcome="failed"), second])).keys[0].way is not Way.SEARCH


def test_the_released_fields_of_a_counterexample_keep_their_types():
    checked = ModelHistory(Queue(), sequence(enqueue(5), enqueue(6), dequeue(6)))
    example = check(checked).violations[0].counterexample
    assert (example.order, example.state, example.blocked[0].operation.number) == ((), "(not computed)", 3)
    data = json.loads(json.dumps(example.to_json()))
    assert (data["order"], data["steps"], data["blocked"]) == ([], [], data["anomaly"]["calls"][:1])
    assert data["anomaly"] == example.anomaly.to_json()


def test_concurrent_drains_may_interleave_and_appear_in_the_order_once_for_each_dequeue():
    enqueues = [(at, at + 0.5, *enqueue(at)) for at in range(3)]
    checked = history(Queue(), *enqueues, (5, 9, "drain", None, [0, 2]), (5, 9, "drain", None, [1]))
    target = io.StringIO()
    write_order(target, checked, check(checked, orders=True).keys[0])
    assert [json.loads(line)["number"] for line in target.getvalue().splitlines()][:6] == [0, 1, 2, 3, 4, 3]


def test_drains_are_read_from_jepsen_histories():
    two = call("enqueue", 1) + call("enqueue", 2)
    assert passes(Queue(), two + call("drain", result="[1 2]"))
    assert passes(Queue(), two + call("drain", result="#{2 1}"))
    assert not passes(Queue(), two + call("drain"))
    assert passes(Queue(), two + crashed("drain", "nil") + call("drain", result="[]"))
    keyed = call("enqueue", "[1 1]") + call("enqueue", "[1 2]") + call("enqueue", "[2 3]")
    assert passes(Queue(), keyed + call("drain", "[1 nil]", "[1 [1 2]]"))
    assert passes(Queue(), keyed + call("drain", "[1 nil]", "[1 2]"))
    assert not passes(Queue(), keyed + call("drain", "[1 nil]", "[1 [1 3]]"))


def test_a_drain_that_cannot_be_checked_is_an_error_and_no_verdict():
    with pytest.raises(ModelError, match=r"but :a is enqueued more than once, as in .*\(lines 1 to 2\) and .*3 to 4"):
        check(history_of(Queue(), call("enqueue", ":a") * 2 + call("drain", result="[:a :a]")))
    for model, result, message in [
        (Queue(), ":exhausted", "drain must return a collection of elements, not :exhausted"),
        (Queue(), "[nil]", "cannot be an element"),
        (type("Own", (Queue,), {})(), "[]", "a subclass of Queue cannot check a drain"),
    ]:
        with pytest.raises(Unreadable, match=message):
            history_of(model, call("drain", result=result))


def test_the_report_opens_with_the_proof_and_keeps_markup_as_text(tmp_path):
    text = "".join(to_edn(generate("growing set", 300, "lost"))).replace(":value -1}", ':value "<img src=x>"}')
    checked = history_of(Set(), text)
    write_html(tmp_path / "report.html", checked, check(checked, budget=10))
    (tmp_path / "profile").mkdir()
    with page_or_skip(tmp_path / "profile") as page:
        page.size(1400, 900)
        page.open(tmp_path / "report.html")
        assert 'Element "<img src=x>" was lost' in page.run("document.querySelector('section + section p').innerText")
        assert 'add("<img src=x>")' in page.run("document.querySelector('.evidence').innerText")
        assert 'without "<img src=x>"' in page.run("document.querySelector('.blocked').innerText")
        assert page.run("document.querySelectorAll('img, main script, .placed').length") == 0
        assert page.complaints == []
