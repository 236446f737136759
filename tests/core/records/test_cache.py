"""The record cache: eviction, and checkpoints that proceed in bounded steps."""

import math
import random

import pytest

from paxoskv.core.records.cache import CLEAN, DIRTY, NEGATIVE, ORDER_KEYS, RecordCache

KEYS = 10 * ORDER_KEYS + 17
SLICE = 256


class CountedKey(bytes):
    """A key that counts comparisons, a machine-independent measure of sorting work."""

    comparisons = 0

    def __lt__(self, other: bytes) -> bool:
        CountedKey.comparisons += 1
        return bytes.__lt__(self, other)

    def __eq__(self, other: object) -> bool:
        CountedKey.comparisons += 1
        return bytes.__eq__(self, other)

    __hash__ = bytes.__hash__


class FakeRecord:
    """A minimal cached record."""

    busy = False
    cached_bytes = 1
    is_void = False

    def __init__(self, key: bytes, state: int = CLEAN) -> None:
        self.key = key
        self.state = state
        self.used = False

    def to_blob(self) -> bytes:
        return b"blob of " + self.key


def dirty_cache(count: int, key_type: type[bytes] = bytes) -> RecordCache[FakeRecord]:
    """Return a cache with `count` dirty records in arbitrary order."""
    cache: RecordCache[FakeRecord] = RecordCache(1 << 30)
    for number in random.Random(1).sample(range(count), count):
        cache.mark_dirty(cache.add(FakeRecord(key_type(b"%08d" % number))))
    return cache


def test_no_step_of_a_checkpoint_sorts_more_than_a_bounded_number_of_keys() -> None:
    """Sorting 300,000 dirty keys at once would block a node for 0.2 s."""
    cache = dirty_cache(KEYS, CountedKey)
    work: list[int] = []

    def record_step() -> None:
        work.append(CountedKey.comparisons)
        CountedKey.comparisons = 0

    CountedKey.comparisons = 0
    assert cache.begin_checkpoint() == KEYS
    record_step()
    while cache.order_checkpoint():
        record_step()
    record_step()
    while cache.checkpoint_slice(SLICE):
        record_step()
    runs = math.ceil(KEYS / ORDER_KEYS)
    # A run is sorted with at most n log n comparisons. Merging compares each key of a slice twice per level of the
    # heap of runs.
    assert max(work) <= max(ORDER_KEYS * math.log2(ORDER_KEYS), 4 * SLICE * (math.log2(runs) + 1) + runs)
    assert len(work) > runs


@pytest.mark.parametrize("ordered", [True, False], ids=["in steps", "at once"])
@pytest.mark.parametrize("count", [0, 1, ORDER_KEYS, ORDER_KEYS + 1, KEYS])
def test_a_checkpoint_writes_its_records_in_the_order_of_their_keys(count: int, ordered: bool) -> None:
    cache = dirty_cache(count)
    assert cache.begin_checkpoint() == count
    while ordered and cache.order_checkpoint():
        # These records belong to the next checkpoint.
        cache.mark_dirty(cache.add(FakeRecord(b"new %d" % len(cache.resident))))
    written: list[bytes] = []
    while records := cache.checkpoint_slice(SLICE):
        assert len(records) <= SLICE
        written += [key for key, _ in records]
        cache.flushed([key for key, _ in records])
    assert written == [b"%08d" % number for number in range(count)]
    assert all(key.startswith(b"new ") for key in cache.dirty)


def test_negative_entries_are_counted_until_they_are_modified_or_evicted() -> None:
    cache: RecordCache[FakeRecord] = RecordCache(cache_bytes=2)
    negatives = [cache.add(FakeRecord(b"%d" % number, NEGATIVE)) for number in range(4)]
    cache.add(FakeRecord(b"clean"))
    assert cache.negative_entries == 4
    cache.mark_dirty(negatives[0])
    cache.mark_dirty(negatives[0])
    assert cache.negative_entries == 3
    cache.evict()
    # The dirty record is not evicted.
    assert (len(cache.resident), cache.negative_entries) == (2, 0)


def test_negative_entries_are_evicted_first_to_keep_the_cache_complete() -> None:
    """Once a real record is evicted, a new key may need a disk lookup."""
    cache: RecordCache[FakeRecord] = RecordCache(20)
    cache.complete = True
    for number in range(22):
        cache.add(FakeRecord(b"%d" % number, NEGATIVE if number % 2 else CLEAN))
    cache.evict()
    assert (cache.bytes, cache.negative_entries, cache.complete) == (20, 9, True)


def test_a_steady_supply_of_negative_entries_does_not_block_eviction() -> None:
    """Each delete of an absent key adds one. Evicting only those would keep all real records forever."""
    cache: RecordCache[FakeRecord] = RecordCache(100)
    cache.complete = True
    for number in range(2000):
        cache.add(FakeRecord(b"%d" % number, CLEAN if number % 10 else NEGATIVE))
        cache.evict()
        assert cache.bytes <= 120
    assert not cache.complete


def test_a_record_modified_during_its_flush_stays_dirty() -> None:
    """Otherwise it could be evicted, and the older stored copy loaded in its place."""
    cache = dirty_cache(1)
    [record] = cache.resident.values()
    cache.begin_checkpoint()
    [(key, _)] = cache.checkpoint_slice(SLICE)
    cache.mark_dirty(record)
    cache.flushed([key])
    assert record.state == DIRTY
    cache.cache_bytes = 0
    for _ in range(2):
        cache.evict()
    assert cache.resident.items() == [(key, record)]


def test_a_loaded_record_does_not_replace_a_resident_one() -> None:
    cache = dirty_cache(1)
    [(key, record)] = cache.resident.items()
    assert cache.admit(key, b"older") is record
    assert cache.resident.items() == [(key, record)]


def test_eviction_visits_dirty_records_once_and_evicts_them_after_their_flush(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Revisiting them would cost a quarter of a node's time while its checkpoints are behind."""
    cache = dirty_cache(100)
    cache.cache_bytes = 0
    cache.evict()
    cache.add(FakeRecord(b"clean"))
    with monkeypatch.context() as patch:
        patch.setattr("paxoskv.core.records.cache._HAND_RECORDS_MAX", 1)
        cache.evict()
    assert b"clean" not in cache.resident
    cache.begin_checkpoint()
    cache.flushed([key for key, _ in cache.checkpoint_slice(SLICE)])
    cache.evict()
    assert not cache.resident


def test_eviction_keeps_up_with_iterations_that_add_thousands_of_records() -> None:
    """At a fixed pace of eviction, pipelined reads grow a 16 MB cache to 269 MB in twelve seconds."""
    cache: RecordCache[FakeRecord] = RecordCache(1000)
    for iteration in range(30):
        for number in range(4000):
            cache.add(FakeRecord(b"%d/%d" % (iteration, number))).used = True
        cache.evict()
        assert cache.bytes < 20_000
