"""Fake nodes to put load on."""

import contextlib
import socket
from collections.abc import AsyncIterator, Iterator

import pytest
from client.fake_node import FakeNode, Store, ThreadedNodes, threaded_nodes

from paxoskv.runtime import collector


@pytest.fixture(autouse=True)
def _skip_full_collections(monkeypatch: pytest.MonkeyPatch) -> None:
    """A load begins with a full garbage collection, which takes longer in pytest's heap than most of these tests."""
    monkeypatch.setattr(collector, "suspended", contextlib.nullcontext)


@pytest.fixture
async def nodes(steady_clock: None) -> AsyncIterator[list[FakeNode]]:
    """Two nodes of one cluster."""
    store: Store = {}
    async with FakeNode(store, 1) as first, FakeNode(store, 2) as second:
        yield [first, second]


@pytest.fixture
def threaded() -> Iterator[ThreadedNodes]:
    """Two nodes of one cluster, in a thread."""
    with threaded_nodes(2) as fakes:
        yield fakes


@pytest.fixture
def closed_port() -> Iterator[int]:
    """A loopback port that refuses connections. It stays bound, so no other process can listen on it."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield reserved.getsockname()[1]
