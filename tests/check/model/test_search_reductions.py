"""The search's reductions and its dropping of large states are exact for arbitrary finite models."""

import collections
import random
import weakref
from dataclasses import replace

import pytest
from harness.mutants import Mutant, planted

from check.model.histories import sequence
from paxoskv.check import Model, ModelError, ModelHistory, ModelOperation, Verdict, check
from paxoskv.check.model import search, state_cache
from paxoskv.check.models import Set


class Automaton(Model):
    """Random transitions that may be nondeterministic and may depend on the client."""

    def __init__(self, rng):
        # The first two have the same hash.
        states = [-1, -2, 0, 1][: rng.randint(2, 4)]
        self.transitions = {}
        for kind in "abc":
            shape = rng.choice(("read", "write", "any", "any"))
            for state in states:
                usual = rng.sample(states, rng.choice((0, 1, 1, 2)))
                usual = {"read": [state][: len(usual)], "write": [states[ord(kind) % len(states)]], "any": usual}[shape]
                for client in (0, 1):
                    exception = rng.sample(states, rng.randint(0, 1))
                    self.transitions[kind, client, state] = exception if rng.random() < 0.15 else usual

    def initial(self):
        return -1

    def step(self, state, operation):
        return list(self.transitions[operation.kind, operation.client, state])


def random_operations(rng):
    operations = []
    for number in range(rng.randint(4, 8)):
        start = rng.randint(0, 8)
        operation = ModelOperation(number, rng.randint(0, 1), rng.choice("abc"), start, start + rng.randint(0, 2), "ok")
        operations.append(replace(operation, outcome="unknown") if number and rng.random() < 0.45 else operation)
    return operations


def may_come_next(operation, remaining):
    return not any(other.answered and other.finish < operation.start for other in remaining)


def longest_order(model, states, remaining):
    """The most answered operations in any valid order, without memoization or pruning."""
    lengths = [0]
    for first in remaining:
        after = {each for state in states for each in model.step(state, first)}
        if after and may_come_next(first, remaining):
            lengths.append(first.answered + longest_order(model, after, [each for each in remaining if each != first]))
    return max(lengths)


def compare(seed):
    rng = random.Random(seed)
    model, operations = Automaton(rng), random_operations(rng)
    [found] = check(ModelHistory(model, operations), orders=True).keys
    order = found.counterexample.order if found.counterexample else found.order
    states, remaining = {model.initial()}, list(operations)
    for at, number in enumerate(order):
        assert may_come_next(operations[number], remaining), seed
        remaining.remove(operations[number])
        states = {each for state in states for each in model.step(state, operations[number])}
        if found.counterexample:
            states &= {int(found.counterexample.steps[at].state)}
        assert states, seed
    longest = longest_order(model, {model.initial()}, operations)
    assert sum(operations[number].answered for number in order) == longest, seed
    assert (found.verdict is Verdict.OK) == (longest == sum(each.answered for each in operations)), seed
    return found.verdict


@pytest.fixture
def eager(monkeypatch):
    """Even small searches complete the transition table and drop states."""
    monkeypatch.setattr(search, "_STEPS_PER_DETOUR", 1000)
    for name, value in {"_LARGE_BYTES": 1, "_HELD_BYTES": 0, "_CHECKPOINT_SPACING": 2, "_HELD_MIN": 1}.items():
        monkeypatch.setattr(state_cache, name, value)


@pytest.mark.parametrize("is_eager", [False, True])
@pytest.mark.parametrize("seeds", [40, 3000])
def test_random_automata_match_brute_force(is_eager, seeds, request):
    if is_eager:
        request.getfixturevalue("eager")
    verdicts = collections.Counter(map(compare, range(seeds)))
    assert min(verdicts[Verdict.OK], verdicts[Verdict.ILLEGAL]) >= seeds // 10, verdicts


SEARCH, TABLE, STATES = "model.search:_Search.", "model.hints:TransitionTable.", "model.state_cache:States."


@pytest.mark.parametrize(
    ("name", "where", "old", "new"),
    [
        ("an answered call is overwritten", SEARCH + "_step_unanswered", " and node.parent.used != node.used", ""),
        ("any direct step counts", SEARCH + "_step_unanswered", "state not in direct", "not direct"),
        ("a restart keeps the visited nodes", SEARCH + "run", "proved, {}", "proved, self._visited"),
        ("an incomplete table is used", TABLE + "extend", "len(self._rows) == len(self._values)", "True"),
        (
            "a step that may stay is read-only",
            TABLE + "_hints",
            "bits & ~(1 << number)",
            "bits and ~bits >> number & 1",
        ),
        ("calls are compared in one state", TABLE + "_hints", "column if any", "column[0] if any"),
        ("equal hashes are equal states", "model.state_cache:_Handle.__eq__", "self.states.value(self) ==", "True or"),
        (
            "a repeated step takes its first result",
            STATES + "_repeat_step",
            "_without_unchanged(",
            "(lambda v, _: v[:1])(",
        ),
        ("one of several new states is dropped", STATES + "step", "len(new) == 1", "len(new) >= 1"),
    ],
)
@pytest.mark.usefixtures("eager")
def test_brute_force_catches_a_broken_reduction(name, where, old, new):
    mutant = Mutant(name, "model search", f"paxoskv.check.{where}", old, new)
    with planted(mutant), pytest.raises((AssertionError, ModelError)):
        [compare(seed) for seed in range(10_000)]


