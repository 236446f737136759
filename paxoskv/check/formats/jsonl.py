"""Reads and writes JSON Lines: one operation, fault or initial value per line. See docs/reference/history-format.md."""

import base64
import binascii
import difflib
import itertools
import json
import math
import os
import re
from collections.abc import Iterable
from typing import Any, Final, TextIO

import msgspec
from msgspec import UNSET, UnsetType

from paxoskv.check.formats import jsonl_transactions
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
from paxoskv.check.sentences import printable
from paxoskv.check.transactions.history import TransactionHistory

_GIVEN_TWICE: Final = '"%s" is given both as text and as "%s_base64"; give only one'
_WITHOUT_VALUE: Final = {GET: ', use "result" for the value read', DELETE: "", INCR: ', use "by" for the amount'}

_Scalar = str | int | float | UnsetType | None


class _Line(msgspec.Struct, gc=False):
    """The fields of all line types."""

    kind: str = ""
    client: int | str | None = None
    key: str | None = None
    # Integer times stay integers: a float cannot hold nanoseconds since the Unix epoch.
    start: int | float | None = None
    finish: int | float | None = None
    outcome: str | None = None
    value: _Scalar = UNSET
    expected: _Scalar = UNSET
    by: int | UnsetType = UNSET
    if_version: int | None = None
    result: _Scalar | bool = UNSET
    version: int | None = None
    key_base64: str | None = None
    value_base64: str | UnsetType = UNSET
    expected_base64: str | UnsetType = UNSET
    result_base64: str | UnsetType = UNSET
    initial: _Scalar = UNSET
    initial_base64: str | UnsetType = UNSET
    fault: str | None = None
    node: int | str | None = None
    text: str = ""


class _InvalidLine(Exception):
    """A line is invalid. The caller adds the line number."""


_UNKNOWN_FIELD: Final = re.compile(r"Object contains unknown field `(.*)` - at `\$\[(\d+)\]`", re.DOTALL)
_NON_OPERATION_FIELDS: Final = frozenset(("initial", "initial_base64", "fault", "node"))
_UNKNOWN_FIELDS_MAX: Final = 100
_SIMILARITY_MIN: Final = 0.7
"""Similarity above which an unknown field, such as "finish_time", is reported as a misspelling."""


class _Decoder:
    """Decodes lines, ignores unknown fields, and warns about those that look misspelled."""

    def __init__(self, warnings: list[str]) -> None:
        self.single = msgspec.json.Decoder(_Line)
        self._warnings = warnings
        self._ignored: list[str] = []
        self._strict = self._build_strict_decoder()

    def _build_strict_decoder(self) -> "msgspec.json.Decoder[_Line]":
        """Build a decoder that rejects new field names, which detects them at no extra cost."""
        if len(self._ignored) > _UNKNOWN_FIELDS_MAX:
            return self.single
        fields = [
            (f"ignored_{number}", msgspec.Raw, msgspec.field(name=name, default=msgspec.Raw()))
            for number, name in enumerate(self._ignored)
        ]
        line = msgspec.defstruct("_StrictLine", fields, bases=(_Line,), forbid_unknown_fields=True, gc=False)
        return msgspec.json.Decoder(line)

    def decode_lines(self, text: bytes) -> list[_Line]:
        """Decode each non-blank line. Raises msgspec's errors."""
        while True:
            try:
                return self._strict.decode_lines(text)
            except msgspec.ValidationError as error:
                found = _UNKNOWN_FIELD.match(str(error))
                if found is None:
                    raise
            self._ignore_field(found.group(1), self.single.decode_lines(text)[int(found.group(2))])

    def _ignore_field(self, name: str, line: _Line) -> None:
        self._ignored.append(name)
        self._strict = self._build_strict_decoder()
        # A field that the line already has cannot be the intended spelling.
        missing = [
            field
            for field in _Line.__struct_fields__
            if getattr(line, field) in (None, UNSET) and not (line.kind and field in _NON_OPERATION_FIELDS)
        ]
        for intended in difflib.get_close_matches(name.lower(), missing, 1, _SIMILARITY_MIN):
            self._warnings.append(f'ignored the unknown field "{printable(name)}"; did you mean "{intended}"?')


