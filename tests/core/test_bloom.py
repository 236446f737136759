"""The Bloom filter of stored keys."""

import pickle

import pytest

from paxoskv.core.records.bloom import BloomFilter, StoredKeys


@pytest.mark.slow
def test_a_growing_filter_has_no_false_negatives() -> None:
    known = BloomFilter()
    keys = [b"key %d" % number for number in range(300_000)]
    for begin in range(0, len(keys), 1000):
        known.add(keys[begin : begin + 1000])
        assert all(map(known.__contains__, keys[begin : begin + 1000]))
    assert all(map(known.__contains__, keys))


@pytest.mark.slow
def test_adding_known_keys_does_not_grow_the_filter() -> None:
    """Every checkpoint adds its dirty keys, most of which are already in the filter."""
    known = BloomFilter()
    keys = [b"key %d" % number for number in range(10_000)]
    known.add(keys)
    size = len(pickle.dumps(known))
    for _ in range(100):
        known.add(keys)
    assert len(pickle.dumps(known)) == size


@pytest.mark.extended
def test_the_false_positive_rate_is_low() -> None:
    known = BloomFilter(60_000)
    known.add([b"key %d" % number for number in range(60_000)])
    assert sum([b"other %d" % number in known for number in range(10_000)]) < 30
    known.add([b"key %d" % number for number in range(60_000, 300_000)])
    assert sum([b"other %d" % number in known for number in range(10_000)]) < 100


@pytest.mark.extended
def test_the_false_positive_rate_stays_low_after_growing_from_empty() -> None:
    """One false positive makes a whole batch of new keys wait for the disk."""
    known = BloomFilter()
    for begin in range(0, 200_000, 100):
        known.add([b"key %d" % number for number in range(begin, begin + 100)])
    assert sum([b"key %d" % number in known for number in range(200_000, 210_000)]) < 200


def test_memory_stays_bounded_under_key_churn() -> None:
    stored = StoredKeys(0, 1000)
    for first in range(0, 50_000, 500):
        stored.renew_if_stale()
        if stored.wants_list:
            stored.listed([b"stays"], True)
        stored.saving([b"%d" % number for number in range(first, first + 500)], 0)
        stored.saving([], 500)
    assert not stored.lacks(b"stays")
    assert len(pickle.dumps(stored)) < 20_000


def test_a_key_saved_during_a_listing_is_in_the_new_filter() -> None:
    stored = StoredKeys(0, 0)
    assert not stored.lacks(b"a"), "no listing has finished yet"
    stored.listed([b"gone"], True)
    stored.saving([], 1)
    stored.renew_if_stale()
    stored.listed([], False)
    stored.saving([b"a"], 0)
    assert [stored.lacks(key) for key in (b"a", b"b", b"gone")] == [False, True, False]
    stored.listed([], True)
    assert [stored.lacks(key) for key in (b"a", b"b", b"gone")] == [False, True, True]
