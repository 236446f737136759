"""What is read from a timeline of answers."""

import pytest

from comparison.scenarios.failure import silence_ms


@pytest.mark.parametrize(("begun_within", "expected"), [(1, 0), (2, 20), (4, 20), (5, 30), (None, 30)])
def test_a_silence_counts_whole_if_it_begins_in_time(begun_within: int | None, expected: int) -> None:
    assert silence_ms([5, 0, 0, 5, 0, 0, 0], begun_within) == expected
