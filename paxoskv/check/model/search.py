"""Searches for an order that a `Model` accepts: Wing and Gong's depth-first search with Lowe's memoization.

A node is the set of operations placed so far and the resulting state. An operation can come next if it started no later
than the first unplaced answered operation finished. The search succeeds when every answered operation is placed;
unanswered ones are optional. Four reductions preserve the verdict, and the most answered operations in a valid order:

- A read-only operation that fits is placed at once.
- A node is skipped if an equal node was visited that had used only a subset of its unanswered operations.
- An unanswered operation is not followed by one that reaches the same state without it. The parent node takes that
  step itself, and still has the first operation to spare.
- Of interchangeable unanswered operations, only the earliest unused one is tried.

`hints` finds the read-only and the interchangeable operations, `windows` represents the placed ones, and `state_cache`
runs the model.
"""

import contextlib
import itertools
from collections.abc import Hashable, Iterator
from dataclasses import dataclass, replace
from typing import Any, Final

from paxoskv.check.key_value.normal import OutOfBudget, Tick
from paxoskv.check.model.counterexample import STEPS_MAX, Counterexample, Step, describe_state
from paxoskv.check.model.hints import TransitionTable, declared_hints
from paxoskv.check.model.model import Model, ModelOperation
from paxoskv.check.model.state_cache import States
from paxoskv.check.model.windows import Windows
from paxoskv.check.running.meter import Meter
from paxoskv.check.running.stopping import Stopped
from paxoskv.check.sentences import name
from paxoskv.check.verdict import KeyVerdict, Verdict, Way

_PENDING_PER_STATE: Final = 256
"""This many pending operations count as a state, so that the budget also limits memory."""
_COMPARISONS_PER_STATE: Final = 512
"""This many comparisons with visited nodes count as a state, so that the budget also limits time."""
_STEPS_PER_DETOUR: Final = 4
"""How many steps the transition table may take for each node that brings the search no further."""
_SPELLINGS_SENT_MAX: Final = 1000
_NOT_DESCRIBED: Final = "(not described: the check was stopped)"
_STEPS_IF_STOPPED: Final = 5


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

    def __reduce__(self) -> tuple[Any, ...]:
        # Sending each worker's task the spellings of a whole history would take quadratic time.
        operations = self.operations
        if operations and len(operations[0].notation.spellings) > _SPELLINGS_SENT_MAX:
            values = [self.initial, *((each.argument, each.result) for each in operations)]
            notation = operations[0].notation.restricted_to(values)
            operations = [replace(each, notation=notation) for each in operations]
        return type(self), (self.key, self.model, operations, self.time_unit, self.keep_order, self.initial)

    def decide(self, budget: int, tick: Tick) -> KeyVerdict:
        """Check the partition. Raises ModelError, and Stopped unless a violation is already known."""
        meter = Meter(budget, tick)
        with contextlib.closing(States(self.model, self.initial, meter)) as states:
            return self._decide(states, meter)

    def _decide(self, states: States, meter: Meter) -> KeyVerdict:
        search = _Search(self.model, self.operations, states, meter)
        why = f"the model is {type(self.model).__name__}"
        found = KeyVerdict(self.key, Verdict.OK, Way.SEARCH, why, len(self))
        try:
            deepest = search.run()
        except OutOfBudget:
            found.verdict = Verdict.UNKNOWN
            found.sentence = f"The budget of {meter.budget:,} states was exhausted without a verdict."
        else:
            if blocked := search.pending_operations(deepest):
                found.verdict = Verdict.ILLEGAL
                try:
                    example = self._explain(deepest, blocked, states, meter)
                except Stopped:
                    example = self._explain_without_model(deepest, blocked)
                found.counterexample = example
                found.sentence = (
                    f"{example.blocked[0]} cannot follow the longest valid order, which has {len(example.order):,} of "
                    f"{len(self):,} operations and ends in state {example.state}."
                )
                with contextlib.suppress(Stopped):
                    found.sentence += self._explain_return(deepest, blocked, states)
            elif self.keep_order:
                found.order = [operation.number for operation, _ in deepest.path()]
        found.states = meter.states
        return found

    def _explain(self, deepest: _Node, blocked: list[ModelOperation], states: States, meter: Meter) -> Counterexample:
        def state_text(state: Hashable) -> str:
            text = describe_state(self.model, states.value(state), self.operations[0].notation)
            meter.poll()
            return text

        def describe(operation: ModelOperation, state: str | None = None) -> Step:
            step = Step.describe(self.model, operation, self.time_unit, state)
            meter.poll()
            return step

        path = deepest.path()
        return Counterexample(
            order=tuple(operation.number for operation, _ in path),
            steps=tuple(describe(operation, state_text(state)) for operation, state in path[-STEPS_MAX:]),
            state=state_text(deepest.state),
            blocked=tuple(map(describe, blocked)),
        )

    def _explain_return(self, deepest: _Node, blocked: list[ModelOperation], states: States) -> str:
        """A sentence if `step` mixes `yield` with `return state`. That is legal, so the verdict stands."""
        unanswered = (each for each in self.operations if each.outcome == "unknown")
        for operation in itertools.chain(blocked, unanswered):
            value = states.returned_value(deepest.state, operation)
            if value is not None and not (isinstance(value, list) and not value):
                return (
                    f" The model may be at fault: {type(self.model).__name__}.step is a generator, so the value that "
                    f"it returned for {name(operation.kind)} was ignored; yield each state instead of returning it."
                )
        return ""

    def _explain_without_model(self, deepest: _Node, blocked: list[ModelOperation]) -> Counterexample:
        order = [operation for operation, _ in deepest.path()]
        model = _DefaultDescriptions()
        return Counterexample(
            order=tuple(operation.number for operation in order),
            steps=tuple(
                Step.describe(model, each, self.time_unit, _NOT_DESCRIBED) for each in order[-_STEPS_IF_STOPPED:]
            ),
            state=_NOT_DESCRIBED,
            blocked=tuple(Step.describe(model, each, self.time_unit) for each in blocked),
        )


