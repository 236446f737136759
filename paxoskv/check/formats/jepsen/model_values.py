"""Converts parsed values to the hashable ones that a `Model` receives, and reads an initial value."""

import json
from typing import Any, Final

from paxoskv.check.formats import edn
from paxoskv.check.formats.unreadable import Unreadable
from paxoskv.check.model import BuiltInModel, ModelHistory
from paxoskv.check.models import MultiRegister, accesses
from paxoskv.check.notation import Notation, format_edn, printing_in
from paxoskv.check.sentences import printable
from paxoskv.check.tagging import tag_types
from paxoskv.check.values import MAPS, FrozenMap, Keyword, Symbol, Unquoted

_REPLACED_TYPES: Final[dict[str, dict[type, type]]] = {
    "jepsen-edn": {},
    "jepsen-log": {Symbol: Unquoted},
    # These can occur only in an initial value that is given in EDN.
    "jepsen-json": {Symbol: str, Keyword: str},
}


def notation_of(format: str) -> Notation:
    """The notation of the values in a Jepsen format."""
    return "json" if format == "jepsen-json" else "edn"


def to_model_value(value: Any, format: str) -> Any:
    """Convert maps to FrozenMaps and lists to tuples. Raises ValueError for text that was not UTF-8."""
    if isinstance(value, str):
        value.encode()
        replacement = _REPLACED_TYPES[format].get(type(value))
        return value if replacement is None else replacement(value)
    if not isinstance(value, tuple | list | frozenset | dict):
        return value
    parts = [to_model_value(each, format) for each in (value.items() if isinstance(value, MAPS) else value)]
    if isinstance(value, dict):
        return FrozenMap(parts)
    return tuple(parts) if isinstance(value, list) else type(value)(parts)


def apply_initial(history: ModelHistory, text: str | bytes, format: str) -> None:
    """Start every key from the value in `text`, which is EDN or JSON. Raises Unreadable or ModelError."""
    if isinstance(text, bytes):
        text = text.decode(errors="surrogateescape")
    try:
        value = to_model_value(_parse(text), format)
    except (Unreadable, ValueError, RecursionError):
        raise Unreadable(
            0, f"the initial value is {text[:60] or 'empty'}, expected one value in EDN or JSON: 1, [1 2] or {{:x 0}}"
        ) from None
    try:
        with printing_in(notation_of(format)):
            history.set_initial(tag_types(value) if isinstance(history.model, BuiltInModel) else value)
    except ValueError as error:
        raise Unreadable(0, f"the initial value is {text[:60]}, but {error}") from None
    if type(history.model).validate is MultiRegister.validate and isinstance(value, FrozenMap):
        _warn_of_misnamed_registers(history, value)


def _warn_of_misnamed_registers(history: ModelHistory, initial: FrozenMap) -> None:
    """Warn if the initial value has "x" where the history has :x, or "1" where it has 1."""
    used = {tag_types(register) for operation in history for _, register, _ in accesses(operation)}
    by_text = {str(register): register for register in used}
    for register in dict(initial):
        if tag_types(register) not in used and str(register) in by_text:
            given, meant = format_edn(register), format_edn(by_text[str(register)])
            history.warnings.append(printable(f"the initial value sets register {given}, but the history uses {meant}"))


def _parse(text: str) -> Any:
    # JSON comes first, because EDN would read {"x":1} as a map from "x" to the keyword :1.
    try:
        return json.loads(text)
    except ValueError:
        [value] = edn.parse(text)
    if type(value) is Symbol and value.startswith("{"):
        raise ValueError("the map has a key without a value")
    return value
