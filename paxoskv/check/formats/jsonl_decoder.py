"""Decodes blocks of JSON Lines, and examines the fields that the format does not have."""

import re
from collections.abc import Collection, Sequence
from typing import Final

import msgspec
from msgspec import UNSET, UnsetType

from paxoskv.check.formats.spelling import Spelling
from paxoskv.check.formats.unreadable import Unreadable
from paxoskv.check.history import OUTCOMES

Scalar = str | int | float | UnsetType | None


class Line(msgspec.Struct, gc=False):
    """The fields of all line types."""

    kind: str = ""
    client: int | str | None = None
    key: str | None = None
    # Integer times stay integers: a float cannot hold nanoseconds since the Unix epoch.
    start: int | float | None = None
    finish: int | float | None = None
    outcome: str | None = None
    value: Scalar = UNSET
    expected: Scalar = UNSET
    by: int | UnsetType = UNSET
    if_version: int | None = None
    result: Scalar | bool = UNSET
    version: int | None = None
    key_base64: str | None = None
    value_base64: str | UnsetType = UNSET
    expected_base64: str | UnsetType = UNSET
    result_base64: str | UnsetType = UNSET
    initial: Scalar = UNSET
    initial_base64: str | UnsetType = UNSET
    fault: str | None = None
    node: int | str | None = None
    text: str = ""


_SYNONYMS: Final = {
    "key": ("k", "register", "object", "key_id", "key_name"),
    "key_base64": (),
    "finish": ("end", "end_time", "ended", "stop", "done", "completed", "return", "returned"),
    "outcome": ("status", "state", "type", "ok", "success", "succeeded"),
    "result": ("output", "response", "ret", "return", "returned"),
    "version": ("rev", "revision", "ver"),
    "if_version": ("expected_version", "if_match", "if_revision", "prev_version"),
    "by": ("amount", "delta", "increment"),
    "node": (),
}
"""The fields that may be left out, and other names that recorders give them."""
_KINDS_BY_FIELD: Final = {"result": ("delete", "incr", "append"), "if_version": ("put", "delete"), "by": ("incr",)}
_OUTCOMES_BY_WORD: Final = {
    **{outcome: outcome for outcome in OUTCOMES},
    **dict.fromkeys(("true", "success", "succeeded"), "ok"),
    **dict.fromkeys(("false", "fail", "failure", "error", "aborted", "rejected", "refused"), "failed"),
    **dict.fromkeys(("info", "timeout", "timed-out", "indeterminate", "pending"), "unknown"),
}
_UNKNOWN_FIELD: Final = re.compile(r"Object contains unknown field `(.*)` - at `\$\[\d+\]`", re.DOTALL)
_UNKNOWN_FIELDS_MAX: Final = 100
_DECODING_ERRORS: Final = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)


