"""Runs a `Model` for the search, with bounded memory for large states.

A search refers to every state that it has visited. For a collection that grows with each operation, that takes memory
quadratic in the length of the history. So once large states add up to `_HELD_BYTES`, each further state is replaced by
a `_Handle`, which has the state's hash and knows the step that produced it. Only recently used handles hold their
value. Any other value is recomputed from the nearest ancestor that has one, so comparisons stay exact.
If a step gives several new states, they are all kept: repeating it need not give them in a recognizable form.

Every 16th state of a path competes for memory only with its like, and so does every 256th, and so on. These serve as
checkpoints: backtracking along a whole path repeats each step about once per level.
"""

import collections
import gc
import sys
import types
from collections.abc import Generator, Hashable, Iterator
from dataclasses import dataclass
from typing import Any, Final

from paxoskv.check.model.model import MODEL_FAILURES, Model, ModelError, ModelOperation, abbreviate, describe_error
from paxoskv.check.model.state_guard import guard_step, initial_state
from paxoskv.check.running.meter import Meter
from paxoskv.check.sentences import name

_LARGE_BYTES: Final = 2048
"""A state that is held counts as one more for each of these, so that the budget also limits memory."""
_COPIED_BYTES: Final = 32 * 1024
"""The same for a state that can be dropped. Producing this much takes about as long as visiting a small state."""
_HELD_BYTES: Final = 16 * 1024 * 1024
"""The memory for states without a handle, and for each level of handles."""
_CHECKPOINT_SPACING: Final = 16
_HELD_MIN: Final = 2 * _CHECKPOINT_SPACING
"""A level holds the states between two checkpoints of the next, however large they are."""
_STEPS_PER_SAMPLE: Final = 61
"""A prime, so that samples do not follow a repeating pattern of operations."""
_OBJECTS_PER_SAMPLE: Final = 64
_STATE_SOURCES: Final = (types.GeneratorType, list, Iterator)
"""What `step` may return. The abstract class comes last, because testing for it is slow."""


@dataclass(slots=True, eq=False)
class _Handle:
    """Stands for a state whose value may be dropped."""

    states: States
    digest: int
    parent: Hashable
    operation: ModelOperation
    depth: int
    size: int
    """A value below `_LARGE_BYTES` is never dropped."""
    cost: int
    value: Hashable

    def __hash__(self) -> int:
        # Differs from the value's hash, so that a user's `__eq__` never gets a handle.
        return hash((self.digest,))

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Handle) and self.states.value(self) == self.states.value(other)


_DROPPED: Final = object()


