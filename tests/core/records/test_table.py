"""The cache's table behaves as a `dict` before and after it is split, and then never copies many entries at once."""

import random

import pytest

from paxoskv.core.limits import SPLIT_ENTRIES, Capacity
from paxoskv.core.records.table import new_table


@pytest.mark.parametrize("seed", range(3))
def test_it_agrees_with_a_dict(seed):
    rng, found, expected = random.Random(seed), new_table(Capacity(split_entries=100, table_seed=seed)), {}
    for step in range(2000):
        key, *others = [b"%d" % rng.randrange(300) for _ in range(3)]
        assert (found.get(key), key in found, len(found)) == (expected.get(key), key in expected, len(expected))
        assert found.has_all(others) == (expected.keys() >= set(others))
        if rng.random() < 0.7:
            found.add(key, step)
            expected[key] = step
            assert found[key] == step
        elif key in expected:
            assert found.pop(key) == expected.pop(key)
        else:
            with pytest.raises(KeyError):
                found.pop(key)
    assert found._whole is None
    assert (dict(found.items()), found.keys(), sorted(found)) == (expected, set(expected), sorted(expected))


def test_similar_keys_are_spread_over_all_parts():
    found = new_table(Capacity())
    for number in range(SPLIT_ENTRIES + 1):
        found.add(b"users/%08d/name" % number, number)
    assert max(map(len, found._parts)) < SPLIT_ENTRIES / 128


def test_the_order_of_a_seeded_table_depends_only_on_its_seed():
    """Python's own hash would give another order in each process."""
    orders = []
    for seed in (1, 2):
        found = new_table(Capacity(split_entries=1, table_seed=seed))
        for key in b"abcdefgh":
            found.add(bytes([key]), None)
        orders.append(b"".join(found))
    assert orders == [b"abhcegfd", b"abdfcegh"]
