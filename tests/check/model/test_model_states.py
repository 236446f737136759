"""A state that is unhashable, or that `step` changes, is an explained error and never a verdict."""

import functools
import sys
import uuid
from dataclasses import dataclass, field
from fractions import Fraction

import pytest
from harness.mutants import Mutant, planted

from check.model.histories import sequence
from paxoskv.check import FrozenMap, Model, ModelError, ModelHistory, Verdict, check
from paxoskv.check.model import state_guard
from paxoskv.check.models import Queue


class Box:
    def __init__(self):
        self.items = [0]


class Slotted:
    __slots__ = ("_count",)


class Lazy:
    def __init__(self):
        self._items, self._memo, self.box = None, {}, Box()
        self._is_stale, self._digest = True, b""

    def fill(self, number):
        self._items = self._items or tuple(range(30_000))
        self._memo[number] = number
        self._is_stale, self._digest = False, b"digest"


class HashableDict(dict):
    def __hash__(self):
        return 0


@dataclass(unsafe_hash=True)
class Private:
    _count: int = 0


@dataclass(frozen=True)
class Frozen:
    inner: object
    memo: dict = field(default_factory=dict, compare=False)

    @functools.cached_property
    def text(self):
        return str(self.inner)


class Scripted(Model):
    def __init__(self, state, action):
        self._state, self._action = state, action

    def initial(self):
        return self._state

    def step(self, state, operation):
        yield self._action(state, operation.number) or state


def run(state, action, steps=1):
    return check(ModelHistory(Scripted(state, action), sequence(*[("f", None, None)] * steps))).verdict


@pytest.mark.parametrize("state", [[1], {1: 2}, {1}, (1, []), Frozen([])])
def test_an_unhashable_state_is_explained_with_a_remedy(state):
    with pytest.raises(ModelError, match=r"Scripted\.initial .*unhashable.*tuple"):
        run(state, None)
    with pytest.raises(ModelError, match=r"Scripted\.step .*operation 1.*unhashable.*FrozenMap"):
        run(0, lambda *_: state)


def test_an_exception_names_the_line_of_the_model():
    with pytest.raises(ModelError, match=r"ZeroDivisionError.* \(test_model_states\.py, line \d+\)"):
        run(0, lambda *_: 1 / 0)


@pytest.mark.parametrize(
    ("create", "change"),
    [
        (Box, lambda state: state.items.append(1)),
        (Slotted, lambda state: setattr(state, "_count", getattr(state, "_count", 0) + 1)),
        (Lazy, lambda state: state._memo.update({len(state._memo): 0})),
        (Private, lambda state: setattr(state, "_count", 1)),
        (HashableDict, lambda state: state.update(a=1)),
        (lambda: (1, (Box(),)), lambda state: state[1][0].items.clear()),
        (lambda: FrozenMap({"a": Box()}), lambda state: state["a"].items.clear()),
        (lambda: Frozen(Box()), lambda state: state.inner.items.clear()),
    ],
)
def test_a_single_change_of_a_state_is_explained(create, change):
    with pytest.raises(ModelError, match=r"operation 150 .*changed the state"):
        run(create(), lambda state, number: change(state) if number == 150 else None, 150)


def test_a_mutable_object_that_enters_the_state_late_is_found():
    def action(state, number):
        return (Box(),) if number == 200 else state[0].items.append(1) if number > 200 else None

    with pytest.raises(ModelError, match="changed the state"):
        run((0,), action, 400)


def test_a_subclass_of_a_built_in_model_is_guarded_if_it_has_its_own_step():
    class Own(Queue):
        def initial(self):
            return (Box(),)

        def step(self, state, operation):
            state[0].items.pop()
            return []

    with pytest.raises(ModelError, match="changed the state"):
        check(ModelHistory(Own(), sequence(("dequeue", None, None))))


def test_a_guard_that_does_not_run_the_generator_misses_the_change():
    mutant = Mutant("lazy", "states", "paxoskv.check.model.state_guard:_step_unchanged", "list(states)", "states")
    with planted(mutant):
        assert run(Box(), lambda state, _: state.items.append(1)) is Verdict.OK


def test_caches_cycles_and_unchanged_objects_are_not_changes():
    cyclic = Box()
    cyclic.items += [cyclic, cyclic, float("nan")]

    def action(state, number):
        state[0].memo[number] = state[0].text

    assert run((Frozen(1), cyclic, Fraction(1, 3), uuid.UUID(int=1), object(), len), action, 3) is Verdict.OK


@pytest.mark.parametrize(("state", "limit"), [(1, 0), ((1, "a"), 0), (((1,), 2), 100), (Frozen(1), 200)])
def test_immutable_states_are_rarely_inspected(state, limit, monkeypatch):
    snapshots, original = [], state_guard._Snapshot
    monkeypatch.setattr(state_guard, "_Snapshot", lambda state: snapshots.append(state) or original(state))
    step, [operation] = state_guard.guard_step(Scripted(state, lambda *_: None)), sequence(("f", None, None))
    assert all(list(step(state, operation)) == [state] for _ in range(5000))
    assert len(snapshots) <= limit


def test_filling_a_private_cache_is_no_change_in_a_class_without_equality():
    assert run(Lazy(), Lazy.fill, 3) is Verdict.OK


def test_overwriting_a_private_value_is_a_change():
    class Cell:
        def __init__(self):
            self._value = 5

    with pytest.raises(ModelError, match="changed the state"):
        run(Cell(), lambda state, *_: setattr(state, "_value", 6), 3)


@pytest.mark.parametrize("method", ["initial", "step", "validate", "partition", "is_read_only", "describe_state"])
def test_a_model_that_exits_is_an_error(method):
    model = type("Exits", (Queue,), {method: lambda *_: sys.exit()})()
    with pytest.raises(ModelError, match=rf"Exits\.{method} failed.*SystemExit"):
        check(ModelHistory(model, sequence(("dequeue", None, 1))))


@pytest.mark.parametrize(("returned", "is_explained"), [((), True), (0, True), (None, False), ([], False)])
def test_a_violation_says_if_a_generator_returned_a_state(returned, is_explained):
    class Mixed(Queue):
        def step(self, state, operation):
            if operation.kind == "enqueue":
                yield state
            return returned

    calls = ("enqueue", 1, None), ("dequeue", None, 1)
    assert check(ModelHistory(Mixed(), sequence(calls[0]))).verdict is Verdict.OK
    [found] = check(ModelHistory(Mixed(), sequence(*calls))).violations
    assert ("returned for dequeue was ignored; yield each state" in found.sentence) == is_explained
