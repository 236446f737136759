"""Compares the checker with a brute-force oracle on small random histories of every kind.

For more seeds, run `make agreement`, or `python -m check.key_value.test_agreement FIRST LAST` in the `tests` directory.
"""

import collections
import io
import itertools
import random
import sys
import tracemalloc
from collections.abc import Sequence
from dataclasses import replace
from typing import NoReturn

import pytest

from check import oracle
from check.generator import KEY, KIND_SETS, Shape, arbitrary_history, random_history, random_shape
from check.key_value.agreement import compare_history, compare_seed
from paxoskv.check.checker import check
from paxoskv.check.formats import read, write
from paxoskv.check.history import History, Operation
from paxoskv.check.key_value import checker
from paxoskv.check.key_value.gaps import transitions
from paxoskv.check.key_value.gaps.walk import Walk
from paxoskv.check.key_value.normal import NormalForm
from paxoskv.check.key_value.search import Search
from paxoskv.check.key_value.semantics import effect
from paxoskv.check.sentences import RowFormatter
from paxoskv.check.verdict import KeyVerdict, Verdict, Way

SEEDS = 6000


def test_verdicts_match_brute_force() -> None:
    ways: collections.Counter[str] = collections.Counter()
    for seed in range(SEEDS):
        way, disagreement = compare_seed(seed)
        assert not disagreement, disagreement
        ways[way] += 1
    for way in ("chain", "counter", "list", "zones", "search"):
        assert min(ways[f"{way} ok"], ways[f"{way} illegal"]) >= 3, ways


@pytest.mark.parametrize("seeds", [500, 4000])
def test_arbitrary_responses_match_brute_force(seeds: int) -> None:
    """Includes contradictory versions that no realistic store defect produces."""
    for seed in range(seeds):
        _, disagreement = compare_history(arbitrary_history(random.Random(f"invented {seed}")), seed)
        assert not disagreement, disagreement


def has_order_by_permutation(operations: list[Operation], initial: oracle.State) -> bool:
    """Apply the definition: try every permutation of the answered operations with every subset of the unknown ones."""
    answered = [each.number for each in operations if each.outcome not in ("failed", "unknown")]
    unknown = [each.number for each in operations if each.outcome == "unknown"]
    return any(
        not oracle.replay(operations, order, initial)
        for count in range(len(unknown) + 1)
        for used in itertools.combinations(unknown, count)
        for order in itertools.permutations([*answered, *used])
    )


def test_the_oracle_matches_the_definition_of_linearizability() -> None:
    verdicts: collections.Counter[bool] = collections.Counter()
    for seed in range(1500):
        rng = random.Random(f"definition {seed}")
        history = random_history(rng, random_shape(rng, 5))
        operations = history.operations(KEY)
        initial = oracle.initial_state(*history.initial.get(KEY, (None, None)))
        found = oracle.has_order(operations, initial)
        assert found == has_order_by_permutation(operations, initial), seed
        verdicts[found] += 1
    assert min(verdicts.values()) > 100, verdicts


def test_verdicts_on_longer_histories_match_the_general_search() -> None:
    """These are too long for the oracle, and long enough to exercise planning and backtracking in the gap walk."""
    verdicts: collections.Counter[tuple[Way, Verdict]] = collections.Counter()
    for seed in range(200):
        rng = random.Random(f"medium {seed}")
        shape = replace(
            random_shape(rng),
            operations=rng.randint(10, 60),
            versions=rng.choice((1.0, 1.0, 0.0)),
            corruptions=rng.choice((0, 0, 0, 1)),
            defect=rng.choice(("", "", "", "stale", "twice")),
            unknown=rng.choice((0, 0.05, 0.2)),
        )
        history = random_history(rng, shape)
        [found] = check(history, orders=True).keys
        columns, initial = history.columns(KEY), history.initial.get(KEY, (None, None))
        form = NormalForm(columns, *initial)
        if found.way in (Way.ANSWER, Way.SEARCH):
            continue
        searched = Search(form, RowFormatter(columns), 5_000, lambda _: None).run()
        assert searched.verdict in (found.verdict, Verdict.UNKNOWN), f"seed {seed}: {found.sentence}"
        if found.order is not None:
            assert oracle.replay(history.operations(KEY), found.order, oracle.initial_state(*initial)) == "", seed
        verdicts[found.way, searched.verdict] += 1
    assert min(verdicts[Way.CHAIN, Verdict.OK], verdicts[Way.CHAIN, Verdict.ILLEGAL]) > 20, verdicts


