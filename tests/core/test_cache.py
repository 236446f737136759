"""A checkpoint of many records goes by steps, none of which holds a node up."""

import math
import random

import pytest

from paxoskv.core.records.cache import CLEAN, DIRTY, NEGATIVE, ORDER_KEYS, RecordCache

KEYS = 10 * ORDER_KEYS + 17
SLICE = 256


class CountedKey(bytes):
    """A key that counts how often it was compared: the work of sorting, whatever the machine."""

    comparisons = 0

    def __lt__(self, other: bytes) -> bool:
        CountedKey.comparisons += 1
        return bytes.__lt__(self, other)

    def __eq__(self, other: object) -> bool:
        CountedKey.comparisons += 1
        return bytes.__eq__(self, other)

    __hash__ = bytes.__hash__


class OneRecord:
    """As little as a record can be."""

    busy = False
    cached_bytes = 1
    is_void = False

    def __init__(self, key: bytes, state: int = CLEAN) -> None:
        self.key = key
        self.state = state
        self.used = False

    def to_blob(self) -> bytes:
        return b"blob of " + self.key


def changed(count: int) -> RecordCache[OneRecord]:
    """Return a cache with `count` dirty records in arbitrary order."""
    cache: RecordCache[OneRecord] = RecordCache(1 << 30)
    for number in random.Random(1).sample(range(count), count):
        cache.mark_dirty(cache.add(OneRecord(CountedKey(b"%08d" % number))))
    return cache


def test_no_step_of_a_checkpoint_sorts_more_than_a_bounded_number_of_keys() -> None:
    """Sorting 300,000 changed keys at once, as was done, held a node up for 0.2 s."""
    cache = changed(KEYS)
    work: list[int] = []

    def note() -> None:
        work.append(CountedKey.comparisons)
        CountedKey.comparisons = 0

    CountedKey.comparisons = 0
    assert cache.begin_checkpoint() == KEYS
    note()
    while cache.order_checkpoint():
        note()
    note()
    while cache.checkpoint_slice(SLICE):
        note()
    runs = math.ceil(KEYS / ORDER_KEYS)
    # A run is sorted with at most n log n comparisons. Each key of a slice is compared, twice, with the tops of the
    # heap of all runs on one way through it.
    assert max(work) <= max(ORDER_KEYS * math.log2(ORDER_KEYS), 4 * SLICE * (math.log2(runs) + 1) + runs)
    assert len(work) > runs


@pytest.mark.parametrize("ordered", [True, False], ids=["in steps", "at once"])
@pytest.mark.parametrize("count", [0, 1, ORDER_KEYS, ORDER_KEYS + 1, KEYS])
def test_a_checkpoint_writes_its_records_in_the_order_of_their_keys(count: int, ordered: bool) -> None:
    cache = changed(count)
    assert cache.begin_checkpoint() == count
    while ordered and cache.order_checkpoint():
        # Those belong to the next one.
        cache.mark_dirty(cache.add(OneRecord(b"new %d" % len(cache.resident))))
    written: list[bytes] = []
    while records := cache.checkpoint_slice(SLICE):
        assert len(records) <= SLICE
        written += [key for key, _ in records]
        cache.flushed([key for key, _ in records])
    assert written == [b"%08d" % number for number in range(count)]
    assert all(key.startswith(b"new ") for key in cache.dirty)


def test_blank_records_are_counted_until_they_change_or_leave() -> None:
    cache: RecordCache[OneRecord] = RecordCache(cache_bytes=2)
    blank = [cache.add(OneRecord(b"%d" % number, NEGATIVE)) for number in range(4)]
    cache.add(OneRecord(b"clean"))
    assert cache.negative_entries == 4
    cache.mark_dirty(blank[0])
    cache.mark_dirty(blank[0])
    assert cache.negative_entries == 3
    cache.evict()
    # What is dirty stays.
    assert (len(cache.resident), cache.negative_entries) == (2, 0)


def test_records_that_say_nothing_leave_first_and_leave_no_doubt() -> None:
    """Those of forgotten keys filled the cache, and with the first that left it every new key had to be looked for on
    the disk."""
    cache: RecordCache[OneRecord] = RecordCache(20)
    cache.complete = True
    for number in range(22):
        cache.add(OneRecord(b"%d" % number, NEGATIVE if number % 2 else CLEAN))
    cache.evict()
    assert (cache.bytes, cache.negative_entries, cache.complete) == (20, 9, True)


def test_but_memory_is_bounded_whatever_they_say() -> None:
    """One new one in a while, as for each delete of an absent key, kept all the others for ever."""
    cache: RecordCache[OneRecord] = RecordCache(100)
    cache.complete = True
    for number in range(2000):
        cache.add(OneRecord(b"%d" % number, CLEAN if number % 10 else NEGATIVE))
        cache.evict()
        assert cache.bytes <= 120
    assert not cache.complete


def test_what_has_changed_behind_a_slice_is_not_clean_when_that_is_on_the_disk() -> None:
    """It would leave memory, and an older copy come back."""
    cache = changed(1)
    [record] = cache.resident.values()
    cache.begin_checkpoint()
    [(key, _)] = cache.checkpoint_slice(SLICE)
    cache.mark_dirty(record)
    cache.flushed([key])
    assert record.state == DIRTY
    cache.cache_bytes = 0
    for _ in range(2):
        cache.evict()
    assert cache.resident == {key: record}


def test_what_storage_brings_does_not_take_the_place_of_a_newer_record() -> None:
    cache = changed(1)
    [(key, record)] = cache.resident.items()
    assert cache.admit(key, b"older") is record
    assert cache.resident == {key: record}


def test_changed_records_are_not_in_the_way_of_others_twice_and_leave_once_they_are_written(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A node whose checkpoints were behind spent a quarter of its time going through them."""
    cache = changed(100)
    cache.cache_bytes = 0
    cache.evict()
    cache.add(OneRecord(b"clean"))
    with monkeypatch.context() as patch:
        patch.setattr("paxoskv.core.records.cache._HAND_RECORDS_MAX", 1)
        cache.evict()
    assert b"clean" not in cache.resident
    cache.begin_checkpoint()
    cache.flushed([key for key, _ in cache.checkpoint_slice(SLICE)])
    cache.evict()
    assert not cache.resident


def test_eviction_keeps_up_with_iterations_that_add_thousands_of_records() -> None:
    """Under pipelined reads a cache of 16 MB came to 269 in twelve seconds."""
    cache: RecordCache[OneRecord] = RecordCache(1000)
    for iteration in range(30):
        for number in range(4000):
            cache.add(OneRecord(b"%d/%d" % (iteration, number))).used = True
        cache.evict()
        assert cache.bytes < 20_000
