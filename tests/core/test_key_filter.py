"""The filter of keys that storage has."""

import pickle

import pytest

from paxoskv.core.records.bloom import BloomFilter, StoredKeys


@pytest.mark.slow
def test_what_it_was_given_it_knows_however_much_that_is() -> None:
    known = BloomFilter()
    keys = [b"key %d" % number for number in range(300_000)]
    for begin in range(0, len(keys), 1000):
        known.add(keys[begin : begin + 1000])
        assert all(map(known.__contains__, keys[begin : begin + 1000]))
    assert all(map(known.__contains__, keys))


@pytest.mark.slow
def test_it_does_not_grow_with_keys_that_it_knows() -> None:
    """Each checkpoint writes what has changed again."""
    known = BloomFilter()
    keys = [b"key %d" % number for number in range(10_000)]
    known.add(keys)
    size = len(pickle.dumps(known))
    for _ in range(100):
        known.add(keys)
    assert len(pickle.dumps(known)) == size


def test_it_takes_few_others_for_known() -> None:
    known = BloomFilter(60_000)
    known.add([b"key %d" % number for number in range(60_000)])
    assert sum([b"other %d" % number in known for number in range(10_000)]) < 30
    known.add([b"key %d" % number for number in range(60_000, 300_000)])
    assert sum([b"other %d" % number in known for number in range(10_000)]) < 100


def test_and_still_few_when_it_has_grown_from_nothing() -> None:
    """Every fifth new key was looked for on the disk, and so nearly every batch of them waited for it."""
    known = BloomFilter()
    for begin in range(0, 200_000, 100):
        known.add([b"key %d" % number for number in range(begin, begin + 100)])
    assert sum([b"key %d" % number in known for number in range(200_000, 210_000)]) < 200


def test_keys_that_come_and_go_take_no_more_and_more_memory() -> None:
    stored = StoredKeys(0, 1000)
    for first in range(0, 50_000, 500):
        stored.renew_if_stale()
        if stored.wants_list:
            stored.listed([b"stays"], True)
        stored.saving([b"%d" % number for number in range(first, first + 500)], 0)
        stored.saving([], 500)
    assert not stored.lacks(b"stays")
    assert len(pickle.dumps(stored)) < 20_000


def test_what_is_saved_behind_the_back_of_a_list_is_known() -> None:
    stored = StoredKeys(0, 0)
    assert not stored.lacks(b"a"), "nothing is known yet"
    stored.listed([b"gone"], True)
    stored.saving([], 1)
    stored.renew_if_stale()
    stored.listed([], False)
    stored.saving([b"a"], 0)
    assert [stored.lacks(key) for key in (b"a", b"b", b"gone")] == [False, True, False]
    stored.listed([], True)
    assert [stored.lacks(key) for key in (b"a", b"b", b"gone")] == [False, True, True]
