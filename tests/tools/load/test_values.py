"""The values of a load."""

import random

import pytest

from paxoskv.tools.load.values import Values


@pytest.mark.parametrize("size", [0, 64, 2048])
def test_values_have_their_size_and_large_ones_never_repeat_even_with_one_seed(size):
    drawn = [values.draw() for values in (Values(size, random.Random(0)) for _ in range(2)) for _ in range(3)]
    assert {len(each) for each in drawn} == {size}
    assert len(set(drawn)) == (6 if size == 2048 else 1)
