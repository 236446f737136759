"""Searches for an order that a `Model` accepts: Wing and Gong's depth-first search with Lowe's memoization.

A node is the set of operations placed so far and the resulting state. An operation can come next if it started no later
than the first unplaced answered operation finished. The search succeeds when every answered operation is placed;
unanswered ones are optional. Three reductions preserve both the verdict and the length of the longest valid order:

- A read-only operation that fits is placed at once.
- A node is skipped if an equal node was visited that had used only a subset of its unanswered operations.
- Of equal unanswered calls to an anonymous model, only the earliest unused one is tried.
"""

import contextlib
import math
import sys
from collections.abc import Hashable, Iterator
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from paxoskv.check.counterexample import STEPS_MAX, Counterexample, Step, describe_state
from paxoskv.check.model import Model, ModelError, ModelOperation, abbreviate, describe_error, model_errors
from paxoskv.check.model_states import guard_step, initial_state
from paxoskv.check.normal import OutOfBudget, Tick
from paxoskv.check.sentences import name
from paxoskv.check.tagging import tag_types
from paxoskv.check.verdict import KeyVerdict, Verdict, Way

_STATES_PER_TICK: Final = 64
_STATE_BYTES: Final = 2048
"""A larger state counts as several, so that the budget also limits memory."""
_COMPARISONS_PER_STATE: Final = 512
"""This many comparisons with visited nodes count as a state, so that the budget also limits time."""


@dataclass(frozen=True, slots=True)
class ModelTask:
    """One partition of a `ModelHistory`, ready to be checked in any process."""

    key: bytes
    model: Model[Any]
    operations: list[ModelOperation]
    time_unit: str
    keep_order: bool
    initial: Hashable
    """`ModelHistory.initial`."""

    def __len__(self) -> int:
        return len(self.operations)

    def decide(self, budget: int, tick: Tick) -> KeyVerdict:
        """Check the partition. Raises ModelError."""
        search = _Search(self.model, self.operations, budget, tick)
        why = f"the model is {type(self.model).__name__}"
        found = KeyVerdict(self.key, Verdict.OK, Way.SEARCH, why, len(self))
        try:
            deepest = search.run(initial_state(self.model, self.initial))
        except OutOfBudget:
            found.verdict = Verdict.UNKNOWN
            found.sentence = f"The budget of {budget:,} states was exhausted without a verdict."
        else:
            if deepest.pending:
                found.verdict = Verdict.ILLEGAL
                example = found.counterexample = self._explain(deepest, search.pending_operations(deepest))
                found.sentence = (
                    f"{example.blocked[0]} cannot follow the longest valid order, which has {len(example.order):,} of "
                    f"{len(self):,} operations and ends in state {example.state}."
                )
            elif self.keep_order:
                found.order = [operation.number for operation, _ in deepest.path()]
        found.states = search.states
        return found

    def _explain(self, deepest: "_Node", blocked: list[ModelOperation]) -> Counterexample:
        path = deepest.path()
        return Counterexample(
            order=tuple(operation.number for operation, _ in path),
            steps=tuple(
                Step.describe(self.model, operation, self.time_unit, self._describe_state(state))
                for operation, state in path[-STEPS_MAX:]
            ),
            state=self._describe_state(deepest.state),
            blocked=tuple(Step.describe(self.model, operation, self.time_unit) for operation in blocked),
        )

    def _describe_state(self, state: Hashable) -> str:
        return describe_state(self.model, state, self.operations[0].notation)


class _Node(NamedTuple):
    pending: tuple[int, ...]
    """Indexes of the answered operations that can come next, by finish time."""
    following: int
    """Index of the first answered operation that is neither placed nor pending."""
    state: Hashable
    used: int
    """Bit set of the unanswered operations that are placed."""
    origin: "tuple[_Node, ModelOperation] | None"

    @property
    def placed(self) -> int:
        """The number of answered operations placed."""
        return self.following - len(self.pending)

    def path(self) -> list[tuple[ModelOperation, Hashable]]:
        """The operations that lead here, each with the state after it."""
        path, node = [], self
        while node.origin is not None:
            parent, operation = node.origin
            path.append((operation, node.state))
            node = parent
        return path[::-1]