def test_verdicts_survive_serialization_and_shuffled_lines() -> None:
    for seed in range(500):
        rng = random.Random(f"file {seed}")
        history = random_history(rng, random_shape(rng))
        target = io.StringIO()
        write(history, target)
        lines = target.getvalue().splitlines(keepends=True)
        rng.shuffle(lines)
        again = read(io.BytesIO("".join(lines).encode()))
        assert check(again).verdict is check(history).verdict, seed


@pytest.mark.parametrize("seeds", [300, 1500])
def test_no_gap_of_a_linearizable_history_is_refuted(monkeypatch: pytest.MonkeyPatch, seeds: int) -> None:
    """Refutation runs only after a failed guess, which is rare in short histories."""
    find_order = Walk.find_order

    def find_order_and_refute_gaps(walk: Walk) -> list[int]:
        order = find_order(walk)
        for gap in range(len(walk._numbers)):
            walk._proof.refute_gap(gap)
        return order

    monkeypatch.setattr(Walk, "find_order", find_order_and_refute_gaps)
    for seed in range(seeds):
        rng = random.Random(seed)
        history = random_history(rng, replace(random_shape(rng), versions=1.0, corruptions=0, defect=""))
        assert check(history).verdict is not Verdict.ILLEGAL, seed


def test_a_refused_delete_is_distinct_from_a_successful_one() -> None:
    """The two deletes have equal arguments, but the search must not treat them as interchangeable."""
    history = History(
        [
            Operation(1, 1, "put", KEY, 3.0, 5.0, "ok", b"1", None, None, 6),
            Operation(2, 2, "get", KEY, 4.0, 9.0, "ok", None, None, b"1", None),
            Operation(3, 3, "delete", KEY, 5.0, 24.0, "ok", None, 6, None, 8),
            Operation(4, 1, "delete", KEY, 6.0, 18.0, "condition-failed", None, 6, None, 8),
        ]
    )
    [found] = check(history, orders=True).keys
    assert found.verdict is Verdict.OK
    assert found.order == [1, 2, 3, 4]


def test_a_delete_without_a_result_may_observe_another_deletes_version() -> None:
    """Such a delete acts as a read. At most one of several deletes can have created the version."""
    put = Operation(1, 1, "put", KEY, 0.0, 1.0, "ok", b"a", None, None, 1)
    deletes = [Operation(at, at, "delete", KEY, 2.0 * at, 2.0 * at + 1, "ok", None, None, None, 2) for at in (2, 3)]
    unanswered = replace(deletes[0], number=4, start=2.0, outcome="unknown", finish=None, version=None)
    absent_read = Operation(5, 5, "get", KEY, 2.0, 3.0, "ok", None, None, None, 2)
    for operations in (
        [put, *deletes],
        [put, replace(deletes[0], result=True), deletes[1]],
        [put, replace(deletes[0], condition=1), deletes[1]],
        [put, unanswered, absent_read, *deletes],
        [replace(put, version=None), *deletes],
    ):
        [found] = check(History(operations), orders=True).keys
        assert found.order is not None, found.sentence
        assert oracle.replay(operations, found.order, oracle.initial_state(None, None)) == ""
    [found] = check(History([put, *(replace(each, result=True) for each in deletes)])).keys
    assert found.verdict is Verdict.ILLEGAL
    before = History([deletes[0]])
    before.initial[KEY] = None, 2
    assert check(before).verdict is Verdict.OK
    again = replace(put, number=6, start=8.0, finish=9.0, version=3)
    [found] = check(History([put, *deletes[:1], again, replace(deletes[1], start=10.0, finish=11.0)])).keys
    assert found.verdict is Verdict.ILLEGAL
    assert "delete by client 3 (10.000 to 11.000 s) succeeded at version 2" in found.sentence.lower()


