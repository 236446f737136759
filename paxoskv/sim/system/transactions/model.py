"""The keys that transactions use as one sequential object, for the checker's search. It shares no code with the store.

The model is given what clients have seen, and refuses a write that contradicts it. That checks that versions rise, and
ends most wrong branches of the search at their first step.
"""

import itertools
from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from paxoskv.check import Model, ModelOperation
from paxoskv.check.history import Argument
from paxoskv.core.text import words
from paxoskv.sim.system.transactions.calls import Call, Step, tokens_of

WRITES = ("put", "append", "delete")


class Observations:
    """What the answered calls show about each token."""

    def __init__(self, calls: Sequence[Call]) -> None:
        self.values: dict[bytes, bytes] = {}
        """By token: the value that its write has produced."""
        self.successors: dict[bytes, bytes] = {}
        """By token: the token that was appended next."""
        self.seen_by: dict[bytes, float] = {}
        """By token: a time by which it had been written."""
        self.versions: dict[bytes, int] = {}
        """By token: the version that its write has produced."""
        self.order: dict[bytes, list[bytes]] = defaultdict(list)
        """By key: the tokens with a known version, oldest first."""
        keys: dict[bytes, bytes] = {}
        for call in sorted([call for call in calls if call.outcome == "ok"], key=lambda call: call.finish or 0.0):
            assert call.finish is not None
            for step in call.steps():
                tokens = tokens_of(step.operand) if step.kind == "is" else []
                self.successors.update(itertools.pairwise(tokens))
                self.values.update(zip(tokens, itertools.accumulate(tokens), strict=True))
                for token in tokens:
                    self.seen_by.setdefault(token, call.finish)
            for key, last, version in call.versions():
                if last is not None:
                    self.versions[last], keys[last] = version, key
        for token in sorted(keys, key=self.versions.__getitem__):
            self.order[keys[token]].append(token)


class Effect(NamedTuple):
    """The argument of an operation of the model."""

    steps: tuple[Step, ...]
    text: str
    is_hidden: bool = False
    """It got no answer, and nobody has seen a token of it."""


class _State(NamedTuple):
    values: tuple[bytes | None, ...]
    passed: tuple[int, ...]
    """For each key, how many tokens of `Observations.order` have been written."""
    hidden: int


class Store(Model[_State]):
    """The model for one history. At most `hidden_max` hidden operations take effect, which may reject a valid one."""

    def __init__(self, keys: Sequence[bytes], seen: Observations, hidden_max: int | None) -> None:
        self._positions = {key: position for position, key in enumerate(keys)}
        self._seen = seen
        self._hidden_max = hidden_max

    def initial(self) -> _State:
        return _State((None,) * len(self._positions), (0,) * len(self._positions), 0)

    def step(self, state: _State, operation: ModelOperation) -> list[_State]:
        effect: Effect = operation.argument
        hidden = state.hidden + (effect.is_hidden and self._hidden_max is not None)
        if hidden > (self._hidden_max or 0):
            return []
        values, passed = list(state.values), list(state.passed)
        for kind, key, operand in effect.steps:
            position = self._positions[key]
            old = values[position]
            if kind not in WRITES:
                if not self._holds(kind, operand, old):
                    return []
                continue
            assert not isinstance(operand, int)
            new = values[position] = (old or b"") + operand if kind == "append" and operand else operand
            if old is not None and self._seen.successors.get(_last(old), operand) != operand:
                return []
            if operand is not None and self._seen.values.get(operand, new) != new:
                return []
            if operand in self._seen.versions:
                if self._seen.order[key][passed[position] : passed[position] + 1] != [operand]:
                    return []
                passed[position] += 1
        return [_State(tuple(values), tuple(passed), hidden)]

    def _holds(self, kind: str, operand: Argument, value: bytes | None) -> bool:
        if kind == "is" or value is None:
            return kind == "is" and value == operand
        if kind == "starts with":
            return isinstance(operand, bytes) and value.startswith(operand)
        return kind == "exists" or operand == (
            len(value) if kind == "has length" else self._seen.versions.get(_last(value))
        )

    def is_read_only(self, operation: ModelOperation) -> bool:
        return not any([step.kind in WRITES for step in operation.argument.steps])

    def describe_operation(self, operation: ModelOperation) -> str:
        return str(operation.argument.text)

    def describe_state(self, state: _State) -> str:
        parts = []
        for key, value, passed in zip(self._positions, state.values, state.passed, strict=True):
            due = [words(" (next by version:", token) + ")" for token in self._seen.order[key][passed : passed + 1]]
            parts.append(words(key, "=", value or "absent") + "".join(due))
        return ", ".join(parts)


def _last(value: bytes) -> bytes:
    return value[value.rfind(b"<") :]
