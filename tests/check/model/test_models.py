"""The Model API: validation, partitions, errors in models, loading, recording and reports."""

import asyncio
import io
import json
import math
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from harness.browser import page_or_skip

from check.model.histories import SearchedQueue, SearchedSet, sequence
from paxoskv.check import (
    Fault,
    Model,
    ModelError,
    ModelHistory,
    ModelOperation,
    ModelRecorder,
    Verdict,
    check,
    write_html,
)
from paxoskv.check.linearization import write_order
from paxoskv.check.models import MultiRegister, Mutex, Queue, Semaphore, Set, load_model


def unanswered(number: int, kind: str, argument: Any = None) -> ModelOperation:
    return ModelOperation(number, number, kind, 0, None, "unknown", argument)


OVERTAKEN = (("enqueue", 5, None), ("enqueue", 6, None), ("dequeue", None, 6))


def test_a_violation_shows_the_longest_order_and_the_blocked_operation() -> None:
    [found] = check(ModelHistory(SearchedQueue(), sequence(*OVERTAKEN))).violations
    assert found.counterexample.lines() == [
        "longest valid order:",
        "  1. enqueue(5) by client 1 (2.000 to 3.000 s); state: [5]",
        "  2. enqueue(6) by client 2 (4.000 to 5.000 s); state: [5, 6]",
        "cannot follow:",
        "  dequeue() -> 6 by client 0 (6.000 to 7.000 s)",
    ]


def test_integer_times_stay_exact() -> None:
    [found] = check(ModelHistory(Queue(), sequence(*OVERTAKEN, origin=18 * 10**17))).violations
    assert "1800000000000000007" in found.sentence
    assert json.loads(json.dumps(found.counterexample.to_json()))["blocked"][0]["finish"] == 18 * 10**17 + 7


def test_the_written_order_includes_an_unanswered_call_that_took_effect() -> None:
    history = ModelHistory(SearchedQueue(), [*sequence(*OVERTAKEN), unanswered(9, "dequeue")])
    target = io.StringIO()
    write_order(target, history, check(history, orders=True).keys[0])
    assert [json.loads(line)["number"] for line in target.getvalue().splitlines()] == [1, 2, 9, 3]


def test_a_history_without_answers_does_not_pass() -> None:
    assert check(ModelHistory(Mutex(), [unanswered(1, "acquire")])).verdict is Verdict.UNKNOWN


def test_equal_unanswered_calls_are_not_tried_in_every_combination() -> None:
    crashed = [unanswered(100 + at, "release") for at in range(40)]
    for count, verdict in ((41, Verdict.OK), (42, Verdict.ILLEGAL)):
        history = ModelHistory(Mutex(), [*crashed, *sequence(*[("acquire", None, None)] * count)])
        assert check(history, budget=200).verdict is verdict


def test_a_state_is_revisited_with_fewer_unanswered_calls_used() -> None:
    class Toll(Model[int]):
        def initial(self) -> int:
            return 0

        def step(self, state: int, operation: ModelOperation) -> list[int]:
            edges = {(0, "a"): [1], (0, "b"): [1], (1, "a"): [2], (2, "end"): [3]}
            return edges.get((state, operation.kind), [])

    history = ModelHistory(Toll(), [unanswered(8, "a"), unanswered(9, "b"), *sequence(("end", None, None))])
    assert check(history, orders=True).keys[0].order == [9, 8, 1]


def test_a_long_history_keeps_the_whole_order_and_describes_its_end() -> None:
    calls = [("acquire", None, None), ("release", None, None)] * 2000
    [found] = check(ModelHistory(Mutex(), sequence(*calls, calls[-1]))).violations
    assert len(found.counterexample.order) == 4000
    assert found.counterexample.lines()[-3].startswith("  4000. release()")


