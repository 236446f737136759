"""A fixture for tests whose client and fake nodes share one event loop."""

import asyncio

import pytest

_ITERATION_S = 0.0001


@pytest.fixture
async def steady_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep stalls of this process off the event loop's clock, so that they cannot make a short timeout expire.

    An iteration takes a fixed time, unless it waits for a timer. That wait takes real time, in which threads can run.
    """
    loop = asyncio.get_running_loop()
    now, select = loop.time(), loop._selector.select

    def select_and_advance(timeout):
        nonlocal now
        events = select(timeout)
        now += _ITERATION_S if events or not timeout else timeout
        return events

    monkeypatch.setattr(loop._selector, "select", select_and_advance)
    monkeypatch.setattr(loop, "time", lambda: now)
