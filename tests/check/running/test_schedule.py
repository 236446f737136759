"""Budgets across keys, timeouts, worker processes and progress."""

import math
import multiprocessing
import os
import random
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from check import stuck_models
from check.generator import random_history, random_shape
from check.model.histories import SearchedSet
from paxoskv.check import History, KeyVerdict, ModelError, ModelHistory, ModelOperation, Verdict, check
from paxoskv.check.models import Set
from paxoskv.check.running import meter, schedule

UNLIMITED = 10**12
JOBS = [1, 2]


def violation(key: bytes, adds: int) -> list[ModelOperation]:
    """A wrong read that takes 2**adds states to refute."""
    concurrent = [ModelOperation(at, at, "add", 0, 1, "ok", at, key=key) for at in range(adds)]
    return [*concurrent, ModelOperation(adds, 0, "read", 2, 3, "ok", None, [], key)]


def history_of(*adds: int, model: type[Set] = SearchedSet) -> ModelHistory:
    return ModelHistory(model(), [each for at, count in enumerate(adds) for each in violation(b"%d" % at, count)])


@pytest.mark.parametrize("jobs", JOBS)
def test_a_hard_key_does_not_delay_a_violation_on_a_later_key(jobs: int) -> None:
    ticks: list[int] = []
    reported: list[KeyVerdict] = []
    result = check(history_of(40, 1, 2), jobs=jobs, tick=ticks.append, on_key=reported.append)
    assert [each.verdict.value for each in result.keys] == ["unknown", "illegal", "illegal"]
    assert (result.verdict, result.timed_out) == (Verdict.ILLEGAL, False)
    assert "--exhaustive" in result.keys[0].sentence
    assert 0 < sum(ticks) < 3000
    assert sorted(reported, key=lambda each: each.key) == result.keys


@pytest.mark.parametrize("option", ["exhaustive", "orders"])
def test_hard_keys_are_decided_on_request(option: str) -> None:
    assert len(check(history_of(12, 1), **{option: True}).violations) == 2


def test_every_key_gets_the_full_budget_while_there_is_no_violation() -> None:
    for found in check(history_of(14, 14), budget=3000).keys:
        assert "budget of 3,000 states" in found.sentence


@pytest.mark.parametrize("jobs", JOBS)
def test_the_timeout_interrupts_running_searches(jobs: int, monkeypatch: pytest.MonkeyPatch) -> None:
    ticks: list[int] = []
    # The clock advances by one second per state.
    monkeypatch.setattr(schedule, "time", SimpleNamespace(monotonic=lambda: sum(ticks)))
    result = check(history_of(40, 40), budget=UNLIMITED, timeout=5000, jobs=jobs, tick=ticks.append)
    assert (result.verdict, result.timed_out) == (Verdict.UNKNOWN, True)
    assert {each.sentence for each in result.keys} == {"Undecided: the timeout of 5000 s expired."}


@pytest.mark.parametrize(
    ("method", "verdict"),
    [
        ("step", "unknown"),
        ("is_read_only", "unknown"),
        ("describe_state", "illegal"),
        ("describe_operation", "illegal"),
    ],
)
def test_the_timeout_is_tested_after_each_call_into_the_model(method, verdict, monkeypatch) -> None:
    calls = []

    def slow(*arguments):
        calls.append(arguments)
        return getattr(Set, method)(*arguments)

    # The clock advances by one second per call.
    for module in (schedule, meter):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: len(calls)))
    result = check(history_of(5, model=type("Slow", (Set,), {method: slow})), timeout=3)
    assert (result.verdict.value, len(calls)) == (verdict, 3)


def test_the_timeout_also_holds_while_a_pass_is_tested_for_reads(monkeypatch) -> None:
    calls = []

    class Slow(stuck_models.Plain):
        def is_read_only(self, operation):
            calls.append(operation)
            return False

    monkeypatch.setattr(schedule, "time", SimpleNamespace(monotonic=lambda: len(calls)))
    operations = [ModelOperation(at, 0, "good", at, at, "ok" if at < 5 else "failed") for at in range(10)]
    assert check(ModelHistory(Slow(), operations), timeout=7).verdict is Verdict.OK
    assert len(calls) == 7


def check_until_stuck(model, first_kind, monkeypatch, tmp_path):
    """Check two keys in workers. The timeout expires once the second key's step is running."""
    operations = [
        ModelOperation(1, 0, first_kind, 0, 1, "ok", key=b"first"),
        ModelOperation(2, 0, "good", 0, 1, "ok", "stuck", str(tmp_path / "stuck"), b"second"),
    ]
    monkeypatch.setattr(schedule, "time", SimpleNamespace(monotonic=(tmp_path / "stuck").exists))
    before = set(multiprocessing.active_children())
    result = check(ModelHistory(model, operations), timeout=1, jobs=2)
    assert set(multiprocessing.active_children()) <= before
    assert result.keys[1].why == "the timeout expired"
    return result


def test_a_stuck_worker_is_interrupted_and_keeps_the_violation_in_its_batch(monkeypatch, tmp_path) -> None:
    # The worker has any time that it needs to respond.
    monkeypatch.setattr("paxoskv.check.running.workers._KILL_AFTER_S", math.inf)
    assert check_until_stuck(stuck_models.Announced(), "bad", monkeypatch, tmp_path).verdict is Verdict.ILLEGAL


@pytest.mark.parametrize(("first", "verdict"), [("good", Verdict.UNKNOWN), ("bad", Verdict.ILLEGAL)])
def test_a_worker_that_is_stuck_in_native_code_is_killed_but_its_violation_is_kept(
    first, verdict, monkeypatch, tmp_path
):
    assert check_until_stuck(stuck_models.Native(), first, monkeypatch, tmp_path).verdict is verdict


def test_a_timeout_fails_the_pytest_assertion(assert_linearizable: Any) -> None:
    with pytest.raises(pytest.fail.Exception, match="timeout of 0 s expired"):
        assert_linearizable(history_of(0), timeout=0)


def test_workers_give_the_same_results_as_one_process() -> None:
    rng = random.Random(1)
    history = History(
        (replace(each, key=b"%d" % at) for at in range(100) for each in random_history(rng, random_shape(rng))),
        rows_max=100,
    )
    serial, parallel = (check(history, orders=True, jobs=jobs) for jobs in (1, 2))
    for timed in (serial, parallel, *serial.keys, *parallel.keys):
        timed.seconds = 0
    assert serial == parallel
    assert 0 < len(serial.violations) < 100


def test_an_interrupt_stops_the_workers() -> None:
    def interrupt(states: int) -> None:
        raise KeyboardInterrupt

    before = set(multiprocessing.active_children())
    with pytest.raises(KeyboardInterrupt):
        check(history_of(40, 40), budget=UNLIMITED, jobs=2, tick=interrupt)
    assert set(multiprocessing.active_children()) <= before


class Exiting(Set):
    def initial(self) -> Any:
        os._exit(1)


def test_a_worker_that_dies_leaves_its_keys_undecided() -> None:
    result = check(history_of(0, 0, model=Exiting), jobs=2)
    assert result.verdict is Verdict.UNKNOWN
    assert all("worker process exited" in each.sentence for each in result.keys)


def test_a_model_that_workers_cannot_import_is_an_error() -> None:
    class Local(Set):
        pass

    with pytest.raises(ModelError, match="must be importable"):
        check(history_of(0, 0, model=Local), jobs=2)


@pytest.mark.parametrize("limit", [{"jobs": 0}, {"timeout": -1}, {"timeout": math.nan}])
def test_invalid_limits_are_rejected(limit: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match="must be at least"):
        check(History(), **limit)