@pytest.mark.parametrize("deleted", [2, 0])
@pytest.mark.parametrize("reported", [3, None])
def test_an_absent_key_satisfies_only_the_absence_condition(deleted: int, reported: int | None) -> None:
    """This holds whether or not the store reports a version for the deletion."""
    before = [
        Operation(1, 1, "put", KEY, 0.0, 1.0, "ok", b"a", None, None, 1),
        Operation(2, 1, "delete", KEY, 2.0, 3.0, "ok", None, None, True, deleted),
    ]
    put = Operation(3, 1, "put", KEY, 4.0, 5.0, "ok", b"b", 2, None, reported)
    assert check(History([*before, put])).verdict is Verdict.ILLEGAL
    assert check(History([*before, replace(put, condition=0)])).verdict is Verdict.OK
    refused = replace(put, outcome="condition-failed", version=2)
    assert check(History([*before, refused])).verdict is Verdict.OK


def test_version_0_of_an_absent_key_does_not_constrain_the_deletion_version() -> None:
    put = Operation(1, 1, "put", KEY, 0.0, 1.0, "ok", b"a", None, None, 1)
    delete = Operation(2, 1, "delete", KEY, 2.0, 3.0, "ok", None, None, True, 0)
    get = Operation(3, 1, "get", KEY, 4.0, 5.0, "ok", None, None, None, 2)
    again = replace(get, number=4, version=0)
    assert check(History([put, delete, get, again])).verdict is Verdict.OK
    [found] = check(History([get, again])).keys
    assert found.sentence.endswith(
        "at version 2, but that version fits into no order that explains the earlier responses."
    )


def test_a_rejected_version_cannot_be_reported_later_for_the_same_value() -> None:
    """The version may be reported earlier, later, or only implied by a condition."""
    put = Operation(1, 1, "put", KEY, 0.0, 1.0, "ok", b"a", None, None, None)
    refused = Operation(2, 2, "put", KEY, 2.0, 3.0, "condition-failed", b"b", 5, b"a", None)
    reported = Operation(3, 3, "get", KEY, 4.0, 5.0, "ok", None, None, b"a", 5)
    conditional_put = Operation(4, 4, "put", KEY, 4.0, 5.0, "ok", b"c", 5, None, None)
    again = Operation(5, 5, "put", KEY, 3.0, 4.0, "ok", b"a", None, None, None)
    for last in (reported, conditional_put):
        assert check(History([put, refused, last])).verdict is Verdict.ILLEGAL
        [found] = check(History([put, refused, again, last]), orders=True).keys
        assert found.order == [1, 2, 5, last.number]
        assert check(History([put, replace(refused, condition=4), last])).verdict is Verdict.OK
    # Many concurrent rejections must not slow down finding an unrelated violation.
    many = [replace(refused, number=10 + at, client=10 + at, condition=10 + at) for at in range(30)]
    reads = [replace(reported, number=50 + at, version=10 + at, start=50.0 + at, finish=50.5 + at) for at in range(2)]
    [found] = check(History([put, *many, *reads]), budget=1000).keys
    assert found.verdict is Verdict.ILLEGAL
    before = History([replace(refused, version=None)])
    before.initial[KEY] = b"a", 5
    assert check(before).verdict is Verdict.ILLEGAL


def test_later_reads_identify_the_unanswered_appends_that_took_effect() -> None:
    """Five of thirty equally long appends precede each reported length, which gives about 10^14 choices."""
    value = b""
    calls: list[dict[str, object]] = []
    for round_ in range(6):
        for unanswered in (b"%02d" % (5 * round_ + number) for number in range(5)):
            calls.append({"kind": "append", "argument": unanswered, "outcome": "unknown"})
            value += unanswered
        value += b"ok"
        version = len(value)
        calls.append({"kind": "append", "argument": b"ok", "outcome": "ok", "result": version, "version": version})
    calls.sort(key=lambda call: call["outcome"] == "ok")  # Real time then allows every choice.
    calls.append({"kind": "get", "argument": None, "outcome": "ok", "result": value, "version": len(value)})
    operations = [
        Operation(
            number,
            number,
            str(call["kind"]),
            KEY,
            float(number),
            None if call["outcome"] == "unknown" else number + 0.5,
            str(call["outcome"]),
            call["argument"],  # type: ignore[arg-type]
            None,
            call.get("result"),  # type: ignore[arg-type]
            call.get("version"),  # type: ignore[arg-type]
        )
        for number, call in enumerate(calls)
    ]
    [found] = check(History(operations), budget=1000, orders=True).keys
    assert found.order is not None, found.sentence
    assert oracle.replay(operations, found.order, oracle.initial_state(None, None)) == ""
    corrupted = [*operations[:-1], replace(operations[-1], result=value[2:4] + value[:2] + value[4:-2] + b"no")]
    assert check(History(corrupted), budget=1000).verdict is not Verdict.OK


