"""The Bloom filter of stored keys."""

import pickle

import pytest
from harness.mutants import Mutant, planted

from paxoskv.core.records.bloom import BloomFilter, StoredKeys, decode


def test_a_growing_filter_has_no_false_negatives() -> None:
    known = BloomFilter()
    keys = [b"key %d" % number for number in range(300_000)]
    for begin in range(0, len(keys), 1000):
        known.add(keys[begin : begin + 1000])
        assert all(map(known.__contains__, keys[begin : begin + 1000]))
    assert all(map(known.__contains__, keys))


def test_adding_known_keys_does_not_grow_the_filter() -> None:
    """Every checkpoint adds its dirty keys, most of which are already in the filter."""
    known = BloomFilter()
    keys = [b"key %d" % number for number in range(10_000)]
    known.add(keys)
    size = len(pickle.dumps(known))
    for _ in range(100):
        known.add(keys)
    assert len(pickle.dumps(known)) == size


def test_the_false_positive_rate_is_low() -> None:
    known = BloomFilter(60_000)
    known.add([b"key %d" % number for number in range(60_000)])
    assert sum([b"other %d" % number in known for number in range(10_000)]) < 30
    known.add([b"key %d" % number for number in range(60_000, 300_000)])
    assert sum([b"other %d" % number in known for number in range(10_000)]) < 100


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
        stored.saving([b"%d" % number for number in range(first, first + 500)])
        stored.removing(500)
    assert not stored.lacks(b"stays")
    assert len(pickle.dumps(stored)) < 20_000


def test_a_key_saved_during_a_listing_is_in_the_new_filter() -> None:
    stored = StoredKeys(0, 0)
    assert not stored.lacks(b"a"), "no listing has finished yet"
    stored.listed([b"gone"], True)
    stored.removing(1)
    stored.renew_if_stale()
    stored.listed([], False)
    stored.saving([b"a"])
    assert [stored.lacks(key) for key in (b"a", b"b", b"gone")] == [False, True, False]
    stored.listed([], True)
    assert [stored.lacks(key) for key in (b"a", b"b", b"gone")] == [False, True, True]


def keys_of(first, count):
    return [b"key %d" % number for number in range(first, first + count)]


def updated(saved, stored):
    """Return the saved filter after the next update, and the number of bytes written."""
    update = stored.take_update()
    added = b"" if update is None else b"".join(update.parts)
    return (b"" if update is not None and update.replaces else saved) + added, len(added)


def empty_filter(spare):
    stored = StoredKeys(0, spare)
    stored.listed([], True)
    return stored


def test_a_restored_filter_equals_the_saved_one_and_saving_is_amortized() -> None:
    stored, saved, written = empty_filter(0), b"", 0
    for first in range(0, 5000, 25):
        stored.saving(keys_of(first, 25))
        saved, size = updated(saved, stored)
        written += size
        if first % 500 == 0:
            stored, before = StoredKeys(first + 25, 0), stored
            stored.restore(saved)
            assert not stored.wants_list
            assert stored._known.image() == before._known.image()
    assert not any(map(stored.lacks, keys_of(0, 5000)))
    assert written < 80 * 5000


def test_overwrites_save_nothing_and_a_restored_filter_is_sealed_once() -> None:
    stored = empty_filter(0)
    stored.saving(keys_of(0, 100))
    saved, _ = updated(b"", stored)
    stored.saving(keys_of(0, 100))
    assert stored.take_update() is None
    restored = StoredKeys(100, 0)
    restored.restore(saved)
    assert restored.take_update() == ([b""], False)
    assert restored.take_update() is None


def test_a_filter_with_few_keys_is_not_saved() -> None:
    stored = empty_filter(6400)
    stored.saving(keys_of(0, 100))
    assert stored.take_update() is None
    stored.saving(keys_of(100, 1))
    assert stored.take_update().replaces


def test_a_filter_of_another_scheme_is_ignored() -> None:
    stored = empty_filter(0)
    stored.saving([b"key"])
    saved, _ = updated(b"", stored)
    restored = StoredKeys(1, 0)
    restored.restore(bytes(4) + saved[4:])
    assert restored.wants_list
    assert not restored.lacks(b"other")
    assert restored.take_update() is None


def test_after_a_failed_save_a_new_image_waits_for_many_keys() -> None:
    stored = empty_filter(1600)
    stored.saving(keys_of(0, 100))
    assert stored.take_update().replaces
    stored.update_failed()
    stored.saving(keys_of(100, 50))
    assert stored.take_update() is None
    stored.saving(keys_of(150, 100))
    assert stored.take_update().replaces


def test_deletions_before_a_restart_count_towards_a_rebuild() -> None:
    stored = empty_filter(0)
    stored.saving(keys_of(0, 100))
    restored = StoredKeys(10, 0)
    restored.restore(updated(b"", stored)[0])
    restored.renew_if_stale()
    assert restored.wants_list


def saves_a_false_positive_of_a_rebuilt_filter() -> bool:
    stored = empty_filter(0)
    stored.saving(keys_of(0, 3000))
    saved, _ = updated(b"", stored)
    stored.removing(2750)
    stored.renew_if_stale()
    stored.listed(keys_of(2750, 250), True)
    old, _ = decode(saved)
    key = next(key for key in keys_of(3000, 50_000) if not stored.lacks(key) and key not in old)
    stored.saving([key])
    return key in decode(updated(saved, stored)[0])[0]


@pytest.mark.interpreted
def test_a_rebuilt_filter_replaces_the_saved_one() -> None:
    assert saves_a_false_positive_of_a_rebuilt_filter()
    where = "paxoskv.core.records.bloom:StoredKeys.wants_image"
    with planted(Mutant("a rebuilt filter extends the old image", "(K2)", where, "known is not self._saved or ", "")):
        assert not saves_a_false_positive_of_a_rebuilt_filter()