class Decoder:
    """Decodes the lines of one history. Unknown fields are ignored, with a warning if they look misspelled."""

    def __init__(self, warnings: list[str], ignore_fields: Collection[str]) -> None:
        self._lenient = msgspec.json.Decoder(Line)
        self._fields = msgspec.json.Decoder(dict[str, msgspec.Raw])
        self._spelling = Spelling(_SYNONYMS, (*Line.__struct_fields__, *ignore_fields), warnings)
        self._unknown: list[str] = []
        self._strict = self._build_strict_decoder()

    def decode(self, text: bytes, first: int) -> tuple[list[Line], Sequence[int]]:
        """The objects in a block that starts at line `first`, and their line numbers. Raises Unreadable."""
        try:
            lines = self._decode_block(text)
        except _DECODING_ERRORS:
            lines = []
        numbers: Sequence[int] = range(first, first + len(lines))
        if len(lines) != text.count(b"\n") + (not text.endswith(b"\n")):
            # The block has a blank or invalid line.
            lines, numbers = _read_line_by_line(self._lenient, text, first)
        if suspects := self._find_suspects(lines):
            texts = text.split(b"\n")
            for index in suspects:
                self._check_spelling(numbers[index], lines[index], texts[numbers[index] - first])
        return lines, numbers

    def _find_suspects(self, lines: list[Line]) -> Sequence[int]:
        """The lines that may need a warning or a refusal. Only these are decoded a second time, for their fields."""
        if self._strict is self._lenient:
            return range(len(lines))
        spelling = self._spelling
        fields = {
            field
            for name in self._unknown
            for field in spelling.resembled(name)
            if field == "outcome" or not spelling.is_reported(name)
        }
        return sorted({index for field in fields for index, line in enumerate(lines) if _lacks(line, field)})

    def _build_strict_decoder(self) -> msgspec.json.Decoder[Line]:
        """Build a decoder that rejects new field names, which detects them at no extra cost."""
        if len(self._unknown) > _UNKNOWN_FIELDS_MAX:
            return self._lenient
        fields = [
            (f"ignored_{number}", msgspec.Raw, msgspec.field(name=name, default=msgspec.Raw()))
            for number, name in enumerate(self._unknown)
        ]
        try:
            line = msgspec.defstruct("_StrictLine", fields, bases=(Line,), forbid_unknown_fields=True, gc=False)
        except ValueError:  # msgspec does not accept every string as a field name.
            return self._lenient
        return msgspec.json.Decoder(line)

    def _decode_block(self, text: bytes) -> list[Line]:
        """Decode each non-blank line. Raises msgspec's errors."""
        while True:
            try:
                return self._strict.decode_lines(text)
            except msgspec.ValidationError as error:
                found = _UNKNOWN_FIELD.match(str(error))
                if found is None:
                    raise
            self._unknown.append(found.group(1))
            self._strict = self._build_strict_decoder()

    def _check_spelling(self, number: int, line: Line, text: bytes) -> None:
        try:
            fields = self._fields.decode(text)
        except _DECODING_ERRORS as error:
            raise _not_an_object(number, error) from None
        for name in filter(self._spelling.resembled, fields):
            field = next((each for each in self._spelling.resembled(name) if _lacks(line, each)), None)
            if field == "outcome":
                _check_outcome(number, line, name, bytes(fields[name]).decode(errors="replace"))
            if field is not None:
                self._spelling.warn(name, field)


def _lacks(line: Line, field: str) -> bool:
    """Whether the line could have the field, and does not."""
    if field in ("key", "key_base64"):
        return line.key is None and line.key_base64 is None and line.fault is None
    if getattr(line, field) not in (None, UNSET):
        return False
    if not line.kind:
        return field in (("version",) if line.fault is None else ("finish", "node"))
    if field in ("finish", "result", "version") and line.outcome in ("failed", "unknown"):
        return False
    return field != "node" and line.kind in _KINDS_BY_FIELD.get(field, (line.kind,))


def _check_outcome(number: int, line: Line, name: str, value: str) -> None:
    """Refuse a line whose default outcome contradicts the field that seems to stand for "outcome"."""
    default = "unknown" if line.finish is None else "ok"
    stated = _OUTCOMES_BY_WORD.get(value.strip('"').lower().replace("_", "-"), default)
    # An error without a finish time is how recorders write a timeout.
    if stated != default and (stated, default) != ("failed", "unknown"):
        raise Unreadable(
            number,
            f'"{name}" is {value}, but without "outcome" the operation counts as {default}; record its "outcome", '
            f"or pass --ignore-field {name}",
        )


def _read_line_by_line(decoder: msgspec.json.Decoder[Line], text: bytes, line: int) -> tuple[list[Line], list[int]]:
    objects: list[Line] = []
    lines: list[int] = []
    for at, each in enumerate(text.split(b"\n"), line):
        if not each.strip():
            continue
        try:
            objects.append(decoder.decode(each))
        except _DECODING_ERRORS as error:
            raise _not_an_object(at, error) from None
        lines.append(at)
    return objects, lines


def _not_an_object(number: int, error: Exception) -> Unreadable:
    return Unreadable(number, f"expected one JSON object, an operation or a fault: {error}")