def after_unanswered_writes(*answered: Operation, kinds: Sequence[str] = ("put", "swap", "append")) -> History:
    """Build a history of 30 crashed writes with distinct values, followed by answered operations."""
    unanswered = [
        Operation(at, at, kinds[at % len(kinds)], KEY, 0.0, None, "unknown", b"%02d" % at) for at in range(10, 40)
    ]
    return History([*unanswered, *(replace(each, number=at, client=at) for at, each in enumerate(answered, 100))])


def test_equivalent_unanswered_writes_are_not_tried_separately() -> None:
    """Any of the writes may follow the unversioned delete, and only the length shows that one did."""
    put = Operation(0, 0, "put", KEY, 1.0, 2.0, "ok", b"first", None, None, 1)
    delete = Operation(0, 0, "delete", KEY, 3.0, 4.0, "ok", None, None, True, None)
    append = Operation(0, 0, "append", KEY, 5.0, 6.0, "ok", b"!", None, 7, 2)
    swap = Operation(0, 0, "swap", KEY, 7.0, 8.0, "ok", b"last", None, b"121714!", 3)
    for answered in ((put, delete, append), (put, delete, append, swap)):
        history = after_unanswered_writes(*answered)
        [found] = check(history, budget=3_000, orders=True).keys
        assert found.order is not None, found.sentence
        assert oracle.replay(history.operations(KEY), found.order, oracle.initial_state(None, None)) == ""
    [found] = check(after_unanswered_writes(put, delete, replace(append, result=8)), budget=3_000).keys
    assert found.verdict is Verdict.ILLEGAL


def test_unobserved_writes_do_not_hide_a_stale_read_behind_a_delete() -> None:
    """Any of the writes may have been deleted, but none restores the value that is read."""
    calls = [("put", b"a", None), ("put", b"b", None), ("delete", None, True), ("put", b"c", None), ("get", None, b"a")]
    answered = [
        Operation(0, 0, kind, KEY, 2.0 * at, 2.0 * at + 1, "ok", argument, None, result)
        for at, (kind, argument, result) in enumerate(calls, 1)
    ]
    history = after_unanswered_writes(*answered, kinds=("put",))
    [found] = check(history, budget=100).keys
    assert (found.way, found.verdict) == (Way.SEARCH, Verdict.ILLEGAL)
    # These values cannot be incremented.
    history = History(
        replace(each, argument=b"no number %d" % each.number) if each.finish is None else each for each in history
    )
    history.add(Operation(200, 200, "incr", KEY, 20.0, 21.0, "not-an-integer", 1, None, b"a"))
    [found] = check(history, budget=100).keys
    assert (found.way, found.verdict) == (Way.SEARCH, Verdict.ILLEGAL)
    # Two successful deletes need a write between them, and the read identifies it.
    between = replace(answered[2], start=7.0, finish=7.5)
    fresh = replace(answered[4], result=b"c")
    unanswered = replace(answered[4], start=6.2, finish=6.4, result=b"25")
    for valid in (
        [*answered[:3], between, answered[3], fresh],
        [*answered[:3], unanswered, between, answered[3], fresh],
    ):
        history = after_unanswered_writes(*valid, kinds=("put",))
        [found] = check(history, budget=100, orders=True).keys
        assert found.order is not None, found.sentence
        assert oracle.replay(history.operations(KEY), found.order, oracle.initial_state(None, None)) == ""


def test_a_version_expected_only_by_an_unanswered_put_can_exist() -> None:
    """No recorded response has the version, but the write that required it was observed."""
    first = Operation(0, 0, "put", KEY, 1.0, 2.0, "ok", b"first", None, None, 1)
    unanswered = Operation(0, 0, "put", KEY, 3.0, None, "unknown", b"new", 3)
    get = Operation(0, 0, "get", KEY, 4.0, 5.0, "ok", None, None, b"new", 4)
    history = after_unanswered_writes(first, unanswered, get)
    [found] = check(history, budget=3_000, orders=True).keys
    assert (found.way, found.verdict) == (Way.CHAIN, Verdict.OK)
    assert found.order is not None
    assert oracle.replay(history.operations(KEY), found.order, oracle.initial_state(None, None)) == ""
    [found] = check(after_unanswered_writes(first, replace(unanswered, condition=7), get), budget=3_000).keys
    assert found.verdict is Verdict.ILLEGAL
    # Other unanswered writes do not explain a stale read.
    second = replace(first, start=2.5, finish=2.8, argument=b"second", version=2)
    stale = replace(get, result=b"first", version=1)
    [found] = check(after_unanswered_writes(first, second, unanswered, stale)).keys
    assert (found.way, found.verdict) == (Way.CHAIN, Verdict.ILLEGAL)


