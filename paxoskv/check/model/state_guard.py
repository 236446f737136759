"""Enforces the contract for a model's states: they are hashable, and `step` does not change them.

The search returns to earlier states, so a `step` that changes its state in place can make any verdict wrong. Such a
change is found by comparing snapshots from before and after the call. A snapshot costs more than most steps, so:

- Numbers, strings and the states of built-in models are never inspected.
- Other states are inspected on each of the first calls, and then at intervals that grow with their size.
- Once a mutable object has been seen, every call is inspected until an allowance is used up.

Filling a cache is no change, and any private attribute may be a cache. If the class defines equality, its hash shows
which ones matter. Otherwise the step is repeated: a cache is full after the first call.
"""

import collections
import dataclasses
import enum
import functools
import types
from collections.abc import Callable, Hashable, Iterator
from typing import Any, Final

from paxoskv.check.model.model import UNSET, BuiltInModel, Model, ModelOperation, StateError, model_errors
from paxoskv.check.model.values import Keyword, Symbol, Unquoted

StepFunction = Callable[[Any, ModelOperation], object]

_ATOMS: Final = frozenset((type(None), bool, int, float, complex, str, bytes, Symbol, Keyword, Unquoted))
_OPAQUE: Final = (str, int, float, enum.Enum, type, types.ModuleType, types.FunctionType)
_MUTABLE_COLLECTIONS: Final = (list, dict, set, bytearray, collections.deque)
_EMPTY_CACHES: Final = (None, 0, -1, "", b"")
"""Values that may mean "not computed yet". So may either boolean, as a flag that marks a cache as stale."""
_FIRST_CALLS: Final = 32
_CALLS_SKIPPED_PER_VALUE: Final = 64
_ALLOWANCE: Final = 200_000
"""How many values the snapshots of mutable states may visit in one search before calls are skipped."""
_DEPTH_MAX: Final = 12
_VALUES_MAX: Final = 20_000
"""A state may refer to a large or cyclic structure. A snapshot descends no further after this many values."""


def initial_state(model: Model[Any], given: Hashable = UNSET) -> Hashable:
    """The state in which a search starts: `given`, or else the model's own. Raises ModelError."""
    if given is not UNSET:
        return given
    with model_errors(model, "initial"):
        state: Hashable = model.initial()
        hash(state)
    return state


def guard_step(model: Model[Any]) -> StepFunction:
    """`model.step` for one search. It raises StateError if it finds that a call changed the state it was given."""
    step = model.step
    if isinstance(model, BuiltInModel) and getattr(step, "__module__", "") == "paxoskv.check.models":
        return model._prepare_step()
    calls = next_inspection = 0
    allowance = _ALLOWANCE
    has_mutable = False

    def guarded(state: Any, operation: ModelOperation) -> object:
        nonlocal calls, next_inspection, allowance, has_mutable
        if type(state) in _ATOMS:
            return step(state, operation)
        calls += 1
        if calls < next_inspection:
            return step(state, operation)
        if type(state) is tuple and _ATOMS.issuperset(map(type, state)):
            size, states = len(state), step(state, operation)
        else:
            before = _Snapshot(state)
            size, states = before.size, _step_unchanged(step, state, operation, before)
            has_mutable = has_mutable or before.has_mutable
        allowance -= size
        if calls >= _FIRST_CALLS and not (has_mutable and allowance > 0):
            next_inspection = calls + min(calls // 2, _CALLS_SKIPPED_PER_VALUE * (size + 1))
        return states

    return guarded


def _step_unchanged(step: StepFunction, state: Hashable, operation: ModelOperation, before: _Snapshot) -> Any:
    states = step(state, operation)
    if before.has_objects:
        # A generator's body runs only when it is consumed.
        states = list(states) if isinstance(states, Iterator) else states
        after = _Snapshot(state)
        if (
            after.contents != before.contents
            or not before.filled <= after.filled
            or (after.private != before.private and _changes_again(step, state, operation, after))
        ):
            raise StateError(
                "it changed the state that it was given. The search returns to earlier states, so step must leave "
                "them unchanged and yield new ones; use tuples, frozensets, FrozenMaps or frozen dataclasses"
            )
    return states


def _changes_again(step: StepFunction, state: Hashable, operation: ModelOperation, before: _Snapshot) -> bool:
    if isinstance(states := step(state, operation), Iterator):
        collections.deque(states, maxlen=0)
    return _Snapshot(state).private != before.private


class _Snapshot:
    """A comparable copy of what a state contains."""

    def __init__(self, state: Hashable) -> None:
        self.size = 0
        self.has_objects = False
        """Whether the state has anything but atoms, tuples and frozensets."""
        self.has_mutable = False
        self.filled: set[tuple[int, str, Hashable]] = set()
        """The private attributes that hold a number or a string, by object. A cache is not overwritten once filled."""
        self._deferred: list[tuple[dict[str, Any], int]] = []
        self.contents = self._copy(state, 0)
        # Copied last, so that the size of a cache has no effect on `contents`. The loop can extend its own list.
        self.private = [self._copy_items(attributes, depth) for attributes, depth in self._deferred]
        """The private attributes of objects that compare by identity."""
        if self.has_objects:
            # The hash covers the private attributes that take part in equality.
            self.contents = self.contents, hash(state)

    def _copy(self, value: Any, depth: int) -> Hashable:
        if type(value) in _ATOMS:
            atom: Hashable = value
            return atom
        if depth > _DEPTH_MAX or self.size > _VALUES_MAX:
            return None
        if isinstance(value, tuple | frozenset):
            return self._copy_items(value, depth)
        if isinstance(value, _OPAQUE):
            return id(value)
        self.has_objects = True
        if isinstance(value, _MUTABLE_COLLECTIONS):
            self.has_mutable = True
            return self._copy_items(value, depth)
        kind: Any = type(value)
        slots, caches = _layout(kind)
        attributes = {name: getattr(value, name, None) for name in slots} | getattr(value, "__dict__", {})
        self.has_mutable |= bool(attributes) and kind.__setattr__ is object.__setattr__
        attributes = {name: each for name, each in attributes.items() if name not in caches}
        private = {name: attributes.pop(name) for name in list(attributes) if name.startswith("_")}
        if private and kind.__eq__ is object.__eq__:
            self._deferred.append((private, depth))
            atoms = ((name, each) for name, each in private.items() if type(each) in _ATOMS and each is not True)
            self.filled.update((id(value), name, each) for name, each in atoms if each not in _EMPTY_CACHES)
        return id(kind), self._copy_items(attributes, depth)

    def _copy_items(self, values: Any, depth: int) -> Hashable:
        self.size += len(values)
        items = values.items() if isinstance(values, dict) else values
        if not _ATOMS.issuperset(map(type, items)):
            items = [self._copy(each, depth + 1) for each in items]
        return frozenset(items) if isinstance(values, set | frozenset | dict) else tuple(items)


@functools.lru_cache(maxsize=256)
def _layout(kind: type) -> tuple[list[str], set[str]]:
    """The names of a class's slots, and those of its declared caches."""
    members = [member for base in kind.__mro__ if base.__module__ != "builtins" for member in vars(base).items()]
    slots = [name for name, member in members if isinstance(member, types.MemberDescriptorType)]
    caches = {name for name, member in members if isinstance(member, functools.cached_property)}
    if dataclasses.is_dataclass(kind):
        caches |= {field.name for field in dataclasses.fields(kind) if not field.compare}
    return slots, caches
