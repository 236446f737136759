"""Converts parsed values to the hashable ones that a `Model` receives, and reads an initial value.

A model gets keywords and symbols as plain strings, and the history's `Notation` remembers how to print them. A built-in
model must keep :a and "a" apart, so it gets a tagged string for any text that the history writes in several ways.
"""

import json
from collections.abc import Callable, Iterable
from typing import Any, Final

from paxoskv.check.formats import edn
from paxoskv.check.formats.jepsen.entries import from_json
from paxoskv.check.formats.unreadable import Unreadable
from paxoskv.check.model.model import BuiltInModel, ModelHistory
from paxoskv.check.model.notation import Notation, format_edn, printing_in
from paxoskv.check.model.tagging import is_tagged, tag_types
from paxoskv.check.model.values import MAPS, FrozenMap, Keyword, Symbol, Unquoted
from paxoskv.check.models import MultiRegister, accesses
from paxoskv.check.sentences import printable

_COLLECTIONS: Final = (tuple, list, frozenset, dict)
_REPLACED_TYPES: Final[dict[str, dict[type[str], type[str]]]] = {
    "jepsen-edn": {},
    "jepsen-log": {Symbol: Unquoted},
    # These can occur only in an initial value that is given in EDN.
    "jepsen-json": {Symbol: str, Keyword: str},
}


def find_notation(values: Iterable[Any], format: str) -> Notation:
    """The notation of a history in a Jepsen format, given all its parsed values."""
    spellings: dict[str, type[str] | None] = {}
    remaining = list(values)
    while remaining:
        value = remaining.pop()
        if isinstance(value, str):
            kind = _spelling(value, format)
            if spellings.setdefault(str(value), kind) is not kind:
                spellings[value] = None
        elif isinstance(value, _COLLECTIONS):
            remaining += value.items() if isinstance(value, dict) else value
    syntax: Final = "json" if format == "jepsen-json" else "edn"
    return Notation(syntax, {text: kind for text, kind in spellings.items() if kind is not str})


def _spelling(text: str, format: str) -> type[str]:
    kind = type(text)
    if kind is not str and kind is not Keyword:
        kind = next(each for each in (Keyword, Unquoted, Symbol, str) if isinstance(text, each))
    return _REPLACED_TYPES[format].get(kind, kind)


class ValueConverter:
    """Converts the parsed values of one history. Maps become FrozenMaps, and lists tuples."""

    def __init__(self, history: ModelHistory, format: str) -> None:
        self.ambiguities = 0
        """How often `for_model` has met something that the notation cannot print as it was written."""
        self._format = format
        self._spellings = history.notation.spellings
        self._is_strict = isinstance(history.model, BuiltInModel)

    def for_model(self, value: Any) -> Any:
        """The value that the model receives. Raises ValueError for text that was not UTF-8."""
        if value is None or type(value) is int:
            return value
        if isinstance(value, str):
            text = value.encode().decode()
            if self._spellings.get(text, str) is not None:
                return text
            self.ambiguities += 1
            return tag_types(self.as_written(value)) if self._is_strict else text
        # The parser tags the elements of a set, or the keys of a map, that Python would merge.
        if is_tagged(value):
            self.ambiguities += 1
            if not self._is_strict:
                value = _untag(value)
        return _convert_parts(value, self.for_model)

    def as_written(self, value: Any) -> Any:
        """The value with its keywords and symbols, for printing."""
        if isinstance(value, str):
            return value if is_tagged(value) else _spelling(value, self._format)(value)
        return _convert_parts(value, self.as_written)


def _convert_parts(value: Any, convert: Callable[[Any], Any]) -> Any:
    if not isinstance(value, _COLLECTIONS):
        return value
    parts = map(convert, value.items() if isinstance(value, MAPS) else value)
    if isinstance(value, dict):
        return FrozenMap(parts)
    return tuple(parts) if isinstance(value, list) else type(value)(parts)


def _untag(value: Any) -> Any:
    plain = next((each for each in (FrozenMap, frozenset, float) if isinstance(value, each)), bool)
    return plain(value)


def parse_initial(text: str | bytes) -> Any:
    """The value of `--initial`, which is EDN or JSON. Raises Unreadable."""
    text = _decode(text)
    try:
        return _parse(text.encode().decode())  # Rejects bytes that were not UTF-8.
    except Unreadable, ValueError, RecursionError:
        raise _malformed(text) from None


def apply_initial(history: ModelHistory, text: str | bytes, format: str) -> None:
    """Start every key from the value in `text`, which the notation must cover. Raises Unreadable or ModelError."""
    text = _decode(text)
    try:
        value = ValueConverter(history, format).for_model(parse_initial(text))
    except ValueError, RecursionError:
        raise _malformed(text) from None
    try:
        with printing_in(history.notation):
            history.set_initial(value)
    except ValueError as error:
        raise Unreadable(0, f"the initial value is {text[:60]}, but {error}") from None
    if type(history.model).validate is MultiRegister.validate and isinstance(value, FrozenMap):
        _warn_of_misnamed_registers(history, value)


def _decode(text: str | bytes) -> str:
    return text.decode(errors="surrogateescape") if isinstance(text, bytes) else text


def _malformed(text: str) -> Unreadable:
    return Unreadable(
        0, f"the initial value is {text[:60] or 'empty'}, expected one value in EDN or JSON: 1, [1 2] or {{:x 0}}"
    )


def _warn_of_misnamed_registers(history: ModelHistory, initial: FrozenMap) -> None:
    """Warn if the initial value has "x" where the history has :x, or "1" where it has 1."""
    used = {tag_types(register) for operation in history for _, register, _ in accesses(operation)}
    by_text = {str(register): register for register in used}
    for register in dict(initial):
        if tag_types(register) not in used and str(register) in by_text:
            given, meant = (format_edn(each, history.notation) for each in (register, by_text[str(register)]))
            history.warnings.append(printable(f"the initial value sets register {given}, but the history uses {meant}"))


def _parse(text: str) -> Any:
    # JSON comes first, because EDN would read {"x":1} as a map from "x" to the keyword :1.
    try:
        return from_json(json.loads(text), 0, 1)
    except ValueError:
        [value] = edn.parse(text)
    if type(value) is Symbol and value.startswith("{"):
        raise ValueError("the map has a key without a value")
    return value
