"""Reads and writes JSON Lines: one operation, fault or initial value per line. See docs/reference/history-format.md."""

import base64
import binascii
import itertools
import json
import math
import os
from collections.abc import Iterable, Sequence
from typing import Any, Final, TextIO

from msgspec import UNSET, UnsetType

from paxoskv.check.formats import jsonl_transactions
from paxoskv.check.formats.jsonl_decoder import Decoder, Line, Scalar
from paxoskv.check.formats.keys import SKIPPED, decide_by_field
from paxoskv.check.formats.missing_keys import MissingKey
from paxoskv.check.formats.options import ReadOptions
from paxoskv.check.formats.source import TIME_MAX
from paxoskv.check.formats.unreadable import Unreadable
from paxoskv.check.history import (
    APPEND,
    CAS,
    CONDITION_FAILED,
    DELETE,
    FAILED,
    GET,
    INCR,
    KIND_NUMBERS,
    OK,
    OUTCOME_NUMBERS,
    PUT,
    REFUSALS,
    SWAP,
    UNKNOWN,
    Answer,
    Argument,
    Fault,
    History,
    Operation,
    Row,
    Value,
)
from paxoskv.check.transactions.history import TransactionHistory

_DEFAULTS: Final = ReadOptions()
_GIVEN_TWICE: Final = '"%s" is given both as text and as "%s_base64"; give only one'
_WITHOUT_VALUE: Final = {GET: ', use "result" for the value read', DELETE: "", INCR: ', use "by" for the amount'}


class _InvalidLine(Exception):
    """A line is invalid. The caller adds the line number."""


def read(blocks: Iterable[bytes], history: History, options: ReadOptions = _DEFAULTS) -> MissingKey | None:
    """Add the entries in blocks of whole lines to `history`, and tell if only some have a key. Raises Unreadable."""
    for flag, given in (
        ("--keys pairs", options.keys == "pairs"),
        ("--order file", options.order == "file"),
        ("--nil-reads any", options.nil_reads == "any"),
    ):
        if given:
            raise Unreadable(0, f"{flag} applies only to Jepsen histories, not to JSON Lines")
    decoder = Decoder(history.warnings, options.ignore_fields)
    reader = _Reader(history, options.keys)
    line = 1
    for block in blocks:
        reader.add_lines(*decoder.decode(block, line))
        line += block.count(b"\n")
    return reader.finish()


class _Reader:
    """Adds decoded lines to a history, and collects the evidence for `decide_by_field`."""

    def __init__(self, history: History, keys: str) -> None:
        self._history = history
        self._option = keys
        self._keyed_line = 0
        self._keyless_line = 0
        self._held: list[Row] = []
        """Operations without a key or an effect, until it is known whether the history has keys."""

    def add_lines(self, lines: list[Line], numbers: Sequence[int]) -> None:
        rows: dict[bytes, list[Row]] = {}
        keys: dict[str | None, bytes] = {}
        for at, line in zip(numbers, lines, strict=True):
            try:
                if abs(line.start or 0) > TIME_MAX or abs(line.finish or 0) > TIME_MAX:
                    _check_time_range(line)
                if not line.kind:
                    self._add_other(at, line)
                    continue
                row = _row(at, line)
                key = keys.get(line.key) if line.key_base64 is None else None
                if key is None:
                    _, _, kind, _, _, outcome, *_ = row
                    matters = outcome != FAILED and (outcome != UNKNOWN or kind != GET)
                    key = self._key(at, line, matters)
                    if _lacks_key(line) and self._option == "auto":
                        if not self._keyless_line:
                            self._held.append(row)
                            continue
                        if self._held:
                            rows.setdefault(key, []).extend(self._held)
                            self._held.clear()
                    if matters and line.key_base64 is None:
                        keys[line.key] = key
                if key in rows:
                    rows[key].append(row)
                else:
                    rows[key] = [row]
            except _InvalidLine as error:
                raise Unreadable(at, str(error)) from None
        for key, new in rows.items():
            self._history.extend(key, new)
        self._history.keying = decide_by_field(self._option, self._keyed_line, 0)

    def finish(self) -> MissingKey | None:
        if self._held and self._keyed_line:
            self._history.ignored[SKIPPED] += len(self._held)
        elif self._held:
            self._history.extend(b"", self._held)
        is_mixed = self._option == "auto" and self._keyed_line and self._keyless_line
        return MissingKey(self._keyless_line, self._keyed_line) if is_mixed else None

    def _key(self, at: int, line: Line, matters: bool) -> bytes:
        if line.key is not None and line.key_base64 is not None:
            raise _InvalidLine(_GIVEN_TWICE % ("key", "key"))
        key = _encode(line.key or "") if line.key_base64 is None else _bytes(line.key_base64, "key_base64")
        if matters and key:
            self._keyed_line = self._keyed_line or at
        elif matters and _lacks_key(line):
            self._keyless_line = self._keyless_line or at
        return b"" if self._option == "none" else key

    def _add_other(self, at: int, line: Line) -> None:
        if line.fault is not None:
            if line.start is None:
                raise _InvalidLine('"start" of the fault is missing: its start time, in seconds')
            self._history.faults.append(Fault(line.fault, line.start, line.finish, line.node, line.text))
        elif line.initial is not UNSET or line.initial_base64 is not UNSET:
            key = self._key(at, line, True)
            value = _value(line.initial, line.initial_base64, "initial")
            if line.version is not None and (line.version < 0 or (line.version == 0 and value is not None)):
                existing = "" if value is None else " for an existing key"
                raise _InvalidLine(f'"version" must not be {line.version}{existing}')
            if self._history.initial.setdefault(key, (value, line.version)) != (value, line.version):
                raise _InvalidLine(
                    "another line gives this key a different initial state; does the file contain two histories?"
                )
        else:
            raise _InvalidLine('expected "kind" (an operation), "fault" or "initial"')


