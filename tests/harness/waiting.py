"""Waiting for a state that another task, thread or process brings about.

A check holds when it returns a true value. It is tried again when it returns a false value or an `assert` in it fails,
so a check that consists of assertions ends with `return True`. Any other exception ends the wait at once: use
`pytest.fail` for what must not happen even once.
"""

import asyncio
import inspect
import shutil
import time

# Only a failing test waits this long, so the limit allows for a heavily loaded machine.
TIMEOUT_S = 120
INTERVAL_S = 0.02


def eventually(check, *, timeout_s=TIMEOUT_S, interval_s=INTERVAL_S):
    """Call `check` until it holds, and return its value."""
    __tracebackhide__ = True
    deadline = time.monotonic() + timeout_s
    while True:
        try:
            if inspect.iscoroutine(value := check()):
                value.close()
                raise TypeError("an asynchronous check needs eventually_async")
            if value:
                return value
            failure = AssertionError(f"it returned {value!r}")
        except AssertionError as error:
            failure = error
        if time.monotonic() >= deadline:
            raise _timed_out(timeout_s, failure) from failure
        time.sleep(interval_s)


async def eventually_async(check, *, timeout_s=TIMEOUT_S, interval_s=INTERVAL_S):
    """Like `eventually`, on the event loop's clock. If `check` returns a coroutine, that is awaited."""
    __tracebackhide__ = True
    failure = AssertionError("it never returned")
    try:
        async with asyncio.timeout(timeout_s) as limit:
            while True:
                try:
                    if inspect.iscoroutine(value := check()):
                        value = await value
                    if value:
                        return value
                    failure = AssertionError(f"it returned {value!r}")
                except AssertionError as error:
                    failure = error
                await asyncio.sleep(interval_s)
    except TimeoutError:
        if not limit.expired():
            raise
    raise _timed_out(timeout_s, failure) from failure


async def until_status(kv, condition):
    """Wait until the list that an asynchronous client's `status` returns satisfies the condition."""

    async def holds():
        nodes = await kv.status()
        assert condition(nodes), nodes
        return True

    await eventually_async(holds)


def _timed_out(timeout_s, failure):
    return AssertionError(f"the check did not hold within {timeout_s} s: {failure}")


def lengthening(seconds, out):
    """Yield ever longer durations for a command that writes to the folder `out`, until the caller has enough calls."""
    for factor in (1, 4, 16):
        yield seconds * factor
        shutil.rmtree(out)
    raise AssertionError(f"too few operations, even in {seconds * factor} s")
