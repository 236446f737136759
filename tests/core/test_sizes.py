"""Size estimates for records that are not in memory."""

from paxoskv.core.records.cache import StoredSizes


def test_a_large_records_size_is_remembered_until_it_is_loaded() -> None:
    sizes = StoredSizes(is_empty=True)
    sizes.evicted(b"large", 50_000)
    assert (sizes.of(b"large"), sizes.of(b"other")) == (50_000, 0)
    sizes.loaded(b"small", 100)
    sizes.loaded(b"large", 50_000)
    assert (sizes.of(b"large"), sizes.mean) == (100, 25_050)


def test_after_a_restart_unseen_records_have_no_estimate() -> None:
    sizes = StoredSizes(is_empty=False)
    sizes.loaded(b"small", 100)
    assert sizes.of(b"other") is None


def test_untracked_records_are_not_assumed_small_once_the_table_is_full() -> None:
    sizes = StoredSizes(is_empty=True)
    assert sizes.of(b"69999") == 0
    for number in range(70_000):
        sizes.evicted(b"%d" % number, 50_000)
    assert (sizes.of(b"0"), sizes.of(b"69999")) == (50_000, None)
