"""The window of bulk operations, with calls that a script answers. Links and nodes: `sim/system/test_bulk_calls.py`."""

import asyncio
import collections
from unittest.mock import AsyncMock

import pytest
from sim.system.scripted import run

from paxoskv.client import bulk
from paxoskv.client.window import CALLS_MAX, Windows
from paxoskv.core.errors import OutcomeUnknown, Overloaded, Unavailable

TIMEOUT_S = 5.0
ROUND_TRIP_S = 0.01


def run_each(count, answer, **options):
    """Return the results, the attempts of each item and the seconds. `answer(item, seconds, in flight)` may raise."""
    attempts, in_flight, outcome = collections.Counter(), set(), []

    async def script(stage, _):
        async def call(item):
            attempts[item] += 1
            in_flight.add(item)
            others = len(in_flight)
            await asyncio.sleep(ROUND_TRIP_S)
            in_flight.remove(item)
            return answer(item, stage.now - began, others)

        began = stage.now
        results = await bulk.run_each(range(count), call, Windows().open(TIMEOUT_S, **options))
        outcome.extend([results, attempts, stage.now - began])

    run(script, is_formed=False)
    return outcome


def refuse_if(is_refused):
    def answer(item, seconds, in_flight):
        if is_refused(item, seconds, in_flight):
            raise Overloaded("refused")
        return item

    return answer


async def test_input_is_consumed_only_as_calls_end():
    release, items = asyncio.Event(), iter(range(1000))
    running = asyncio.create_task(bulk.run_each(items, lambda _: release.wait(), Windows().open(TIMEOUT_S)))
    for _ in range(2 * CALLS_MAX):
        await asyncio.sleep(0)
    assert next(items) == CALLS_MAX
    release.set()
    assert len(await running) == 999


async def test_an_error_of_the_iterator_cancels_the_calls_and_is_raised():
    def items():
        yield from range(CALLS_MAX)
        raise KeyError

    before = asyncio.all_tasks()
    with pytest.raises(KeyError):
        await bulk.run_each(items(), lambda item: asyncio.sleep(3600 * item), Windows().open(TIMEOUT_S))
    assert asyncio.all_tasks() == before


def test_the_window_shrinks_to_what_a_node_admits():
    results, attempts, seconds = run_each(1000, refuse_if(lambda item, seconds, in_flight: in_flight > 20))
    assert results == list(range(1000))
    assert attempts.total() < 1000 + 3 * CALLS_MAX
    assert seconds < 3 * 1000 / 20 * ROUND_TRIP_S


def test_refused_calls_are_repeated_rarely_and_the_window_recovers():
    results, attempts, seconds = run_each(2000, refuse_if(lambda item, seconds, in_flight: seconds < 4))
    assert results == list(range(2000))
    assert attempts.total() < 2000 + 2 * CALLS_MAX + 60
    assert seconds < 5


def test_refusals_are_returned_once_nothing_has_succeeded_for_a_timeout():
    results, _, seconds = run_each(300, refuse_if(lambda *_: True))
    assert all(type(result) is Overloaded for result in results)
    assert TIMEOUT_S < seconds < TIMEOUT_S + 1 + 300 * ROUND_TRIP_S


def test_a_refusal_is_repeated_although_the_window_was_idle_for_a_timeout():
    """`delete_prefix` has no calls in flight while its scan passes many tombstones."""
    call, results = AsyncMock(side_effect=[Overloaded("refused"), "done"]), []

    async def script(stage, _):
        async with Windows().open(TIMEOUT_S) as window:
            await asyncio.sleep(TIMEOUT_S + 1)
            await window.feed(iter([(call, 0, results.append)]))

    run(script, is_formed=False)
    assert results == ["done"]


def test_a_shard_that_always_refuses_does_not_stop_the_others():
    results, _, seconds = run_each(1500, refuse_if(lambda item, *_: item % 3 == 0))
    assert [result for result in results if type(result) is not Overloaded] == [n for n in range(1500) if n % 3]
    assert seconds < 8 * TIMEOUT_S


@pytest.mark.parametrize("error", [OutcomeUnknown, Unavailable])
def test_other_errors_are_returned_without_a_repeat(error):
    def fail(*_):
        raise error("failed")

    results, attempts, seconds = run_each(500, fail, reply_size=len)
    assert {type(result) for result in results} == {error}
    assert attempts.total() == 500
    assert seconds < 6 * ROUND_TRIP_S


def test_no_call_is_sent_or_repeated_after_a_stop():
    refused = []
    answer = refuse_if(lambda item, *_: refused.append(item) is None)
    _, attempts, _ = run_each(300, answer, is_stopping=lambda: bool(refused))
    assert attempts.total() == CALLS_MAX
