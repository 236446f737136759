"""`eventually`, on which most tests of real processes rely."""

import asyncio

import pytest
from harness.waiting import eventually, eventually_async


def on_a_loop(check, **options):
    async def check_async():
        return check()

    return asyncio.run(eventually_async(check_async, **options))


both_forms = pytest.mark.parametrize("wait", [eventually, on_a_loop])


@both_forms
def test_false_values_and_failed_assertions_are_retried(wait):
    values = iter([None, [], "wrong", "right"])

    def check():
        value = next(values)
        assert value != "wrong"
        return value

    assert wait(check, interval_s=0) == "right"


@both_forms
def test_a_timeout_reports_the_last_failure(wait):
    def check():
        raise AssertionError("node 3 is down")

    with pytest.raises(AssertionError, match="node 3 is down"):
        wait(check, timeout_s=0)
    with pytest.raises(AssertionError, match=r"returned \[\]"):
        wait(list, timeout_s=0)


@both_forms
@pytest.mark.parametrize("error", [TimeoutError, pytest.fail.Exception])
def test_another_exception_ends_the_wait(wait, error):
    def check():
        raise error("fatal")

    with pytest.raises(error, match="fatal"):
        wait(check)


async def test_a_check_that_hangs_times_out():
    with pytest.raises(AssertionError, match="never returned"):
        await eventually_async(asyncio.Event().wait, timeout_s=0)


def test_the_blocking_form_does_not_take_a_coroutine_for_success():
    with pytest.raises(TypeError, match="eventually_async"):
        eventually(lambda: asyncio.sleep(0))
