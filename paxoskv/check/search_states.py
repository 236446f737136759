"""Runs a `Model` for the search, with bounded memory for large states.

A search refers to every state that it has visited. For a collection that grows with each operation, that takes memory
quadratic in the length of the history. So once large states add up to `_HELD_BYTES`, each further state is replaced by
a `_Handle`, which has the state's hash and knows the step that produced it. Only recently used handles hold their
value. Any other value is recomputed from the nearest ancestor that has one, so comparisons stay exact.

Every 16th state of a path competes for memory only with its like, and so does every 256th, and so on. These serve as
checkpoints: backtracking along a whole path repeats each step about once per level.
"""

import collections
import gc
import sys
from collections.abc import Hashable, Iterator
from dataclasses import dataclass
from typing import Any, Final

from paxoskv.check.model import Model, ModelError, ModelOperation, abbreviate, describe_error
from paxoskv.check.model_states import guard_step, initial_state
from paxoskv.check.search_meter import Meter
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


@dataclass(slots=True, eq=False)
class _Handle:
    """Stands for a state whose value may be dropped."""

    states: "States"
    digest: int
    parent: Hashable
    operation: ModelOperation
    depth: int
    size: int
    """A value below `_LARGE_BYTES` is never dropped."""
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
        self.extra_cost = 0
        """How many more states a new state counts as, because of its size."""
        self._model = model
        self._initial = initial
        self._step = guard_step(model)
        self._meter = meter
        self._size = 0
        """The estimated bytes of a recent state."""
        self._steps_to_sample = 0
        self._held_bytes = 0
        self._uses_handles = False
        self._levels: dict[int, collections.OrderedDict[int, _Handle]] = collections.defaultdict(
            collections.OrderedDict
        )
        """The handles that hold a large value, by `id` and least recently used first."""
        self._level_bytes: collections.Counter[int] = collections.Counter()

    def close(self) -> None:
        """Break the reference cycles, so that large values do not wait for the garbage collector."""
        self._levels.clear()

    def initial(self) -> Hashable:
        """The state before the first operation. Raises ModelError."""
        try:
            return initial_state(self._model, self._initial)
        finally:
            self._meter.poll()

    def step(self, state: Hashable, operation: ModelOperation) -> list[Hashable]:
        """The states that `operation` can lead to. Raises ModelError."""
        if not self._uses_handles:
            values = self.step_value(state, operation)
            if values:
                self._sample(values[0])
            return values
        before = self.value(state)
        values = self.step_value(before, operation)
        digests = [hash(value) for value in values]
        # A repeated step tells its results apart by their hashes, so one that shares its hash is never dropped.
        return [
            state if value is before else self._new_handle(value, digest, state, operation, digests.count(digest) == 1)
            for value, digest in zip(values, digests, strict=True)
        ]

    def allows(self, state: Hashable, operation: ModelOperation) -> bool:
        """Whether a read-only operation is possible in `state`. Raises ModelError."""
        before = self.value(state)
        values = self.step_value(before, operation)
        if any(value is not before and value != before for value in values):
            raise self._error(before, operation, "a read-only operation changed the state")
        return bool(values)

    def step_value(self, value: Hashable, operation: ModelOperation) -> list[Hashable]:
        """Like `step`, for the model's own states. This is the only call of `Model.step`."""
        try:
            values: object = self._step(value, operation)
            # Not any iterable: a bare tuple state, or an (ok, state) pair, would be taken for several valid states.
            if isinstance(values, (list, Iterator)):
                return list(dict.fromkeys(values))
        except MemoryError:
            raise
        except Exception as error:
            raise self._error(value, operation, describe_error(error)) from error
        finally:
            self._meter.poll()
        raise self._error(value, operation, f"it must yield states or return a list of them, not {abbreviate(values)}")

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
        values = self.step_value(before, handle.operation)
        if len(values) > 1:
            values = [value for value in values if hash(value) == handle.digest]
        if len(values) != 1:
            raise self._error(before, handle.operation, "it gave different states when the same step was repeated")
        return values[0]

    def _new_handle(
        self, value: Hashable, digest: int, parent: Hashable, operation: ModelOperation, may_drop: bool
    ) -> _Handle:
        self._sample(value)
        depth = parent.depth + 1 if type(parent) is _Handle else 1
        size = max(self._size, sys.getsizeof(value)) if may_drop else 0
        handle = _Handle(self, digest, parent, operation, depth, size, _DROPPED)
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
        while self._level_bytes[level] > _HELD_BYTES and len(held) > _HELD_MIN:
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
        self._size = _estimate_size(value)
        if self._size >= _LARGE_BYTES:
            self._held_bytes += self._size * _STEPS_PER_SAMPLE
            self._uses_handles = self._held_bytes > _HELD_BYTES
        self.extra_cost = self._size // (_COPIED_BYTES if self._uses_handles else _LARGE_BYTES)

    def _error(self, value: Hashable, operation: ModelOperation, problem: str) -> ModelError:
        return ModelError(
            f"{type(self._model).__name__}.step failed on operation {operation.number} "
            f"({name(operation.kind)}, outcome {operation.outcome}) in state {abbreviate(value)}: {problem}"
        )


def _estimate_size(value: object) -> int:
    """The size of the largest object near the top of `value`. States usually share the elements of a collection."""
    objects, largest = [value], 0
    for each in objects:
        largest = max(largest, size := sys.getsizeof(each))
        if size < _LARGE_BYTES:
            parts = [part for part in gc.get_referents(each) if not callable(part)]
            objects += parts[: _OBJECTS_PER_SAMPLE - len(objects)]
    return largest
