"""`once_per` and the conditions that programs use beside it, in the blocking client."""

import functools
import math
import sys
import threading
from datetime import timedelta

import pytest
from harness.waiting import eventually

import paxoskv

CENTURY = timedelta(days=36_500)


@pytest.fixture
def name(request):
    return request.node.name


def test_a_job_runs_once_on_the_calling_thread_with_its_lock(kv, name):
    runs, view = [], kv.view(name + "/")

    def job(lock):
        runs.append((threading.current_thread(), lock.held, view.last_run("job").result))

    assert [view.once_per("job", CENTURY, job), kv.once_per(f"{name}/job", CENTURY, job)] == [True, False]
    assert runs == [(threading.current_thread(), True, "started")]
    assert view.last_run("job").result == "succeeded"


@pytest.mark.parametrize("error", [KeyError, KeyboardInterrupt])
def test_an_exception_propagates_and_is_recorded_by_its_name(kv, name, error):
    def job(lock):
        raise error("a secret")

    with pytest.raises(error):
        kv.once_per(name, CENTURY, job)
    eventually(lambda: kv.last_run(name).failure == error.__name__)
    assert kv.once_per(name, CENTURY, print, retry_failed=True)


def test_a_job_that_a_signal_handler_ends_or_that_never_begins_has_failed(kv, name):
    for job, error in [(lambda lock: sys.exit(), SystemExit), (lambda lock: (_ for _ in "a"), paxoskv.BadRequest)]:
        with pytest.raises(error):
            kv.once_per(name, CENTURY, job, retry_failed=True)
        eventually(lambda error=error: kv.last_run(name).failure == error.__name__)


def test_a_decorator_may_supply_further_arguments(kv, name):
    assert kv.once_per(name, CENTURY, functools.wraps(lambda lock, session: None)(lambda lock: None))


def test_the_loss_of_a_closed_clients_lock_is_not_blamed_on_a_stall(kv, name):
    with paxoskv.sync.connect([each["address"] for each in kv.status()]) as own:
        (lock := own.lock(name, 60)).acquire()
    assert lock._lock._acquisition.timers._due_at == math.inf


def test_an_async_job_never_counts_as_a_success(kv, name):
    async def job(lock):
        pass

    with pytest.raises(paxoskv.BadRequest, match="async job"):
        kv.once_per(name, CENTURY, job)
    assert kv.last_run(name) is None
    with pytest.raises(paxoskv.BadRequest, match="async job"):
        kv.once_per(name, CENTURY, lambda lock: job(lock))
    assert kv.last_run(name).result == "failed"


def test_dropped_handles_are_logged(kv, name, caplog):
    with paxoskv.sync.connect([each["address"] for each in kv.status()]) as own:
        own.lock(f"{name}/lock").acquire(timeout=60)
        own.lease().put(f"{name}/key", "value")
        eventually(lambda: caplog.text.count("was dropped") == 2)


@pytest.mark.parametrize("value", [b"mine", b"", 7])
def test_delete_with_a_value_removes_only_that_value(kv, name, value):
    kv.put(name, "theirs")
    for expected in (value, None):
        with pytest.raises(paxoskv.ConditionFailed) as conflict:
            kv.delete(name, if_value=expected)
        assert conflict.value.value == b"theirs"
    with pytest.raises(paxoskv.BadRequest):
        kv.delete(name, if_value=value, if_version=kv.put(name, value))
    assert kv.delete(name, if_value=value)
    with pytest.raises(paxoskv.ConditionFailed):
        kv.delete(name, if_value=value)
    assert not kv.delete(name, if_value=None)