def test_large_states_use_more_of_the_budget() -> None:
    history = ModelHistory(SearchedSet(), sequence(*[("add", at, None) for at in range(400)]))
    assert check(history, budget=500).verdict is Verdict.UNKNOWN
    assert check(history).verdict is Verdict.OK


def test_keys_and_partitions_are_independent_even_if_they_print_the_same() -> None:
    class Locks(Mutex):
        def partition(self, operation: ModelOperation) -> Any:
            return operation.argument

    operations = sequence(*[("acquire", lock, None) for lock in (1, "1", 2, 2)])
    result = check(ModelHistory(Locks(), [*operations, replace(operations[0], key=b"k")]))
    verdicts = {each.key: each.verdict.value for each in result.keys}
    assert verdicts == {b"1": "ok", b"1 #1": "ok", b"2": "illegal", b"k/1": "ok"}


@pytest.mark.parametrize(
    ("last", "verdict"),
    [
        (("acquire", 2, (0, 6)), "ok"),
        (("release", (1, 9), None), "ok"),
        (("acquire", 2, (0, 5)), "illegal"),
        (("acquire", 2, (1, 10)), "illegal"),
        (("acquire", 2, (2, 10)), "illegal"),
        (("acquire", 2, (-1, 10)), "illegal"),
        (("release", (1, 8), None), "illegal"),
    ],
)
def test_a_semaphore_grants_only_a_free_slot_below_its_limit_with_a_higher_token(last, verdict) -> None:
    calls = ("acquire", 2, (0, 5)), ("acquire", 2, (1, 9)), ("release", (0, 5), None), last
    assert check(ModelHistory(Semaphore(), sequence(*calls))).verdict.value == verdict


def test_a_set_read_with_a_duplicate_is_a_violation() -> None:
    assert check(ModelHistory(Set(), sequence(("add", 1, None), ("read", None, [1, 1])))).violations


@pytest.mark.parametrize(
    ("model", "call", "message"),
    [
        (Mutex(), ("lock", None, None), "no operation 'lock'"),
        (Mutex(), ("acquire", None, False), "record it as failed"),
        (Semaphore(), ("acquire", None, (0, 1)), "takes the limit"),
        (Semaphore(), ("acquire", 2, 7), "must return two integers"),
        (Semaphore(), ("release", (0, None), None), "takes two integers"),
        (Semaphore(), ("release", (0, 1), False), "record it as failed"),
        (Set(), ("add", [1], None), "not hashable"),
        (Set(), ("read", None, 3), "must return a collection"),
        (Queue(), ("enqueue", None, None), "needs an element"),
        (MultiRegister(), ("txn", 3, None), "sequence of reads and writes"),
        (MultiRegister(), ("txn", [("append", "a", 1)], None), "read register value"),
        (MultiRegister(), ("txn", [("r", "a", None)], None), "values that it read"),
        (MultiRegister(), ("txn", [("w", "a", 1)], []), "same reads and writes"),
    ],
)
def test_an_operation_outside_the_model_is_an_input_error(model: Model[Any], call: Any, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        ModelHistory(model, sequence(call))


@pytest.mark.parametrize("change", [{"finish": None}, {"finish": 0}, {"start": math.nan}, {"outcome": "info"}])
def test_an_inconsistent_operation_is_rejected(change: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match=next(iter(change))):
        replace(sequence(*OVERTAKEN)[0], **change)


@pytest.mark.parametrize(
    ("method", "body", "message"),
    [
        ("step", lambda *_: (False, ()), "must yield states"),
        ("step", lambda *_: None, "must yield states"),
        ("step", lambda *_: [[]], "unhashable"),
        ("initial", lambda *_: [], "unhashable"),
        ("is_read_only", lambda *_: True, "read-only operation"),
        *[
            (method, lambda *_: 1 / 0, f"Broken.{method} failed.*ZeroDivisionError")
            for method in ("step", "validate", "partition", "is_read_only", "describe_state", "describe_operation")
        ],
    ],
)
def test_a_broken_model_is_an_error_and_not_a_verdict(method: str, body: Any, message: str) -> None:
    model = type("Broken", (Queue,), {method: body})()
    with pytest.raises(ModelError, match=message):
        check(ModelHistory(model, sequence(*OVERTAKEN)))


@pytest.fixture
def modules(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [each for each in sys.path if each])
    (tmp_path / "own_model.py").write_text("from paxoskv.check.models import Queue\nclass Own(Queue): pass\n")
    (tmp_path / "exiting_model.py").write_text("raise SystemExit(0)\n")
    yield
    sys.modules.pop("own_model", None)


@pytest.mark.usefixtures("modules")
def test_a_model_from_the_working_directory_runs_in_worker_processes() -> None:
    operations = [replace(each, key=key) for key in (b"a", b"b") for each in sequence(*OVERTAKEN)]
    result = check(ModelHistory(load_model("own_model:Own"), operations), jobs=2)
    assert [each.counterexample.order for each in result.violations] == [(1, 2), (1, 2)]


@pytest.mark.usefixtures("modules")
@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("stack", "file.py:Class"),
        ("absent_model:Own", "No module named"),
        ("own_model:Absent", "no attribute"),
        ("exiting_model:Own", "SystemExit"),
        ("json:JSONDecoder", "not a subclass"),
        ("paxoskv.check:Model", "abstract"),
    ],
)
def test_a_model_that_cannot_be_loaded_is_explained(name: str, message: str) -> None:
    with pytest.raises(ModelError, match=message):
        load_model(name)


