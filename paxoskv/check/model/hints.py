"""Which operations are read-only, and which unanswered ones are interchangeable.

A model can declare both. If it has few states, as a register or a lock does, both can also be proved: apply every
operation of the history to the initial state, to every state that this gives, and so on until no new state appears. The
resulting table covers every order of the operations, so what holds throughout it holds throughout the search. An
incomplete table proves nothing and is not used.
"""

import contextlib
from collections.abc import Hashable, Iterable
from dataclasses import dataclass
from typing import Any, Final

from paxoskv.check.model.model import Model, ModelError, ModelOperation, StateError, model_errors
from paxoskv.check.model.state_cache import States
from paxoskv.check.model.tagging import tag_types
from paxoskv.check.running.meter import Meter

_STATES_MAX: Final = 256
_REPR_MAX: Final = 1000
_CELLS_MAX: Final = 2_000_000


@dataclass(frozen=True, slots=True)
class Hints:
    """Facts about the answered and the unanswered operations of a search, by their indexes."""

    read_only: list[bool]
    """For each answered operation."""
    previous_equal: dict[int, int | None]
    """For each unanswered operation that is not read-only, the previous one that can take its place, if any."""


def declared_hints(
    model: Model[Any], answered: list[ModelOperation], unanswered: list[ModelOperation], meter: Meter
) -> Hints:
    """What the model says itself. Raises ModelError."""

    def is_read_only(operation: ModelOperation) -> bool:
        try:
            with model_errors(model, "is_read_only"):
                return bool(model.is_read_only(operation))
        finally:
            meter.poll()

    def behaviour(operation: ModelOperation) -> Hashable:
        if is_read_only(operation):
            return None
        if model.anonymous:
            with contextlib.suppress(TypeError):
                hash(call := (operation.kind, tag_types(operation.argument)))
                return call
        return object()

    return Hints([is_read_only(each) for each in answered], _chain_equal(map(behaviour, unanswered)))


class TransitionTable:
    """The effect of each operation on each state. The search adds one row at a time, to bound the wasted work."""

    def __init__(
        self,
        states: States,
        initial: Hashable,
        answered: list[ModelOperation],
        unanswered: list[ModelOperation],
        meter: Meter,
    ) -> None:
        self._meter = meter
        self._states = states
        self._answered = len(answered)
        self._operations = answered + unanswered
        self._initial = initial
        self._values: list[Hashable] = []
        self._numbers: dict[tuple[Hashable, str], int] = {}
        self._rows: list[list[int]] = []
        """By state and operation, the bit set of the next states."""
        self._is_finished = False

    def extend(self) -> Hints | None:
        """Add a row. Returns the proved hints if that completes the table."""
        if self._is_finished:
            return None
        try:
            if not self._values:
                self._number(self._initial)
            value = self._values[len(self._rows)]
            self._rows.append([self._next_states(value, operation) for operation in self._operations])
        except (_NotEnumerable, ModelError) as error:
            if isinstance(error.__cause__, StateError):
                raise  # The search shares the state that was changed.
            # Real time may rule out the step that failed. If it does not, the search will report the error.
            self._is_finished = True
            return None
        self._is_finished = len(self._rows) == len(self._values)
        return self._hints() if self._is_finished else None

    def _next_states(self, value: Hashable, operation: ModelOperation) -> int:
        bits = 0
        for after in self._states.step_value(value, operation):
            bits |= 1 << self._number(after)
        return bits

    def _number(self, value: Hashable) -> int:
        try:
            # The text keeps apart values such as 1 and True, which are equal but which a model may treat differently.
            text = repr(value)
            number = self._numbers.setdefault((value, text), len(self._values))
        except Exception as error:
            raise _NotEnumerable from error
        if number == len(self._values):
            if number >= _STATES_MAX or len(text) > _REPR_MAX or number * len(self._operations) > _CELLS_MAX:
                raise _NotEnumerable
            self._values.append(value)
        return number

    def _hints(self) -> Hints:
        behaviours: list[Hashable] = []
        for column in zip(*self._rows, strict=True):
            self._meter.poll()
            behaviours.append(column if any(bits & ~(1 << number) for number, bits in enumerate(column)) else None)
        read_only = [behaviour is None for behaviour in behaviours[: self._answered]]
        return Hints(read_only, _chain_equal(behaviours[self._answered :]))


class _NotEnumerable(Exception):
    """The states cannot be listed."""


def _chain_equal(behaviours: Iterable[Hashable]) -> dict[int, int | None]:
    """Map each index to the previous one with equal behaviour. A behaviour of None is read-only, and is left out."""
    previous_equal: dict[int, int | None] = {}
    latest: dict[Hashable, int] = {}
    for index, behaviour in enumerate(behaviours):
        if behaviour is not None:
            previous_equal[index] = latest.get(behaviour)
            latest[behaviour] = index
    return previous_equal