def _lacks_key(line: Line) -> bool:
    return line.key is None and line.key_base64 is None


def _check_time_range(line: Line) -> None:
    for name, time in (("start", line.start), ("finish", line.finish)):
        if isinstance(time, int) and abs(time) > TIME_MAX:
            raise _InvalidLine(f'"{name}" is out of range')


def _row(number: int, line: Line) -> Row:
    kind = KIND_NUMBERS.get(line.kind)
    if kind is None:
        raise _InvalidLine(f'kind is "{line.kind}", expected one of {", ".join(KIND_NUMBERS)}')
    client, start, finish = line.client, line.start, line.finish
    if client is None:
        raise _InvalidLine('"client" is missing: the ID of the calling client')
    if start is None:
        raise _InvalidLine('"start" is missing: the invocation time, in seconds')
    if line.outcome is None:
        outcome = UNKNOWN if finish is None else OK
    else:
        known = OUTCOME_NUMBERS.get(line.outcome)
        if known is None:
            raise _InvalidLine(f'outcome is "{line.outcome}", expected one of {", ".join(OUTCOME_NUMBERS)}')
        outcome = known
    if outcome == UNKNOWN:
        finish = math.inf
    elif finish is None:
        raise _InvalidLine(f'"finish" is missing, without which the outcome must be unknown and not {line.outcome}')
    elif finish < start:
        raise _InvalidLine(f"it finishes at {finish}, before it starts at {start}")
    argument: Argument = None
    condition: Argument = None
    # A field of another operation kind would go unchecked, so refuse it.
    if kind != CAS and (line.expected or line.expected_base64):
        raise _InvalidLine(f'"expected" belongs to cas, not to {line.kind}')
    if line.by and kind != INCR:
        raise _InvalidLine(f'"by" belongs to incr, not to {line.kind}')
    if line.if_version is not None and kind not in (PUT, DELETE):
        raise _InvalidLine(f'"if_version" belongs to put and delete, not to {line.kind}')
    if kind in _WITHOUT_VALUE and (line.value or line.value_base64):
        raise _InvalidLine(f'"value" does not belong to {line.kind}{_WITHOUT_VALUE[kind]}')
    if kind != GET:
        if kind == INCR:
            argument = 1 if line.by is UNSET else line.by
        elif kind != DELETE:
            argument = _value(line.value, line.value_base64, "value")
            if argument is None:
                raise _InvalidLine(f'"value" is missing or null: the value to {line.kind}')
        if kind == CAS:
            if line.expected is UNSET and line.expected_base64 is UNSET:
                raise _InvalidLine('"expected" is missing: the value that cas requires, null for an absent key')
            condition = _value(line.expected, line.expected_base64, "expected")
        elif line.if_version is not None:
            if line.if_version < 0:
                raise _InvalidLine('"if_version" must not be negative')
            condition = line.if_version
    result: Answer = None
    version = None
    if outcome not in (UNKNOWN, FAILED):
        version = line.version
        if version is not None and version < 0:
            raise _InvalidLine('"version" must not be negative')
        result = _result(kind, outcome, condition, line)
    return number, client, kind, start, finish, outcome, argument, condition, result, version


