"""Writes the history of a built-in queue or set as a Jepsen history in EDN, so that it can be checked again."""

import enum
import itertools
import math
import os
from collections.abc import Iterator
from typing import Any, Final

from paxoskv.check.model.model import ModelHistory, ModelOperation
from paxoskv.check.model.notation import abbreviate, format_edn, in_order
from paxoskv.check.model.state_guard import initial_state
from paxoskv.check.model.tagging import Boolean
from paxoskv.check.model.values import MAPS, FrozenMap, Keyword
from paxoskv.check.models import BUILT_IN, Queue, Set, element_of

_TYPES: Final = {"ok": "ok", "failed": "fail", "unknown": "info"}
_UPDATES: Final = ("enqueue", "add", "remove")


def model_name(history: ModelHistory) -> str | None:
    """The value of `--model` with which a saved history is checked, or None if the history cannot be saved."""
    model = history.model
    return next(
        (name for name, each in BUILT_IN.items() if type(model) is each and isinstance(model, Queue | Set)), None
    )


def write_edn(path: str | os.PathLike[str], history: ModelHistory) -> None:
    """Save the history of a `Queue`, `TotalQueue` or `Set` as a Jepsen history in EDN.

    `paxoskv check --model NAME` gives the file the same verdict, if any call was answered. Elements may be numbers,
    booleans, strings, bytes, and tuples, sets and maps of those. The initial elements become calls before the first
    one, and faults are left out.

    Args:
        path: The file to create or overwrite.
        history: The history to write. To save a recorder's calls, pass its `history()`.

    Raises:
        TypeError: The history has another model, or an element of another type. Nothing was written.
        OSError: The file cannot be written.
    """
    if not isinstance(history, ModelHistory) or model_name(history) is None:
        raise TypeError(
            "write_edn() takes the history of a Queue, a TotalQueue or a Set; for a recorder, pass its history()"
        )
    text = "".join(_Writer(history).lines())
    with open(path, "w", encoding="utf-8", newline="\n") as target:
        target.write(text)


class _Writer:
    def __init__(self, history: ModelHistory) -> None:
        self._history = history
        self._has_keys = any(history.keys)
        self._has_strings = any(_has_string((each.argument, _completion_of(each))) for each in history)
        self._has_strings |= _has_string(initial_state(history.model, history.initial))

    def lines(self) -> Iterator[str]:
        history = self._history
        initial: Any = initial_state(history.model, history.initial)
        is_set = isinstance(history.model, Set)
        for key, element in itertools.product(history.keys, in_order(initial) if is_set else initial):
            for type_ in ("invoke", "ok"):
                yield self._line("initial", type_, "add" if is_set else "enqueue", element, 0, key)
        # Equal times are concurrent in a history, but a file orders them by position. So invocations come first.
        operations = list(history)
        events = [(each.start, False, index) for index, each in enumerate(operations)]
        events += [
            (each.finish or 0.0, True, index) for index, each in enumerate(operations) if each.outcome != "unknown"
        ]
        events.sort()
        processes: dict[int, int | str] = {}
        busy: set[int | str] = {"nemesis"}
        for time, is_completion, index in events:
            operation, nanoseconds = operations[index], round(1e9 * (time - events[0][0]))
            if not is_completion:
                # A process has one call open at a time, whereas a recorder's client may have several.
                others = (f"{operation.client}#{number}" for number in itertools.count(2))
                process = processes[index] = next(
                    each for each in itertools.chain([operation.client], others) if each not in busy
                )
                busy.add(process)
                argument = element_of(operation) if operation.kind in _UPDATES else None
                yield self._line(process, "invoke", operation.kind, argument, nanoseconds, operation.key)
            if is_completion or operation.outcome == "unknown":
                busy.remove(process := processes.pop(index))
                yield self._line(
                    process,
                    _TYPES[operation.outcome],
                    operation.kind,
                    _completion_of(operation),
                    nanoseconds,
                    operation.key,
                )

    def _line(self, process: int | str, type_: str, function: str, value: Any, nanoseconds: int, key: bytes) -> str:
        notation = self._history.notation
        text = f"{{:process {format_edn(process, notation)}, :type :{type_}, :f :{function}"
        if self._has_keys:
            text += f", :key {format_edn(_text_of(key), notation)}"
        return f"{text}, :value {format_edn(self._convert(value), notation)}, :time {nanoseconds}}}\n"

    def _convert(self, value: Any) -> Any:
        """EDN has no bytes. They become strings, which are marked if the history has real strings too."""
        if isinstance(value, bytes):
            return (Keyword("bytes"), _text_of(value)) if self._has_strings else _text_of(value)
        if (
            value is None
            or type(value) in (int, bool, Boolean)
            or (isinstance(value, str) and not isinstance(value, enum.Enum))
        ):
            return value
        if isinstance(value, float) and math.isfinite(value):
            return value
        if isinstance(value, MAPS):
            return FrozenMap((self._convert(key), self._convert(each)) for key, each in value.items())
        if isinstance(value, set | frozenset):
            return frozenset(map(self._convert, value))
        if isinstance(value, tuple | list):
            return tuple(map(self._convert, value))
        raise TypeError(f"the element {abbreviate(value)} cannot be saved; use numbers, strings, bytes and tuples")


def _completion_of(operation: ModelOperation) -> Any:
    """The value of a completion. The checker looks at the result of an update only if that is a boolean, 0 or 1."""
    if operation.kind not in _UPDATES:
        return operation.result if operation.outcome != "unknown" else None
    is_flag = operation.answered and isinstance(operation.result, int) and operation.result in (0, 1)
    return operation.result if is_flag and operation.kind != "enqueue" else element_of(operation)


def _has_string(value: Any) -> bool:
    if isinstance(value, tuple | list | set | frozenset):
        return any(map(_has_string, value))
    return isinstance(value, str)


def _text_of(data: bytes) -> str:
    """Different bytes give different texts."""
    return data.replace(b"\\", b"\\\\").decode(errors="backslashreplace")
