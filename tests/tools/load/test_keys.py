"""The key distributions of the load generator."""

import random
from collections import Counter

import pytest

from paxoskv.tools.load.keys import Keys
from paxoskv.tools.load.plan import Plan


def keys(distribution: str, part: int = 0) -> Keys:
    plan = Plan([], keys=100, distribution=distribution, seed=part, part=part, parts=2)
    return Keys(plan, random.Random(part))


def hottest_keys(drawn: Keys) -> list[int]:
    return [index for index, _ in Counter(drawn.draw() for _ in range(20_000)).most_common(3)]


def test_every_process_of_a_load_has_the_same_hot_keys() -> None:
    assert hottest_keys(keys("zipf", 0)) == hottest_keys(keys("zipf", 1))


def test_the_newest_keys_are_the_hot_ones() -> None:
    drawn = keys("latest")
    assert hottest_keys(drawn) == [99, 98, 97]
    newest = drawn.insert()
    assert hottest_keys(drawn) == [newest, 99, 98]


def test_processes_get_disjoint_sequential_and_inserted_keys() -> None:
    first, second = keys("sequential", 0), keys("sequential", 1)
    assert [first.draw() for _ in range(50)] == list(range(0, 100, 2))
    assert [second.draw() for _ in range(50)] == list(range(1, 100, 2))
    assert [first.names[first.insert()], second.names[second.insert()]] == [b"bench/100", b"bench/101"]


@pytest.mark.parametrize("distribution", ["uniform", "zipf"])
def test_every_key_is_drawn(distribution: str) -> None:
    drawn = keys(distribution)
    assert {drawn.draw() for _ in range(20_000)} == set(range(100))