def _result(kind: int, outcome: int, condition: Argument, line: Line) -> Answer:
    if outcome == OK and kind in (PUT, CAS):
        return None
    has_result = line.result is not UNSET or line.result_base64 is not UNSET
    if outcome == OK and kind in (DELETE, INCR, APPEND):
        result = line.result
        if not has_result or result is None:
            return None
        if kind == DELETE and isinstance(result, bool):
            return result
        if kind != DELETE and isinstance(result, int) and not isinstance(result, bool):
            return result
        wanted = {DELETE: "true or false: whether the key existed", INCR: "the new number", APPEND: "the length"}
        raise _InvalidLine(f'the "result" of {line.kind} must be {wanted[kind]}')
    if not has_result:
        what = {GET: "the value, null for an absent key", SWAP: "the previous value, null for an absent key"}
        raise _InvalidLine(f'"result" is missing: {what.get(kind, "the value that was found, null for an absent key")}')
    if outcome != OK:
        if kind not in REFUSALS[outcome]:
            raise _InvalidLine(f'"{line.kind}" cannot have the outcome "{line.outcome}"')
        if outcome == CONDITION_FAILED and kind != CAS and condition is None:
            raise _InvalidLine(f'{line.kind} without "if_version" has no condition that could fail')
    result = line.result
    if isinstance(result, bool):
        raise _InvalidLine(f'the "result" of {line.kind} must be a string, a number or null')
    return _value(result, line.result_base64, "result")


def _value(text: Scalar, encoded: str | UnsetType, name: str) -> Value:
    if text is not UNSET and encoded is not UNSET:
        raise _InvalidLine(_GIVEN_TWICE % (name, name))
    if isinstance(text, str):
        return text.encode() if text.isascii() else _encode(text)
    if isinstance(text, (int, float)):
        # JSON has one number type, so 7.0 is the same value as 7.
        return str(int(text) if text % 1 == 0 else text).encode()
    return None if isinstance(encoded, UnsetType) else _bytes(encoded, f"{name}_base64")


def _encode(text: str) -> bytes:
    try:
        return text.encode()
    except UnicodeEncodeError:
        raise _InvalidLine(f"{text!r} is not valid Unicode; give its bytes in base64") from None


def _bytes(encoded: str, name: str) -> bytes:
    try:
        return base64.b64decode(encoded, validate=True)
    except binascii.Error, ValueError:
        raise _InvalidLine(f'"{name}" is not base64') from None


# Writing.


def line_of_operation(operation: Operation, **more: Any) -> str:
    """An operation as a line, without the line break."""
    fields: dict[str, Any] = {"client": operation.client, "kind": operation.kind, **_text("key", operation.key)}
    if isinstance(operation.argument, int):
        fields["by"] = operation.argument
    elif operation.argument is not None:
        fields |= _text("value", operation.argument)
    if operation.kind == "cas":
        assert not isinstance(operation.condition, int)
        fields |= _text("expected", operation.condition)
    elif operation.condition is not None:
        fields["if_version"] = operation.condition
    fields |= {"start": operation.start, "finish": operation.finish, "outcome": operation.outcome}
    if operation.outcome not in ("failed", "unknown"):
        if isinstance(operation.result, int):
            fields["result"] = operation.result
        elif operation.outcome != "ok" or operation.kind in ("get", "swap"):
            fields |= _text("result", operation.result)
        if operation.version is not None:
            fields["version"] = operation.version
    return json.dumps(fields | more, ensure_ascii=False)


def line_of_fault(fault: Fault) -> str:
    """A fault as a line, without the line break."""
    fields: dict[str, Any] = {"fault": fault.kind, "node": fault.node, "start": fault.start, "finish": fault.finish}
    return json.dumps(fields | ({"text": fault.text} if fault.text else {}), ensure_ascii=False)


def line_of_initial(key: bytes, value: Value, version: int | None) -> str:
    """Encode a key's initial state, without the line break."""
    fields = {**_text("key", key), **_text("initial", value)}
    return json.dumps(fields | ({} if version is None else {"version": version}), ensure_ascii=False)


def write(history: History | TransactionHistory, target: TextIO) -> None:
    """Write a history to a stream as JSON Lines, with its initial values and faults.

    `read()` or `read_transactions()` reads it back. For the history of a queue or a set, use `write_edn()`.

    Args:
        history: The history to write.
        target: A text stream, opened with UTF-8 encoding and without newline translation. It is left open.
    """
    if isinstance(history, TransactionHistory):
        lines = itertools.chain(jsonl_transactions.to_lines(history), map(line_of_fault, history.faults))
        target.writelines(line + "\n" for line in lines)
        return
    for key, (value, version) in history.initial.items():
        target.write(line_of_initial(key, value, version) + "\n")
    for fault in history.faults:
        target.write(line_of_fault(fault) + "\n")
    for operation in history:
        target.write(line_of_operation(operation) + "\n")


def write_jsonl(path: str | os.PathLike[str], history: History | TransactionHistory) -> None:
    """Write a history to a file as JSON Lines, as `write()` does.

    Args:
        path: The file to create or overwrite.
        history: The history to write.

    Raises:
        OSError: The file cannot be written.
    """
    with open(path, "w", encoding="utf-8", newline="\n") as target:
        write(history, target)


def _text(name: str, value: Value) -> dict[str, str | None]:
    """A value as text, or in base64 if it is not UTF-8."""
    if value is None:
        return {name: None}
    try:
        return {name: value.decode()}
    except UnicodeDecodeError:
        return {f"{name}_base64": base64.b64encode(value).decode()}