def test_the_witness_names_the_unanswered_put_that_was_observed() -> None:
    unanswered = [Operation(at, at, "put", KEY, at, None, "unknown", value, 7) for at, value in ((1, b"a"), (2, b"b"))]
    get = Operation(3, 3, "get", KEY, 3.0, 4.0, "ok", None, None, b"b", 8)
    [found] = check(History([*unanswered, get])).keys
    assert found.verdict is Verdict.ILLEGAL
    assert [each.number for each in found.witness] == [3, 2]


@pytest.mark.parametrize(
    ("kind", "argument", "result", "found"),
    [("put", b"1", None, b"1"), ("incr", 1, 1, b"1"), ("append", b"1", 1, b"1"), ("delete", None, True, None)],
)
def test_an_unwritten_version_is_not_reported_as_an_unwritten_value(
    kind: str, argument: bytes | int | None, result: int | None, found: bytes | None
) -> None:
    history = History(
        [
            Operation(1, 1, kind, KEY, 1.0, 2.0, "ok", argument, None, result, 2),
            Operation(2, 1, "get", KEY, 3.0, 4.0, "ok", None, None, found, 3),
        ]
    )
    if kind == "delete":
        history.initial[KEY] = b"a", 1
    [key] = check(history).keys
    assert key.sentence.endswith("creating version 2; no operation created that version.")
    assert [each.number for each in key.witness] == [2, 1]


def test_a_condition_below_the_initial_version_is_explained() -> None:
    put = Operation(1, 1, "put", KEY, 0.0, 1.0, "ok", b"b", 2, None, 4)
    history = History([put])
    history.initial[KEY] = b"a", 3
    [found] = check(history).keys
    assert found.verdict is Verdict.ILLEGAL
    assert found.sentence.endswith("but the key had version 3 before the history began.")


