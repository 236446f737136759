"""Pruning by reachable values keeps the search small and does not change verdicts."""

import collections
import random
from dataclasses import replace

import pytest

from check import oracle
from check.generator import KEY, random_history, random_shape
from paxoskv.check import History, Operation, Verdict, check
from paxoskv.check.key_value.normal import NormalForm
from paxoskv.check.key_value.search import Search
from paxoskv.check.sentences import RowFormatter


def appends(letters: bytes) -> list[Operation]:
    return [Operation(at, at, "append", KEY, 0, 1, "ok", bytes([letter])) for at, letter in enumerate(letters)]


def get(value: bytes) -> Operation:
    return Operation(999, 0, "get", KEY, 8, 9, "ok", result=value)


def test_a_later_read_orders_concurrent_appends_with_a_repeat() -> None:
    assert check(History([*appends(b"abcdefghijkzz"), get(b"zzkjihgfedcba")]), budget=20).verdict is Verdict.OK


def test_a_read_that_lacks_an_append_is_the_witness() -> None:
    read = get(b"zzkjihgedcba")
    [found] = check(History([*appends(b"abcdefghijkzz"), read]), budget=20).violations
    assert found.witness[0] == read


def test_the_order_of_overwritten_appends_is_not_searched() -> None:
    put = Operation(50, 0, "put", KEY, 2, 3, "ok", b"x")
    assert check(History([*appends(b"abcdefzz"), put, get(b"xa")]), budget=300).verdict is Verdict.ILLEGAL


@pytest.mark.parametrize(("start", "outcome"), [(0, "failed"), (10, "ok")])
def test_a_read_of_an_unwritten_value_needs_no_search(start: int, outcome: str) -> None:
    crashed = [
        Operation(at, at, "cas", KEY, 0, None, "unknown", b"%d" % (at % 5), b"%d" % (at % 4)) for at in range(40)
    ]
    puts = [Operation(50 + at, 0, "put", KEY, at, at, "ok", b"1") for at in range(2)]
    too_late_or_failed = Operation(60, 0, "put", KEY, start, 11, outcome, b"99")
    [found] = check(History([*crashed, *puts, too_late_or_failed, get(b"99")]), budget=1).violations
    assert 'no operation could have written "99"' in found.sentence


@pytest.mark.parametrize("seeds", [200, 2000])
def test_the_search_over_appends_matches_brute_force(seeds: int) -> None:
    verdicts: collections.Counter[bool] = collections.Counter()
    for seed in range(seeds):
        rng = random.Random(f"appends {seed}")
        kinds = ("get", "append", "append", *rng.sample(("get", "put", "cas", "swap", "delete"), 2))
        history = random_history(rng, replace(random_shape(rng), kinds=kinds, versions=0.0))
        initial = history.initial.get(KEY, (None, None))
        form = NormalForm(history.columns(KEY), *initial)
        if form.impossible is None:
            found = Search(form, RowFormatter(form.columns), 10**6, lambda _: None, form.named_versions()).run()
            expected = oracle.has_order(history.operations(KEY), oracle.initial_state(*initial))
            assert (found.verdict is Verdict.OK) == expected, seed
            verdicts[expected] += 1
    assert min(verdicts[True], verdicts[False]) > seeds // 10
