"""Turns scripted runs of an Ivy model into tests.

A script is a function that calls the model's exported actions on a `Run`, in order. An action may still have choices,
such as a `var` without a value. The test searches for choices with which every step is possible.
"""

import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from tools.interpreter import Interpreter, Model, State
from tools.labels import find_labels, find_properties

# A search gives up after this many steps beyond the script's own. The lowest choices are almost always the right ones.
_SPARE_STEPS: Final = 20


class Step(NamedTuple):
    """One call of an exported action."""

    action: str
    arguments: tuple[Any, ...]


class Run:
    """Records the steps of a script. Each attribute is one of the model's actions."""

    def __init__(self) -> None:
        self.steps: list[Step] = []

    def __getattr__(self, action: str) -> Callable[..., None]:
        return lambda *arguments: self.steps.append(Step(action, arguments))


class World(NamedTuple):
    """A finite instance of a model. The values that a script passes are added to their types."""

    types: Mapping[str, Sequence[Any]]
    constants: Mapping[str, Any]


Script = Callable[[Run], None]
Test = Callable[[], None]


class Runs:
    """The scripts of one model. The keyword arguments of each decorator go to `make_world`."""

    def __init__(self, model: str, make_world: Callable[..., World]) -> None:
        self._model = Model(model)
        self._labels = find_labels(model)
        self._make_world = make_world
        self._explained: set[str] = set()
        self._violated: set[str] = set()
        self._examples: list[Callable[[], State]] = []

    def without(self, label: str, violates: str, **settings: Any) -> Callable[[Script], Test]:
        """Declare that the script violates a property if this rule is removed, and not otherwise."""
        self._explained.add(label)
        self._violated.add(violates)

        def check(script: Script) -> None:
            search = _Search(self._model, script, self._make_world(**settings), self._labels[label], [violates])
            assert any(violates in each.violated for each in search.ends()), search.describe_failure()
            search = _Search(self._model, script, self._make_world(**settings), 0, [violates])
            assert not any(each.violated for each in search.ends()), "the script does not depend on the rule"

        return lambda script: _as_test(script, lambda: check(script))

    def has_no_counterexample(self, label: str, reason: str) -> None:
        """State why the model has a rule although no run is known that needs it."""
        assert reason
        self._explained.add(label)

    def reaches(self, **settings: Any) -> Callable[[Script], Test]:
        """Declare that the script is possible with all rules in place.

        Every invariant of the proof is evaluated after each step, so this also compares the interpreter with Ivy.
        """

        def find_end(script: Script) -> State:
            search = _Search(self._model, script, self._make_world(**settings), 0, list(self._model.invariants))
            end = next(search.ends(), None)
            assert end is not None, search.describe_failure()
            assert not end.violated
            return end

        def register(script: Script) -> Test:
            self._examples.append(functools.cache(lambda: find_end(script)))
            return _as_test(script, self._examples[-1])

        return register

    def check_labels(self) -> None:
        """Fail unless each labelled rule has a counterexample or a reason, and each property a run that violates it."""
        properties = find_properties(self._model.name)
        assert self._violated == properties, properties.symmetric_difference(self._violated)
        assert self._explained == set(self._labels), self._explained.symmetric_difference(self._labels)

    def check_coverage(self) -> None:
        """Fail unless the scripts of `reaches` execute every line of the model."""
        missed = self._model.statement_lines().difference(*[example().lines for example in self._examples])
        assert not missed, f"no run executes these lines of {self._model.name}: {sorted(missed)}"


def _as_test(script: Script, check: Callable[[], object]) -> Test:
    def test() -> None:
        check()

    test.__doc__ = script.__doc__
    return test


class _Search:
    """A depth-first search for executions of one script."""

    def __init__(self, model: Model, script: Script, world: World, skipped_line: int, invariants: list[str]) -> None:
        run = Run()
        script(run)
        types = {name: dict.fromkeys(values) for name, values in world.types.items()}
        for action, arguments in run.steps:
            assert action in model.exported, f"{action} is not an exported action"
            for formal, value in zip(model.actions[action].formal_params, arguments, strict=True):
                types.setdefault(str(formal.sort), {})[value] = None
        self._model = model
        self._steps = [Step(model.initializer, ()), *run.steps]
        self._invariants = {name: model.invariants[name] for name in invariants if name in model.invariants}
        ordered = {name: sorted(values) for name, values in types.items()}
        self._interpreter = Interpreter(model, ordered, world.constants, skipped_line)
        self._steps_left = len(self._steps) + _SPARE_STEPS
        self._furthest = (0, 0)
        """The index of the latest step that was impossible, and the line of the assumption that was false."""
        assert all(self._interpreter.holds(each, State()) for each in model.axioms), "the world contradicts an axiom"

    def ends(self, index: int = 0, state: State | None = None) -> Iterator[State]:
        """Yield the final state of each execution."""
        state = state or State()
        if index == len(self._steps):
            self._furthest = (index, 0)
            yield state
            return
        for after in self._interpreter.call(*self._steps[index], state):
            if self._steps_left == 0:
                return
            self._steps_left -= 1
            broken = {name for name, each in self._invariants.items() if not self._interpreter.holds(each, after)}
            yield from self.ends(index + 1, State(after.tables, after.violated | broken, after.lines))
        if index > self._furthest[0]:
            self._furthest = (index, self._interpreter.blocked_at)

    def describe_failure(self) -> str:
        """Say how far the search has come."""
        index, line = self._furthest
        if index == len(self._steps):
            return "the script is possible, but does not violate the property"
        action, arguments = self._steps[index]
        return f"step {index}, {action}{arguments}, is ruled out by line {line} of {self._model.name}"
