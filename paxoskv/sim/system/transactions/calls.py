"""The record of a call on the keys that transactions use, and the reads and writes that it stands for.

Every write has a unique token, and a value is a sequence of tokens. So a value never repeats, and its last token
identifies it.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from paxoskv.check.history import Answer, Argument, Operation
from paxoskv.core.text import words

PREFIX: Final = b"txn/"
EXISTS: Final = -1
"""The condition that a key exists."""

_TOKEN: Final = re.compile(rb"<\d+>")


def tokens_of(value: Answer) -> list[bytes]:
    """Return the tokens in a value, in order."""
    return _TOKEN.findall(value) if isinstance(value, bytes) else []


class Action(NamedTuple):
    """A "check", or a "get", "put", "swap", "append" or "delete". Conditions see the state before the call."""

    kind: str
    key: bytes
    token: bytes | None = None
    condition: Argument = None
    """A value, a version, 0 for an absent key, or EXISTS."""
    ttl: float | None = None

    def __str__(self) -> str:
        parts = [self.kind, words(self.key, self.token)]
        if self.condition is not None:
            names: dict[Argument, str] = {0: "absent", EXISTS: "present"}
            kind = "version" if isinstance(self.condition, int) else None
            parts.append(words("if", names.get(self.condition) or words(kind, self.condition)))
        return " ".join(parts if self.ttl is None else [*parts, f"for {self.ttl} s"])


class Reply(NamedTuple):
    """An action's result and its key's version, as in `check.Operation`. The version is None if not reported."""

    value: Answer
    version: int | None = None

    def __str__(self) -> str:
        value = words(self.value) if isinstance(self.value, bytes) else str(self.value)
        return f"{value} at version {self.version}" if self.version else value


class Step(NamedTuple):
    """A requirement ("is", "has version", "exists", "has length") or a write ("put", "append", "delete")."""

    kind: str
    key: bytes
    operand: Argument = None


@dataclass(slots=True)
class Call:
    """A transaction, or a plain operation as a transaction on one key."""

    number: int
    client: str
    kind: str
    actions: Sequence[Action]
    start: float
    finish: float | None = None
    outcome: str = "unknown"
    """"ok" if it was evaluated, even if a condition failed. Otherwise "failed" (definitely) or "unknown"."""
    replies: Sequence[Reply] = ()
    """One for each action, or none. If a condition has failed, the state of its key."""
    refused: int | None = None
    """The position of the action whose condition has failed."""

    @classmethod
    def of_operation(cls, operation: Operation) -> "Call":
        """Convert a plain operation."""
        kind, condition, outcome = operation.kind, operation.condition, operation.outcome
        if kind == "cas":
            kind, condition = "put", condition or 0
        assert not isinstance(operation.argument, int)
        action = Action(kind, operation.key, operation.argument, condition)
        call = cls(operation.number, str(operation.client), "plain", [action], operation.start, operation.finish)
        if outcome in ("failed", "unknown"):
            call.outcome = outcome
        else:
            call.outcome, call.refused = "ok", None if outcome == "ok" else 0
            call.replies = [Reply(operation.result, operation.version)]
        return call

    def __str__(self) -> str:
        parts = [str(action) for action in self.actions]
        for position, reply in enumerate(self.replies, self.refused or 0):
            parts[position] += f" -> {reply}" if self.refused is None else f" -> fails on {reply}"
        return f"call {self.number}, {self.kind} [{'; '.join(parts)}]"

    @property
    def is_rejected(self) -> bool:
        """Whether the client was told that nothing has changed."""
        return self.outcome == "failed" or self.refused is not None

    def steps(self) -> list[Step]:
        """Return what the call has required and written, or would have if its outcome is unknown."""
        steps = [_step_of_condition(each.key, each.condition) for each in self.actions[: self.refused]]
        if self.refused is not None:
            steps.append(_read(self.actions[self.refused].key, self.replies[0].value))
            return [step for step in steps if step]
        for position, (kind, key, token, _, _) in enumerate(self.actions):
            reply = self.replies[position] if self.replies else None
            if reply and kind in ("get", "swap"):
                steps.append(_read(key, reply.value))
            elif reply and kind == "delete":
                steps.append(_step_of_condition(key, EXISTS if reply.value else 0))
            if kind not in ("get", "check"):
                steps.append(Step("put" if kind == "swap" else kind, key, token))
            if reply and kind == "append":
                steps.append(Step("has length", key, reply.value))
        return [step for step in steps if step]

    def versions(self) -> list[tuple[bytes, bytes | None, int]]:
        """Return each key, last token and version that the replies show. States within the transaction are left out."""
        before: list[tuple[bytes, bytes | None, int]] = []
        after: dict[bytes, tuple[bytes, bytes | None, int]] = {}
        for action, (value, version) in zip(self.actions[self.refused or 0 :], self.replies, strict=False):
            if version is None:
                continue
            if self.refused is None and action.kind not in ("get", "check"):
                after[action.key] = action.key, action.token, version
            elif action.key not in after and (action.kind == "get" or self.refused is not None):
                before.append((action.key, tokens_of(value)[-1] if value else None, version))
        return [*before, *after.values()]


def holds(condition: Argument, state: Reply) -> bool:
    """Whether a key's state satisfies a condition."""
    if condition in (0, EXISTS):
        return (state.value is None) == (condition == 0)
    return condition is None or condition in state


def _read(key: bytes, value: Answer) -> Step:
    return Step("is", key, value)


def _step_of_condition(key: bytes, condition: Argument) -> Step | None:
    if condition is None:
        return None
    if condition == EXISTS:
        return Step("exists", key)
    return (
        Step("has version", key, condition) if condition and type(condition) is int else _read(key, condition or None)
    )
