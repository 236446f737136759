"""What a node's collections look at, and what they spare."""

import gc
import weakref
from collections.abc import Iterator

import pytest

from paxoskv.net.collector import Collector


class Cycle:
    def __init__(self) -> None:
        self.itself = self


@pytest.fixture
def collector(monkeypatch: pytest.MonkeyPatch) -> Iterator[Collector]:
    monkeypatch.setattr("sys.getallocatedblocks", lambda: 100_000)
    yield Collector(0)
    gc.enable()
    gc.unfreeze()


def test_new_garbage_goes_at_once(collector: Collector) -> None:
    garbage = weakref.ref(Cycle())
    collector.collect(0)
    assert garbage() is None


def test_old_objects_are_looked_at_only_when_the_cache_does_not_explain_them(
    collector: Collector, monkeypatch: pytest.MonkeyPatch
) -> None:
    cycle = Cycle()
    garbage = weakref.ref(cycle)
    collector.collect(0)
    del cycle
    monkeypatch.setattr("sys.getallocatedblocks", lambda: 3_000_000)
    collector.collect(256 << 20)
    assert garbage() is not None
    collector.collect(1 << 20)
    assert garbage() is None