def test_the_recorder_logs_each_outcome_and_copies_containers() -> None:
    recorder, token = ModelRecorder(Set()), object()
    items = [token]

    async def read() -> None:
        async with recorder.call(client=2, kind="read") as call:
            call.returned(items)

    with pytest.raises(TimeoutError), recorder.call(client=1, kind="add", argument=token):
        raise TimeoutError
    asyncio.run(read())
    items.append("later")
    with recorder.call(client=2, kind="add", argument="later") as call:
        call.failed()
    with pytest.raises(RuntimeError, match="inside of its block"):
        call.returned()
    with recorder.call(client=2, kind="read"):
        history = recorder.history()
    assert [each.outcome for each in history] == ["unknown", "ok", "failed", "unknown"]
    assert check(history, orders=True).keys[0].order == [1, 2]


def test_the_recorder_rejects_a_model_class_in_place_of_an_instance() -> None:
    with pytest.raises(TypeError, match="expected an instance"):
        ModelRecorder(Mutex)


def test_the_report_shows_the_violation_on_the_first_screen_and_keeps_markup_as_text(tmp_path: Path) -> None:
    markup = "<img src=x>{{style}}"
    calls = [*[("enqueue", 1, None), ("dequeue", None, 1)] * 20, ("enqueue", markup, None), ("dequeue", None, 6)]
    operations = [replace(each, client=markup, key=markup.encode()) for each in sequence(*calls)]
    history = ModelHistory(
        Queue(), [unanswered(99, "dequeue"), *operations], [Fault(markup, 0, None, markup, "\udc80")]
    )
    write_html(tmp_path / "report.html", history, check(history), source=markup)
    (tmp_path / "profile").mkdir()
    with page_or_skip(tmp_path / "profile") as page:
        page.size(1400, 900)
        page.open(tmp_path / "report.html")
        assert page.run("document.querySelectorAll('.placed').length") == 41
        assert page.run("document.querySelectorAll('img, script').length") == 1, "only the report's own script"
        blocked = "document.querySelector('.blocked')"
        assert f"cannot follow\t{markup}\tdequeue() -> 6" in page.run(f"{blocked}.innerText")
        assert f"['{markup}']" in page.run(f"{blocked}.previousElementSibling.innerText")
        assert page.run(f"{blocked}.getBoundingClientRect().bottom < innerHeight")
        assert page.complaints == []
