"""Fake nodes for tests of the client."""

import asyncio
from collections.abc import AsyncIterator, Iterator

import pytest
from client.fake_node import FakeNode, Store, ThreadedNodes, threaded_nodes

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


@pytest.fixture
async def node(steady_clock: None) -> AsyncIterator[FakeNode]:
    """One node."""
    async with FakeNode() as fake:
        yield fake


@pytest.fixture
async def pair(steady_clock: None) -> AsyncIterator[tuple[FakeNode, FakeNode]]:
    """Two nodes of one cluster."""
    store: Store = {}
    async with FakeNode(store, 1) as first, FakeNode(store, 2) as second:
        yield first, second


@pytest.fixture
def threaded() -> Iterator[ThreadedNodes]:
    """Two nodes of one cluster, in a thread."""
    with threaded_nodes(2) as nodes:
        yield nodes
