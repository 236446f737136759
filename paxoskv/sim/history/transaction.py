"""The record of a transaction, and the reads and writes that it stands for.

Every put and append writes a unique token.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple, Self

from paxoskv.check.history import Answer, Argument, Operation
from paxoskv.core.text import words

EXISTS: Final = -1
"""The condition that a key exists."""
WRITES: Final = ("put", "put with ttl", "append", "incr", "delete")
"""The kinds of `Access` that change a key."""


class Action(NamedTuple):
    """A "check", "get", "put", "swap", "append", "incr" or "delete". Conditions see the state before the call."""

    kind: str
    key: bytes
    token: bytes | None = None
    """What is written. For an increment, its amount in decimal."""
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

    @property
    def writes(self) -> bool:
        """Whether the action can change its key."""
        return self.kind not in ("get", "check")


class Reply(NamedTuple):
    """An action's result as in `check.Operation`, and its key's version and TTL, or None where not reported."""

    value: Answer
    version: int | None = None
    has_ttl: bool | None = None

    def __str__(self) -> str:
        value = words(self.value) if isinstance(self.value, bytes) else str(self.value)
        return (f"{value} at version {self.version}" if self.version else value) + " with a TTL" * bool(self.has_ttl)


class Access(NamedTuple):
    """One of the `WRITES`, or a requirement: "is", "exists", "is a number", "has length" or "has the ttl of"."""

    kind: str
    key: bytes
    operand: Argument = None
    version: int | None = None
    """The key's version afterwards, if it is known. Likewise `has_ttl`."""
    has_ttl: bool | None = None


@dataclass(slots=True)
class RecordedTransaction:
    """A transaction, or a plain operation as a transaction on one key."""

    number: int
    client: str
    kind: str
    actions: Sequence[Action]
    start: float
    finish: float | None = None
    outcome: str = "unknown"
    """"ok" if it was evaluated, even if it was refused. Otherwise "failed" (definitely) or "unknown"."""
    replies: Sequence[Reply] = ()
    """One for each action, or none. If an action was refused, the state of its key."""
    refused: int | None = None
    """The position of the action whose condition has failed, or of the increment that has found no number."""

    @classmethod
    def of_operation(cls, operation: Operation) -> Self:
        """Convert a plain operation."""
        action = action_of(operation.kind, operation.key, operation.argument, operation.condition)
        call = cls(operation.number, str(operation.client), "plain", [action], operation.start, operation.finish)
        if operation.outcome in ("failed", "unknown"):
            call.outcome = operation.outcome
        else:
            call.outcome, call.refused = "ok", None if operation.outcome == "ok" else 0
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

    def accesses(self) -> list[Access]:
        """Return what the call has required and written, or would have if its outcome is unknown."""
        passed = self.actions[: self.refused]
        found = [_require(each.key, each.condition) for each in passed if each.condition is not None]
        if self.refused is not None:
            found += [Access("is a number", each.key) for each in passed if each.kind == "incr"]
            return [*found, Access("is", self.actions[self.refused].key, *self.replies[0])]
        for action, reply in zip(self.actions, self.replies, strict=False):
            if action.kind == "check" and reply.version is not None:
                found.append(Access("exists" if reply.version else "is", action.key, None, *reply[1:]))
        for position, action in enumerate(self.actions):
            if action.kind != "check":
                found += _perform(action, self._reply_at(position))
        return found

    def _reply_at(self, position: int) -> Reply | None:
        """Return an action's reply. A state between two writes of the transaction has no version of its own."""
        if not self.replies:
            return None
        key, reply = self.actions[position].key, self.replies[position]
        writes = [at for at, each in enumerate(self.actions) if each.key == key and each.writes]
        return reply._replace(version=None) if writes and writes[0] <= position < writes[-1] else reply


def action_of(kind: str, key: bytes, argument: Argument, condition: Argument, ttl: float | None = None) -> Action:
    """Convert a request in the terms of `check.Operation`."""
    if kind == "cas":
        kind, condition = "put", condition or 0
    return Action(kind, key, b"%d" % argument if isinstance(argument, int) else argument, condition, ttl)


def _require(key: bytes, condition: Argument) -> Access:
    if isinstance(condition, int) and condition:
        return Access("exists", key, None, None if condition == EXISTS else condition)
    return Access("is", key, condition or None)


def _perform(action: Action, reply: Reply | None) -> list[Access]:
    kind, key, token, _, ttl = action
    if kind == "get":
        return [Access("is", key, *reply)] if reply else []
    if kind in ("put", "swap"):
        write = Access("put" if ttl is None else "put with ttl", key, token)
    else:
        write = Access(kind, key, token)
    if reply is None:
        return [write]
    value, version, has_ttl = reply
    write = Access(write.kind, key, token, version, has_ttl)
    match kind:
        case "swap":
            return [Access("is", key, value), write]
        case "delete":
            return [_require(key, EXISTS if value else 0), write]
        case "append":
            return [write, Access("has length", key, value)]
        case "incr":
            return [write, Access("is", key, str(value).encode(), version)]
    return [write]
