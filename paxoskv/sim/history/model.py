"""All keys as one sequential object, for the checker's search. It shares no code with the store.

The model does not know which version a write gets. It knows the versions that clients saw, which must appear in
ascending order. So a write gets either the next of those, or one that nobody saw.

The model also refuses a write that contradicts anything else that clients saw. That ends most wrong branches of the
search at their first step.
"""

import itertools
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from paxoskv.check import Model, ModelOperation
from paxoskv.check.history import Answer
from paxoskv.core.text import words
from paxoskv.sim.history.transaction import WRITES, Access, RecordedTransaction

Tokenizer = Callable[[Answer], list[bytes]]
"""Splits a value into the tokens of the writes that have produced it, or returns none if that is ambiguous."""

_UNSEEN: Final = -1
_NUMBER: Final = re.compile(rb"0|-?[1-9][0-9]*")


def is_number(value: Answer) -> bool:
    """Whether a key with this value can be incremented."""
    return value is None or (isinstance(value, bytes) and _NUMBER.fullmatch(value) is not None)


class Observations:
    """What the answered calls show about each version and token."""

    def __init__(self, calls: Iterable[RecordedTransaction], tokens_of: Tokenizer) -> None:
        self.contents: dict[tuple[bytes, int], Answer] = {}
        """By key and version: the value, if a client has read it."""
        self.claimed: set[tuple[bytes, int]] = set()
        """The keys and versions whose writer is known."""
        self.values: dict[Answer, bytes] = {}
        """By token: the value that its write has produced."""
        self.versions: dict[Answer, int] = {}
        """By token: the version that its write has produced."""
        self.seen_by: dict[Answer, float] = {}
        """By token: a time by which it had been written."""
        self.successors: dict[bytes | None, bytes] = {}
        """By value: the token that was appended to it."""
        versions: dict[bytes, set[int]] = defaultdict(set)
        for call in sorted([call for call in calls if call.outcome == "ok"], key=lambda call: call.finish or 0.0):
            assert call.finish is not None
            for kind, key, operand, version, _ in call.accesses():
                tokens = tokens_of(operand) if kind == "is" else []
                prefixes = list(itertools.accumulate(tokens))
                self.values.update(zip(tokens, prefixes, strict=True))
                self.successors.update(zip(prefixes, tokens[1:], strict=False))
                for token in tokens:
                    self.seen_by.setdefault(token, call.finish)
                if not version:
                    continue
                versions[key].add(version)
                if kind == "is":
                    self.contents[key, version] = operand
                if tokens:
                    self.versions[tokens[-1]] = version
                if tokens or kind in WRITES:
                    self.claimed.add((key, version))
        self.order = defaultdict(list, {key: sorted(each) for key, each in versions.items()})
        """By key: the versions, in ascending order."""


@dataclass(frozen=True, slots=True)
class Effect:
    """The argument of an operation of the model. Equal effects are interchangeable."""

    accesses: tuple[Access, ...]
    is_hidden: bool
    """The call got no answer, and nobody has seen a token of it."""
    source: object = field(compare=False)
    """What describes it in a report."""


class _Key(NamedTuple):
    value: bytes | None = None
    version: int = 0
    ttl_of: bytes | None = None
    """The token of the put whose TTL the key has."""
    passed: int = 0
    """How many versions of `Observations.order` have been written."""
    gap: int = 0
    """How many hidden writes have followed the last of those. It stays 0 unless the model limits it."""


_State = tuple[_Key, ...]


class Store(Model[_State]):
    """The model for one history. A `gap_max` limits a key's consecutive hidden writes, which may reject a valid one."""

    anonymous = True

    def __init__(self, keys: Sequence[bytes], seen: Observations, gap_max: int | None) -> None:
        self._positions = {key: position for position, key in enumerate(keys)}
        self._seen = seen
        self._gap_max = gap_max

    def initial(self) -> _State:
        return (_Key(),) * len(self._positions)

    def step(self, state: _State, operation: ModelOperation) -> list[_State]:
        effect: Effect = operation.argument
        states = [state]
        for access in effect.accesses:
            at = self._positions[access.key]
            if access.kind in WRITES:
                states = [
                    (*each[:at], after, *each[at + 1 :])
                    for each in states
                    for after in self._write(each[at], access, effect.is_hidden)
                    if _agrees(after, access)
                ]
            else:
                states = [each for each in states if _holds(each[at], access) and _agrees(each[at], access)]
            if not states:
                break
        return states

    def _write(self, old: _Key, access: Access, is_hidden: bool) -> list[_Key]:
        seen, (kind, key, token, version, _) = self._seen, access
        if seen.successors.get(old.value, token) != token or (kind == "incr" and not is_number(old.value)):
            return []
        gap = old.gap + (is_hidden and self._gap_max is not None)
        may_be_unseen = gap <= (self._gap_max or 0)
        if not isinstance(token, bytes):
            return [_Key(None, 0, None, old.passed, gap)] if may_be_unseen else []
        if kind == "incr":
            value, ttl_of = b"%d" % (int(old.value or 0) + int(token)), old.ttl_of
        elif kind == "append":
            value, ttl_of = (old.value or b"") + token, old.ttl_of
        else:
            value, ttl_of = token, token if kind == "put with ttl" else None
        if seen.values.get(token, value) != value:
            return []
        known = version or seen.versions.get(token)
        states = [
            _Key(value, due, ttl_of, old.passed + 1)
            for due in seen.order[key][old.passed : old.passed + 1]
            if (due == known if known else (key, due) not in seen.claimed)
            and seen.contents.get((key, due), value) == value
        ]
        return [*states, _Key(value, _UNSEEN, ttl_of, old.passed, gap)] if may_be_unseen and not known else states

    def is_read_only(self, operation: ModelOperation) -> bool:
        return not any([access.kind in WRITES for access in operation.argument.accesses])

    def describe_operation(self, operation: ModelOperation) -> str:
        source = operation.argument.source
        is_inferred = operation.answered and source.outcome == "unknown"
        return f"{source}, unanswered but seen" if is_inferred else str(source)

    def describe_state(self, state: _State) -> str:
        parts = []
        for key, (value, version, _, passed, _) in zip(self._positions, state, strict=True):
            current = f" at version {version}" if version > 0 else ""
            due = "".join([f" (version {each} is next)" for each in self._seen.order[key][passed : passed + 1]])
            parts.append(words(key, "=", value or "absent") + current + due)
        return ", ".join(parts)


def _holds(found: _Key, requirement: Access) -> bool:
    match requirement.kind:
        case "is":
            return found.value == requirement.operand
        case "is a number":
            return is_number(found.value)
        case "has length":
            return len(found.value or b"") == requirement.operand
        case "has the ttl of":
            return found.ttl_of == requirement.operand
    return found.value is not None


def _agrees(found: _Key, access: Access) -> bool:
    return access.version in (None, found.version) and access.has_ttl in (None, found.ttl_of is not None)