def test_an_abandoned_walk_uses_bounded_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each state has one successor per unanswered increment, and nearly all are new."""
    monkeypatch.setattr(transitions, "_CACHED_EFFECTS_MAX", 10_000)
    operations = [Operation(at, at, "incr", KEY, 0.0, None, "unknown", 2 * 2**at) for at in range(40)]
    operations.append(Operation(40, 40, "put", KEY, -2.0, -1.0, "ok", b"0", None, None, 1))
    operations.append(Operation(41, 41, "get", KEY, 1.0, 2.0, "ok", None, None, b"12345", 2))
    found, peak = check_with_peak_memory(History(operations), 2_000)
    assert (found.way, found.verdict) == (Way.CHAIN, Verdict.UNKNOWN)
    assert peak < 5_000_000


def crowded_history(kinds: tuple[str, ...], clients: int, seed: int, operations: int = 2000) -> History:
    """Build a linearizable history with versions, in which a tenth of the calls are unanswered."""
    shape = Shape(operations, clients, kinds, 0, 1.0, False, 1.0, 0.1, 0.0, 0, (1, 1, 1, 7, -3), bytes_max=1000)
    return random_history(random.Random(seed), shape)


@pytest.mark.parametrize(
    ("kinds", "clients", "seed"),
    [
        (("get", "put", "delete", "cas", "swap"), 100, 0),
        (("get", "append", "append", "put", "cas", "swap"), 10, 2),
        (("get", "put", "delete", "cas", "append", "swap"), 100, 1),
        (("get", "incr", "delete", "put"), 10, 1),
        (("get", "incr", "delete", "put"), 100, 1),
        (KIND_SETS[-1], 10, 1),
        (KIND_SETS[-1], 100, 0),
        (KIND_SETS[-1], 100, 1),
    ],
)
def test_an_order_is_found_despite_hundreds_of_unanswered_mutations(
    kinds: tuple[str, ...], clients: int, seed: int
) -> None:
    history = crowded_history(kinds, clients, seed)
    [found] = check(history, budget=4000, orders=True).keys
    assert found.order is not None, found.sentence
    assert oracle.replay(list(history), found.order, oracle.initial_state(None, None)) == ""


def test_a_gap_does_not_scan_all_unanswered_mutations() -> None:
    short, long = (check(crowded_history(("get", "put", "cas"), 20, 1, calls)).keys[0] for calls in (2000, 16_000))
    assert short.verdict is long.verdict is Verdict.OK
    assert long.states < 12 * short.states


def test_the_budget_bounds_work_with_expensive_states(monkeypatch: pytest.MonkeyPatch) -> None:
    """The odd result is unreachable, and every state tries a thousand overflowing increments."""
    tried = itertools.count()
    monkeypatch.setattr(transitions, "effect", lambda *call: (next(tried), effect(*call))[1])
    operations = [Operation(at, at, "incr", KEY, 0.0, None, "unknown", 2 * 2**at) for at in range(20)]
    operations += [Operation(at, at, "incr", KEY, 0.0, None, "unknown", 2**63 - at) for at in range(20, 1000)]
    operations.append(Operation(1000, 1000, "put", KEY, -2.0, -1.0, "ok", b"1000", None, None, 1))
    operations.append(Operation(1001, 1001, "get", KEY, 1.0, 2.0, "ok", None, None, b"12345", 2))
    assert check(History(operations), budget=2000).verdict is Verdict.UNKNOWN
    assert next(tried) < 300 * 2000


def check_with_peak_memory(history: History, budget: int) -> tuple[KeyVerdict, int]:
    """Return the only key's verdict and the peak memory in bytes."""
    tracemalloc.start()
    try:
        [found] = check(history, budget=budget).keys
        return found, tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def test_untried_moves_allocate_no_nodes() -> None:
    """In this linearizable history, any of many unanswered increments could follow each step."""
    calls = [("put", b"1000", None), ("get", None, b"1000"), ("delete", None, True)] * 200
    history = History(
        Operation(at, 1, kind, KEY, 2.0 * at, 2.0 * at + 1, "ok", argument, None, result)
        for at, (kind, argument, result) in enumerate(calls, 1)
    )
    for at in range(1000, 1200):
        history.add(Operation(at, at, "incr", KEY, 0.0, None, "unknown", at))
    found, peak = check_with_peak_memory(history, 10_000)
    assert (found.way, found.verdict) == (Way.SEARCH, Verdict.OK)
    assert peak < 5_000_000


def test_the_budget_bounds_memory_with_large_states() -> None:
    """Each state records which of 2,000 concurrent writers have finished."""
    writes = [Operation(at, at, "put", KEY, 0.0, 5000.0 + at, "ok", b"%d" % at) for at in range(2000)]
    twice = [replace(each, number=2000 + each.number, client=2000 + each.number) for each in writes]
    found, peak = check_with_peak_memory(History([*writes, *twice]), 200)
    assert found.verdict is Verdict.UNKNOWN
    assert found.sentence.startswith("The memory limit for a budget of 200 states was exhausted")
    assert found.states < 200
    assert peak < 10_000_000


def test_running_out_of_memory_gives_an_unknown_verdict(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> NoReturn:
        raise MemoryError

    monkeypatch.setattr(checker, "_decide", fail)
    assert check(History([Operation(1, 1, "put", KEY, 0.0, 1.0, "ok", b"a")])).verdict is Verdict.UNKNOWN


def test_the_comparison_detects_a_disagreement() -> None:
    history = History()
    history.add(Operation(1, 1, "put", KEY, 0.0, 1.0, "ok", b"a", None, None, None))
    history.add(Operation(2, 1, "get", KEY, 2.0, 3.0, "ok", None, None, None, None))
    operations = history.operations(KEY)
    assert not oracle.has_order(operations, oracle.initial_state(None, None))
    assert oracle.replay(operations, [1, 2], oracle.initial_state(None, None))


def main() -> None:
    """Compare the seeds from FIRST up to LAST, and print every disagreement."""
    ways: collections.Counter[str] = collections.Counter()
    disagreements = 0
    for seed in range(int(sys.argv[1]), int(sys.argv[2])):
        way, disagreement = compare_seed(seed)
        ways[way] += 1
        if disagreement:
            disagreements += 1
            print(disagreement, flush=True)
    print(f"{sum(ways.values()):,} histories, {disagreements} disagreements: {dict(sorted(ways.items()))}")


if __name__ == "__main__":
    main()