class Register(Model):
    def initial(self):
        return None

    def step(self, state, operation):
        if operation.kind == "write":
            yield operation.argument
        elif repr(state) == repr(operation.result):
            yield state


def crashed_writes(values):
    return [ModelOperation(100 + at, at, "write", 0, None, "unknown", value) for at, value in enumerate(values)]


def reads(values):
    return [ModelOperation(at, 0, "read", at, at + 0.5, "ok", None, value) for at, value in enumerate(values, 1)]


def test_a_register_without_hints_does_not_try_equal_writes_in_every_combination():
    history = ModelHistory(Register(), crashed_writes([0, 1] * 15) + reads([0, 1] * 15 + [0]))
    [found] = check(history, budget=1000).violations
    assert len(found.counterexample.order) == 60


def test_overwritten_unanswered_calls_are_not_tried_in_every_order():
    history = ModelHistory(Register(), crashed_writes(range(30)) + reads([99]))
    assert check(history, budget=31).verdict is Verdict.ILLEGAL


@pytest.mark.usefixtures("eager")
def test_writes_of_one_and_true_are_not_proved_interchangeable():
    history = ModelHistory(Register(), crashed_writes([*range(2, 9), 1, True]) + reads([*range(8, 1, -1), True]))
    assert check(history).verdict is Verdict.OK
    mutant = Mutant("equal states share a row", "model search", f"paxoskv.check.{TABLE}_number", "repr(value)", "''")
    with planted(mutant):
        assert check(history).verdict is Verdict.ILLEGAL


@pytest.mark.usefixtures("eager")
def test_a_step_that_real_time_rules_out_may_fail():
    class Fragile(Register):
        def step(self, state, operation):
            assert state is not None or operation.number == 0
            return super().step(state, operation)

    first = ModelOperation(0, 0, "write", -2, -1, "ok", 5)
    assert check(ModelHistory(Fragile(), [first, *crashed_writes(range(4)), *reads([99])])).verdict is Verdict.ILLEGAL


class Elements(frozenset):
    """Supports weak references."""


class CountedSet(Set):
    def __init__(self):
        super().__init__()
        self.alive, self.most_alive, self.steps = weakref.WeakValueDictionary(), 0, 0

    def step(self, state, operation):
        self.steps += 1
        for after in map(Elements, super().step(state, operation)):
            if len(after) > 100:
                self.alive[id(after)] = after
            self.most_alive = max(self.most_alive, len(self.alive))
            yield after


@pytest.mark.parametrize(("clients", "lost"), [(1, 0), (3, 0), (1, 1), (2, 1)])
def test_a_long_history_holds_few_of_its_large_states(clients, lost, monkeypatch):
    monkeypatch.setattr(state_cache, "_HELD_BYTES", 100_000)
    adds = [ModelOperation(at, at % clients, "add", at, at + clients - 0.5, "ok", at) for at in range(600)]
    read = ModelOperation(600, 0, "read", 700, 701, "ok", None, frozenset(range(lost, 600)))
    model = CountedSet()
    [found] = check(ModelHistory(model, [*adds, read])).keys
    assert found.verdict is (Verdict.ILLEGAL if lost else Verdict.OK)
    assert model.most_alive < 100
    assert model.steps < 10 * len(adds)
    assert not model.alive


@pytest.mark.usefixtures("eager")
def test_a_step_that_cannot_be_repeated_is_an_error():
    class Once(Model):
        seen = frozenset()

        def initial(self):
            return 0

        def step(self, state, operation):
            is_new, self.seen = state == 0 or state not in self.seen, self.seen | {state}
            return [state + 1] if is_new and operation.result else []

    with pytest.raises(ModelError, match="different states"):
        check(ModelHistory(Once(), reads([True] * 9 + [False])))


class Items:
    """Immutable, and equal only to itself."""

    def __init__(self, items):
        self.items = items


@pytest.mark.usefixtures("eager")
@pytest.mark.parametrize("may_lose", [False, True])
def test_states_that_compare_by_identity_survive_backtracking(may_lose):
    class Log(Model):
        def initial(self):
            return Items(())

        def step(self, state, operation):
            if operation.argument is None:
                return [state] if operation.may_return(len(state.items)) else []
            return [Items((*state.items, operation.argument)), Items(state.items)][: 1 + may_lose]

    calls = [each for at in range(30) for each in (("add", at, None), ("size", None, at + 1))]
    [found] = check(ModelHistory(Log(), sequence(*calls, ("size", None, -1)))).violations
    assert len(found.counterexample.order) == len(calls)


def test_a_table_that_all_states_share_does_not_count_against_the_budget():
    table = frozenset(range(20_000))

    class Shared(Model):
        def initial(self):
            return table, 0

        def step(self, state, operation):
            yield table, state[1] + 1

    assert check(ModelHistory(Shared(), reads(range(200))), budget=201).verdict is Verdict.OK