def read(blocks: Iterable[bytes], history: History) -> None:
    """Add the entries in blocks of whole lines to `history`. Raises Unreadable."""
    decoder = _Decoder(history.warnings)
    line = 1
    for block in blocks:
        _read_block(decoder, block, line, history)
        line += block.count(b"\n")


def _read_block(decoder: _Decoder, text: bytes, line: int, history: History) -> None:
    try:
        objects = decoder.decode_lines(text)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        objects = []
    lines: Iterable[int] = range(line, line + len(objects))
    if len(objects) != text.count(b"\n") + (not text.endswith(b"\n")):
        # The block has a blank or invalid line.
        objects, lines = _read_line_by_line(decoder.single, text, line)
    rows: dict[bytes, list[Row]] = {}
    keys: dict[str, bytes] = {}
    for at, each in zip(lines, objects, strict=True):
        try:
            if abs(each.start or 0) > TIME_MAX or abs(each.finish or 0) > TIME_MAX:
                _check_time_range(each)
            if each.kind:
                name = each.key
                if name is None:
                    key = _bytes(each.key_base64, "key_base64") if each.key_base64 is not None else b""
                elif each.key_base64 is not None:
                    raise _InvalidLine(_GIVEN_TWICE % ("key", "key"))
                else:
                    known = keys.get(name)
                    if known is None:
                        known = keys[name] = _encode(name)
                    key = known
                row = _row(at, each)
                if key in rows:
                    rows[key].append(row)
                else:
                    rows[key] = [row]
            else:
                _read_other(each, history)
        except _InvalidLine as error:
            raise Unreadable(at, str(error)) from None
    for key, new in rows.items():
        history.extend(key, new)


def _read_line_by_line(decoder: "msgspec.json.Decoder[_Line]", text: bytes, line: int) -> tuple[list[_Line], list[int]]:
    objects: list[_Line] = []
    lines: list[int] = []
    for at, each in enumerate(text.split(b"\n"), line):
        if not each.strip():
            continue
        try:
            objects.append(decoder.decode(each))
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            expected = "expected one JSON object, an operation or a fault"
            raise Unreadable(at, f"{expected}: {error}") from None
        lines.append(at)
    return objects, lines


def _check_time_range(line: _Line) -> None:
    for name, time in (("start", line.start), ("finish", line.finish)):
        if isinstance(time, int) and abs(time) > TIME_MAX:
            raise _InvalidLine(f'"{name}" is out of range')


def _row(number: int, line: _Line) -> Row:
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


def _result(kind: int, outcome: int, condition: Argument, line: _Line) -> Answer:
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


def _value(text: _Scalar, encoded: str | UnsetType, name: str) -> Value:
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
    except (binascii.Error, ValueError):
        raise _InvalidLine(f'"{name}" is not base64') from None


def _read_other(line: _Line, history: History) -> None:
    if line.fault is not None:
        if line.start is None:
            raise _InvalidLine('"start" of the fault is missing: its start time, in seconds')
        history.faults.append(Fault(line.fault, line.start, line.finish, line.node, line.text))
    elif line.initial is not UNSET or line.initial_base64 is not UNSET:
        key = _encode(line.key) if line.key is not None else b""
        if line.key is not None and line.key_base64 is not None:
            raise _InvalidLine(_GIVEN_TWICE % ("key", "key"))
        if line.key_base64 is not None:
            key = _bytes(line.key_base64, "key_base64")
        value = _value(line.initial, line.initial_base64, "initial")
        if line.version is not None and (line.version < 0 or (line.version == 0 and value is not None)):
            raise _InvalidLine(f'"version" must not be {line.version}{"" if value is None else " for an existing key"}')
        if history.initial.setdefault(key, (value, line.version)) != (value, line.version):
            raise _InvalidLine(
                "another line gives this key a different initial state; does the file contain two histories?"
            )
    else:
        raise _InvalidLine('expected "kind" (an operation), "fault" or "initial"')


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
    """Write a history to a UTF-8 text stream without newline translation."""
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
    """Write a history to a file."""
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