class States:
    """The search's view of a model. A state is an opaque hashable; `value` returns the model's own."""

    def __init__(self, model: Model[Any], initial: Hashable, meter: Meter) -> None:
        self._model = model
        self._initial = initial
        self._step = guard_step(model)
        self._meter = meter
        self._size = 0
        """The estimated bytes of a recent state."""
        self._sampled: dict[int, object] = {}
        """The objects near the top of that state, by `id`."""
        self._steps_to_sample = 0
        self._held_bytes = 0
        self._uses_handles = False
        self._may_drop = True
        self._levels: dict[int, collections.OrderedDict[int, _Handle]] = collections.defaultdict(
            collections.OrderedDict
        )
        """The handles that hold a large value, by `id` and least recently used first."""
        self._level_bytes: collections.Counter[int] = collections.Counter()

    def close(self) -> None:
        """Break the reference cycles, so that large values do not wait for the garbage collector."""
        self._levels.clear()
        self._sampled = {}

    def initial(self) -> Hashable:
        """The state before the first operation. Raises ModelError."""
        try:
            state = initial_state(self._model, self._initial)
        finally:
            self._meter.poll()
        self._sampled = _top_objects(state)
        return state

    def cost(self, state: Hashable) -> int:
        """How many states `state` counts as. Objects that it refers to are free, because states may share them."""
        return state.cost if type(state) is _Handle else 1 + sys.getsizeof(state) // _LARGE_BYTES

    def step(self, state: Hashable, operation: ModelOperation) -> list[Hashable]:
        """The states that `operation` can lead to. Raises ModelError."""
        if not self._uses_handles:
            values = self.step_value(state, operation)
            if values:
                self._sample(values[0])
            return values
        before = self.value(state)
        values = self.step_value(before, operation)
        new = _without_unchanged(values, before)
        may_drop = self._may_drop and len(new) == 1
        return [
            state if value is before else self._new_handle(value, state, operation, may_drop and value is new[0])
            for value in values
        ]

    def allows(self, state: Hashable, operation: ModelOperation) -> bool:
        """Whether a read-only operation is possible in `state`. Raises ModelError."""
        before = self.value(state) if self._uses_handles else state
        values = self.step_value(before, operation)
        for value in values:
            if value is not before and value != before:
                raise self._error(before, operation, "a read-only operation changed the state")
        return bool(values)

    def step_value(self, value: Hashable, operation: ModelOperation) -> list[Hashable]:
        """Like `step`, for the model's own states. Raises ModelError."""
        try:
            values: object = self._step(value, operation)
            # Not any iterable: a bare tuple state, or an (ok, state) pair, would be taken for several valid states.
            if type(values) is list and len(values) < 2:
                if values:
                    hash(values[0])
                return values[:]
            if isinstance(values, _STATE_SOURCES):
                return list(dict.fromkeys(values))
        except MemoryError:
            raise
        except MODEL_FAILURES as error:
            raise self._error(value, operation, describe_error(error)) from error
        finally:
            self._meter.poll()
        raise self._error(value, operation, f"it must yield states or return a list of them, not {abbreviate(values)}")

    def returned_value(self, state: Hashable, operation: ModelOperation) -> object:
        """What a `step` that is a generator returns after its last state. None for any other `step`."""
        value = self.value(state)
        try:
            values = self._model.step(value, operation)
            while isinstance(values, Generator):
                next(values)
        except StopIteration as end:
            return end.value
        except MODEL_FAILURES:
            pass  # The search did not need this step.
        finally:
            self._meter.poll()
        return None

    def value(self, state: Hashable) -> Hashable:
        """The model's own state, recomputed if it was dropped. Raises ModelError."""
        if type(state) is not _Handle:
            return state
        dropped = []
        while type(state) is _Handle and state.value is _DROPPED:
            dropped.append(state)
            state = state.parent
        value = self._hold(state, state.value) if type(state) is _Handle else state
        for handle in reversed(dropped):
            value = self._hold(handle, self._repeat_step(handle, value))
        return value

    def _repeat_step(self, handle: _Handle, before: Hashable) -> Hashable:
        values = _without_unchanged(self.step_value(before, handle.operation), before)
        if len(values) != 1:
            raise self._error(before, handle.operation, "it gave different states when the same step was repeated")
        if hash(values[0]) != handle.digest:
            # The state compares by identity. A copy behaves the same, but the search cannot recognize it.
            self._may_drop = False
        return values[0]

    def _new_handle(self, value: Hashable, parent: Hashable, operation: ModelOperation, may_drop: bool) -> _Handle:
        self._sample(value)
        depth = parent.depth + 1 if type(parent) is _Handle else 1
        own_size = sys.getsizeof(value)
        size = max(self._size, own_size) if may_drop else 0
        cost = 1 + own_size // (_COPIED_BYTES if may_drop else _LARGE_BYTES)
        handle = _Handle(self, hash(value), parent, operation, depth, size, cost, _DROPPED)
        self._hold(handle, value)
        return handle

    def _hold(self, handle: _Handle, value: Hashable) -> Hashable:
        """Keep `value` as the most recently used of its level, and return it."""
        was_dropped, handle.value = handle.value is _DROPPED, value
        if handle.size < _LARGE_BYTES:
            return value
        level, depth = 0, handle.depth
        while not depth % _CHECKPOINT_SPACING:
            level, depth = level + 1, depth // _CHECKPOINT_SPACING
        held = self._levels[level]
        if not was_dropped:
            held.move_to_end(id(handle))
            return value
        held[id(handle)] = handle
        self._level_bytes[level] += handle.size
        while self._may_drop and self._level_bytes[level] > _HELD_BYTES and len(held) > _HELD_MIN:
            _, oldest = held.popitem(last=False)
            oldest.value = _DROPPED
            self._level_bytes[level] -= oldest.size
        return value

    def _sample(self, value: Hashable) -> None:
        """Measure a state now and then, because that takes longer than a simple step."""
        self._steps_to_sample -= 1
        if self._steps_to_sample > 0:
            return
        self._steps_to_sample = _STEPS_PER_SAMPLE
        earlier, self._sampled = self._sampled, _top_objects(value)
        # Dropping a state does not free what it shares with others, such as a constant table.
        self._size = max((sys.getsizeof(each) for key, each in self._sampled.items() if key not in earlier), default=0)
        if self._size >= _LARGE_BYTES:
            self._held_bytes += self._size * _STEPS_PER_SAMPLE
            self._uses_handles = self._held_bytes > _HELD_BYTES

    def _error(self, value: Hashable, operation: ModelOperation, problem: str) -> ModelError:
        return ModelError(
            f"{type(self._model).__name__}.step failed on operation {operation.number} "
            f"({name(operation.kind)}, outcome {operation.outcome}) in state {abbreviate(value)}: {problem}"
        )


def _without_unchanged(values: list[Hashable], before: Hashable) -> list[Hashable]:
    """If a step has several results, those that differ from the state before it."""
    return values if len(values) == 1 else [value for value in values if value is not before and value != before]


def _top_objects(value: object) -> dict[int, object]:
    """The objects near the top of `value`, by `id`. States usually share the elements of a large collection."""
    objects = [value]
    for each in objects:
        if sys.getsizeof(each) < _LARGE_BYTES:
            parts = [part for part in gc.get_referents(each) if not callable(part)]
            objects += parts[: _OBJECTS_PER_SAMPLE - len(objects)]
    return {id(each): each for each in objects}
