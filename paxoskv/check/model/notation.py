"""Prints the values of a model's history as its input wrote them: in EDN, JSON or Python.

A model's `describe_state` is given only the state, so the notation is a context variable and not an argument.
"""

import contextlib
import itertools
import json
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, Final, Literal, NamedTuple

from paxoskv.check.model.tagging import Boolean
from paxoskv.check.model.values import MAPS, Keyword, Symbol, Unquoted

_ITEMS_MAX: Final = 20
_DEPTH_MAX: Final = 6
_CHARACTERS_MAX: Final = 120


@dataclass(frozen=True, slots=True, eq=False)
class Notation:
    """How one history writes its values."""

    syntax: Literal["python", "edn", "json"]
    spellings: Mapping[str, type[str] | None] = field(default_factory=dict)
    """A model gets keywords and symbols as strings. This has the type of each, or None if the history writes the same
    text in several ways."""

    def restricted_to(self, values: Iterable[Any]) -> Notation:
        """The notation with only the spellings of the strings in `values`, at any depth."""
        spellings, remaining = {}, list(values)
        while remaining:
            value = remaining.pop()
            if isinstance(value, str) and (text := str(value)) in self.spellings:
                spellings[text] = self.spellings[text]
            elif isinstance(value, tuple | frozenset):
                remaining += value
        return Notation(self.syntax, spellings)


PYTHON: Final = Notation("python")


class _Syntax(NamedTuple):
    constants: dict[bool | None, str]
    between_items: str
    after_key: str
    set_brackets: tuple[str, str]


_SYNTAXES: Final[dict[str, _Syntax]] = {
    "python": _Syntax({None: "None", True: "True", False: "False"}, ", ", ": ", ("{", "}")),
    "edn": _Syntax({None: "nil", True: "true", False: "false"}, " ", " ", ("#{", "}")),
    "json": _Syntax({None: "null", True: "true", False: "false"}, ", ", ": ", ("[", "]")),
}
_current: Final[ContextVar[Notation]] = ContextVar("notation", default=PYTHON)


@contextlib.contextmanager
def printing_in(notation: Notation) -> Iterator[None]:
    """Make `abbreviate` use `notation` inside the block."""
    token = _current.set(notation)
    try:
        yield
    finally:
        _current.reset(token)


def abbreviate(value: object) -> str:
    """`value` in the current notation, with long strings and collections shortened."""
    return _Printer(_current.get(), shorten=True).format(value, 0)


def format_edn(value: object, notation: Notation) -> str:
    """The whole of `value`, from a history in `notation`, as valid EDN."""
    spellings = {text: kind for text, kind in notation.spellings.items() if kind is not Unquoted}
    return _Printer(Notation("edn", spellings), shorten=False).format(value, 0)


def in_order(values: Collection[Any]) -> list[Any]:
    """`values` sorted, by their text if they cannot be compared."""
    try:
        return sorted(values)
    except TypeError:
        return sorted(values, key=repr)


class _Printer:
    def __init__(self, notation: Notation, *, shorten: bool) -> None:
        self._notation = notation.syntax
        self._spellings = notation.spellings
        self._syntax = _SYNTAXES[notation.syntax]
        self._shorten = shorten

    def format(self, value: Any, depth: int) -> str:
        syntax, is_python = self._syntax, self._notation == "python"
        if value is None or isinstance(value, bool | Boolean):
            return syntax.constants[None if value is None else bool(value)]
        if isinstance(value, MAPS):
            pairs = (syntax.after_key.join(self.format(each, depth + 1) for each in pair) for pair in value.items())
            return "{" + self._join(pairs, len(value), ", ", depth) + "}"
        if isinstance(value, set | frozenset):
            opening, closing = syntax.set_brackets
            return "set()" if is_python and not value else opening + self._elements(in_order(value), depth) + closing
        # A named tuple says more in its own repr.
        if type(value) in (tuple, list):
            elements = self._elements(value, depth)
            if is_python and isinstance(value, tuple):
                return f"({elements},)" if len(value) == 1 else f"({elements})"
            return f"[{elements}]"
        text = self._format_scalar(value)
        half = _CHARACTERS_MAX // 2
        return f"{text[:half]}...{text[-half:]}" if self._shorten and len(text) > _CHARACTERS_MAX else text

    def _format_scalar(self, value: object) -> str:
        if isinstance(value, str) and not isinstance(value, Symbol) and (kind := self._spellings.get(value)):
            value = kind(value)
        if isinstance(value, Symbol) and self._notation == "edn":
            return f":{value}" if isinstance(value, Keyword) else str(value)
        if isinstance(value, str) and self._notation != "python":
            return json.dumps(value, ensure_ascii=not value.isprintable())
        try:
            # The default repr has the module's name, which for a model file is long and meaningless.
            return repr(value).replace(f"<{type(value).__module__}.", "<", 1)
        except Exception, SystemExit:  # A faulty __repr__ must not hide the message that the value is part of.
            return f"<{type(value).__name__} object>"

    def _elements(self, values: Collection[Any], depth: int) -> str:
        texts = (self.format(each, depth + 1) for each in values)
        return self._join(texts, len(values), self._syntax.between_items, depth)

    def _join(self, texts: Iterable[str], count: int, separator: str, depth: int) -> str:
        if self._shorten and count and depth >= _DEPTH_MAX:
            return "..."
        if self._shorten and count > _ITEMS_MAX:
            texts = [*itertools.islice(texts, _ITEMS_MAX), f"... {count - _ITEMS_MAX:,} more"]
        return separator.join(texts)
