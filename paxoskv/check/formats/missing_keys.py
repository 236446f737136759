"""Settles a history in which only some entries have a key field.

The other entries may use a key of their own, or may have lost one of the keys in the history. Each of these readings
is checked. Entries that lost different keys are not covered, because there are too many such readings.
"""

from collections import defaultdict
from dataclasses import replace
from typing import Final, NamedTuple

from paxoskv.check.formats.ambiguity import Ambiguous, find_verdict
from paxoskv.check.formats.source import Progress
from paxoskv.check.history import History, Value
from paxoskv.check.model.model import ModelHistory, ModelOperation
from paxoskv.check.verdict import Verdict

_REPEATED_OPERATIONS_MAX: Final = 1_000_000
"""Limits the number of keys times the number of operations without a key."""


class MissingKey(NamedTuple):
    """The first lines that lack and that have a key."""

    line: int
    keyed_line: int

    def __str__(self) -> str:
        return f"the entry has no key, but line {self.keyed_line} has one"

    def to_error(self) -> Ambiguous:
        """The refusal, with the flags that settle it."""
        return Ambiguous(
            self.line,
            f"{self}; add the key, or pass --keys none to ignore all keys "
            "or --keys field to read a missing key as the empty key",
        )


def settle_missing_keys(
    history: History | ModelHistory, missing: MissingKey, progress: Progress | None, initial: Value = None
) -> None:
    """Warn, or raise Unreadable if the verdict depends on the key of the entries that `history` has under b"".

    `initial` is the value of the keys for which `history` has none yet.
    """
    parts = _Registers(history, initial) if isinstance(history, History) else _Objects(history)
    keys = [key for key in parts.keys if key]
    if len(keys) * parts.keyless_count > _REPEATED_OPERATIONS_MAX:
        raise missing.to_error()

    def fails(*merged: bytes) -> bool:
        verdict = find_verdict(parts.merge(merged), progress)
        if verdict is Verdict.UNKNOWN:
            raise missing.to_error()
        return verdict is Verdict.ILLEGAL

    failing = set(filter(fails, keys))
    is_illegal = bool(failing) or fails(b"")
    if is_illegal and len(keys) > 1 and parts.keyless_count != 1:
        raise missing.to_error()  # The history may pass if the entries lost different keys.
    if any((len(failing) > (key in failing) or fails(key, b"")) != is_illegal for key in keys):
        raise missing.to_error()
    history.warnings.append(
        f"line {missing.line}: {missing}; entries without a key were checked as the empty key, and the verdict is the "
        "same if they all belong to any one of the other keys"
    )


class _Registers:
    def __init__(self, history: History, initial: Value) -> None:
        self._history = history
        self._default = initial, None
        self._has_operations = set(history.keys)
        self.keys = list(dict.fromkeys((*history.keys, *history.initial)))
        self.keyless_count = len(history.columns(b"")) if b"" in self._has_operations else 0

    def merge(self, keys: tuple[bytes, ...]) -> History:
        """A history in which these keys are one. The first that has an initial value gives it."""
        history, merged = self._history, History()
        merged.initial[b""] = next((history.initial[key] for key in keys if key in history.initial), self._default)
        for key in filter(self._has_operations.__contains__, keys):
            merged.extend(b"", list(zip(*history.columns(key).lists(), strict=True)))
        return merged


class _Objects:
    def __init__(self, history: ModelHistory) -> None:
        self._history = history
        self._by_key: defaultdict[bytes, list[ModelOperation]] = defaultdict(list)
        for operation in history:
            self._by_key[operation.key].append(operation)
        self.keys = list(self._by_key)
        self.keyless_count = len(self._by_key[b""])

    def merge(self, keys: tuple[bytes, ...]) -> ModelHistory:
        """A history in which these keys are one."""
        operations = (replace(operation, key=keys[0]) for key in keys for operation in self._by_key[key])
        merged = ModelHistory(self._history.model, operations)
        merged.initial = self._history.initial
        return merged