class _Search:
    def __init__(self, model: Model[Any], operations: list[ModelOperation], budget: int, tick: Tick) -> None:
        self.states = 0
        self._model = model
        self._model_step = guard_step(model)
        self._budget = budget
        self._tick = tick
        self._reported = 0
        self._comparisons = 0
        self._visited: dict[Hashable, list[int]] = {}
        by_start = sorted(operations, key=lambda each: each.start)
        self._answered = [each for each in by_start if each.answered]
        self._finishes = [math.inf if each.finish is None else each.finish for each in self._answered]
        with model_errors(model, "is_read_only"):
            self._read_only = [model.is_read_only(each) for each in self._answered]
            self._unanswered = [each for each in by_start if each.outcome == "unknown" and not model.is_read_only(each)]
        self._previous_equal = _previous_equal_calls(self._unanswered) if model.anonymous else {}

    def run(self, initial: Hashable) -> _Node:
        """The node with the most answered operations placed. Raises OutOfBudget."""
        deepest = _Node(*self._admit([], 0), initial, 0, None)
        stack = [iter([deepest])]
        while stack and deepest.pending:
            node = next(stack[-1], None)
            if node is None:
                stack.pop()
            elif self._visit(node):
                if node.placed > deepest.placed:
                    deepest = node
                stack.append(self._children(node))
        return deepest

    def pending_operations(self, node: _Node) -> list[ModelOperation]:
        """The answered operations that real time allows after `node`."""
        return [self._answered[index] for index in node.pending]

    def _visit(self, node: _Node) -> bool:
        """Record `node`. Returns False if a node that is at least as good was visited before."""
        before = self._visited.setdefault((node.pending, node.following, node.state), [])
        cost, self._comparisons = divmod(self._comparisons + len(before), _COMPARISONS_PER_STATE)
        is_new = all(used & ~node.used for used in before)
        if is_new:
            before[:] = [*(used for used in before if node.used & ~used), node.used]
            cost += 1 + (sys.getsizeof(node.state) + sys.getsizeof(node.pending)) // _STATE_BYTES
        self.states += cost
        if self.states > self._budget:
            raise OutOfBudget
        if self.states - self._reported >= _STATES_PER_TICK:
            self._tick(self.states - self._reported)
            self._reported = self.states
        return is_new

    def _children(self, node: _Node) -> Iterator[_Node]:
        for index in node.pending:
            if self._read_only[index] and (states := self._step(node.state, self._answered[index])):
                if any(state != node.state for state in states):
                    raise self._error(node.state, self._answered[index], "a read-only operation changed the state")
                yield self._place(node, index, node.state)
                return
        for index in node.pending:
            if not self._read_only[index]:
                for state in self._step(node.state, self._answered[index]):
                    yield self._place(node, index, state)
        limit = self._finishes[node.pending[0]]
        for index, operation in enumerate(self._unanswered):
            if operation.start > limit:
                break
            previous = self._previous_equal.get(index)
            if not node.used >> index & 1 and (previous is None or node.used >> previous & 1):
                for state in self._step(node.state, operation):
                    yield _Node(node.pending, node.following, state, node.used | 1 << index, (node, operation))

    def _place(self, node: _Node, index: int, state: Hashable) -> _Node:
        others = [other for other in node.pending if other != index]
        return _Node(*self._admit(others, node.following), state, node.used, (node, self._answered[index]))

    def _admit(self, pending: list[int], following: int) -> tuple[tuple[int, ...], int]:
        """Extend `pending` with the operations that no unplaced operation precedes in real time."""
        limit = self._finishes[pending[0]] if pending else math.inf
        while following < len(self._answered) and self._answered[following].start <= limit:
            pending.append(following)
            limit = min(limit, self._finishes[following])
            following += 1
        return tuple(sorted(pending, key=self._finishes.__getitem__)), following

    def _step(self, state: Hashable, operation: ModelOperation) -> list[Hashable]:
        try:
            states: object = self._model_step(state, operation)
            # Not any iterable: a bare tuple state, or an (ok, state) pair, would be taken for several valid states.
            if isinstance(states, list | Iterator):
                return list(dict.fromkeys(states))
        except MemoryError:
            raise
        except Exception as error:
            raise self._error(state, operation, describe_error(error)) from error
        raise self._error(state, operation, f"it must yield states or return a list of them, not {abbreviate(states)}")

    def _error(self, state: Hashable, operation: ModelOperation, problem: str) -> ModelError:
        return ModelError(
            f"{type(self._model).__name__}.step failed on operation {operation.number} "
            f"({name(operation.kind)}, outcome {operation.outcome}) in state {abbreviate(state)}: {problem}"
        )


def _previous_equal_calls(operations: list[ModelOperation]) -> dict[int, int]:
    """Map each operation's index to that of the previous one with the same kind and the same hashable argument."""
    previous_equal: dict[int, int] = {}
    latest: dict[Hashable, int] = {}
    for index, operation in enumerate(operations):
        call = operation.kind, tag_types(operation.argument)
        with contextlib.suppress(TypeError):
            if call in latest:
                previous_equal[index] = latest[call]
            latest[call] = index
    return previous_equal