class _DefaultDescriptions(Model[None]):
    """Describes operations when there is no time left to call the user's model."""

    def initial(self) -> None:
        return None

    def step(self, state: None, operation: ModelOperation) -> list[None]:
        return []


@dataclass(slots=True, eq=False)
class _Node:
    first: int
    mask: int
    """With `first`, the answered operations that are placed. See `windows`."""
    state: Hashable
    used: int
    """Bit set of the unanswered operations that are placed."""
    parent: _Node | None = None
    operation: ModelOperation | None = None
    """The operation that leads here from `parent`."""

    def path(self) -> list[tuple[ModelOperation, Hashable]]:
        """The operations that lead here, each with the state after it."""
        path, node = [], self
        while node.parent is not None and node.operation is not None:
            path.append((node.operation, node.state))
            node = node.parent
        return path[::-1]


class _Search:
    def __init__(self, model: Model[Any], operations: list[ModelOperation], states: States, meter: Meter) -> None:
        self._states = states
        self._meter = meter
        self._comparisons = 0
        self._visited: dict[Hashable, tuple[int, ...]] = {}
        """By `first`, `mask` and state, the `used` of the best nodes so far."""
        by_start = sorted(operations, key=lambda each: each.start)
        self._windows = Windows([each for each in by_start if each.answered])
        self._answered = self._windows.operations
        self._unanswered = [each for each in by_start if each.outcome == "unknown"]
        self._hints = declared_hints(model, self._answered, self._unanswered, meter)

    def run(self) -> _Node:
        """The node with the most answered operations placed. Raises OutOfBudget."""
        root = deepest = _Node(0, 0, self._states.initial(), 0)
        table = TransitionTable(self._states, root.state, self._answered, self._unanswered, self._meter)
        detours, detours_per_row = 0, 1 + (len(self._answered) + len(self._unanswered)) // _STEPS_PER_DETOUR
        placed_max, total = 0, len(self._answered)
        stack = self._start(root)
        while stack and placed_max < total:
            node = next(stack[-1], None)
            if node is None:
                stack.pop()
                continue
            stack.append(self._children(node))
            if (placed := node.first + node.mask.bit_count()) > placed_max:
                deepest, placed_max = node, placed
                continue
            detours += 1
            if not detours % detours_per_row and (proved := table.extend()) and proved != self._hints:
                # Each reduction relies on how the visited nodes were expanded, so the search starts over.
                self._hints, self._visited = proved, {}
                stack = self._start(root)
        return deepest

    def _start(self, root: _Node) -> list[Iterator[_Node]]:
        return [iter([root] if self._answered and self._visit(root.first, root.mask, root.state, root.used) else [])]

    def pending_operations(self, node: _Node) -> list[ModelOperation]:
        """The answered operations that real time allows after `node`, by finish time."""
        slots, members = self._windows.slots, sorted(self._windows.members[node.first])
        return [self._answered[index] for index in members if not node.mask >> slots[index] & 1]

    def _visit(self, first: int, mask: int, state: Hashable, used: int) -> bool:
        """Record a node. Returns False if one that is at least as good was visited before."""
        key, only = (first, mask, state), (used,)
        before = self._visited.setdefault(key, only)
        if before is not only:
            self._comparisons += len(before)
            if self._comparisons >= _COMPARISONS_PER_STATE:
                cost, self._comparisons = divmod(self._comparisons, _COMPARISONS_PER_STATE)
                self._meter.charge(cost)
            unused = ~used
            for other in before:
                if not other & unused:
                    return False
            self._visited[key] = (*[other for other in before if used & ~other], used)
        pending = len(self._windows.members[first]) - mask.bit_count()
        self._meter.charge(self._states.cost(state) + pending // _PENDING_PER_STATE)
        return True

    def _children(self, node: _Node) -> Iterator[_Node]:
        """Yield the nodes that can follow, other than those that `_visit` rejects."""
        windows, answered, states, read_only = self._windows, self._answered, self._states, self._hints.read_only
        first, mask, used, slots = node.first, node.mask, node.used, windows.slots
        pending = [index for index in windows.members[first] if not mask >> slots[index] & 1]
        for index in pending:
            if read_only[index] and states.allows(node.state, answered[index]):
                position = windows.place(first, mask, index)
                if self._visit(*position, node.state, used):
                    yield _Node(*position, node.state, used, node, answered[index])
                return
        for index in pending:
            if not read_only[index]:
                for state in states.step(node.state, answered[index]):
                    position = windows.place(first, mask, index)
                    if self._visit(*position, state, used):
                        yield _Node(*position, state, used, node, answered[index])
        limit = windows.finishes[first]
        for index, previous in self._hints.previous_equal.items():
            operation = self._unanswered[index]
            if operation.start > limit:
                break
            if not used >> index & 1 and (previous is None or used >> previous & 1):
                for state in self._step_unanswered(node, operation):
                    if self._visit(first, mask, state, used | 1 << index):
                        yield _Node(first, mask, state, used | 1 << index, node, operation)

    def _step_unanswered(self, node: _Node, operation: ModelOperation) -> list[Hashable]:
        """The states that `operation` leads to, without those that it also leads to from an equally far parent."""
        states = self._states.step(node.state, operation)
        if states and node.parent is not None and node.parent.used != node.used:
            direct = set(self._states.step(node.parent.state, operation))
            return [state for state in states if state not in direct]
        return states
