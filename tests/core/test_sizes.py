"""What is expected of records that are not in memory."""

from paxoskv.core.records.sizes import StoredSizes


def test_a_large_one_is_remembered_until_it_is_back() -> None:
    sizes = StoredSizes(is_empty=True)
    sizes.evicted(b"large", 50_000)
    assert (sizes.of(b"large"), sizes.of(b"other")) == (50_000, 0)
    sizes.loaded(b"small", 100)
    sizes.loaded(b"large", 50_000)
    assert (sizes.of(b"large"), sizes.mean) == (100, 25_050)


def test_after_a_restart_one_small_record_says_nothing_of_others() -> None:
    sizes = StoredSizes(is_empty=False)
    sizes.loaded(b"small", 100)
    assert sizes.of(b"other") is None


def test_what_there_is_no_room_to_remember_is_not_taken_for_small() -> None:
    sizes = StoredSizes(is_empty=True)
    assert sizes.of(b"69999") == 0
    for number in range(70_000):
        sizes.evicted(b"%d" % number, 50_000)
    assert (sizes.of(b"0"), sizes.of(b"69999")) == (50_000, None)
