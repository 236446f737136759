"""Strict comparison of the values in a history.

To Python, `1`, `1.0` and `True` are equal, and so are the keyword :a and the string "a", or a map and the set of its
pairs. In a history they are different values. `tag_types` returns a value that compares accordingly.

A tagged value still equals the untagged one and has its hash. A subclass of a built-in model can therefore start from
`{("x", 0)}` and find the register :x, or look up an operation's argument in the state.
"""

import enum
import functools
from collections.abc import Collection
from typing import Any, Final

from paxoskv.check.model.values import FrozenMap, Keyword, Symbol, Unquoted, freeze

_UNAMBIGUOUS: Final = frozenset((int, type(None), bytes))
_PLAIN: Final = _UNAMBIGUOUS | {str}


class Boolean(enum.Enum):
    """A boolean that equals no number."""

    FALSE = False
    TRUE = True

    def __eq__(self, other: object) -> bool:
        return other is self or other is self._value_

    def __hash__(self) -> int:
        return hash(self._value_)

    def __bool__(self) -> bool:
        return self._value_

    def __repr__(self) -> str:
        return repr(self._value_)

    def __str__(self) -> str:
        return self.name.lower()


class _Float(float):
    """A float that equals no integer."""

    __slots__ = ()

    def __eq__(self, other: object) -> bool:
        return not isinstance(other, int) and float.__eq__(self, other)

    def __ne__(self, other: object) -> bool:
        return not self == other

    __hash__ = float.__hash__


class _Tagged:
    """Differs from every tagged value of another class. Subclasses take `__hash__` from their other base."""

    __slots__ = ()

    def __eq__(self, other: object) -> bool:
        return (type(other) is type(self) or not isinstance(other, _Tagged)) and super().__eq__(other)

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __hash__(self) -> int:
        raise NotImplementedError


class _String(_Tagged, str):
    __slots__ = ()
    __hash__ = str.__hash__


class _Symbol(_Tagged, Symbol):
    __slots__ = ()
    __hash__ = str.__hash__


class _Keyword(_Tagged, Keyword):
    __slots__ = ()
    __hash__ = str.__hash__


class _Set(_Tagged, frozenset[Any]):
    __slots__ = ()
    __hash__ = frozenset.__hash__


class _Map(_Tagged, FrozenMap):
    __slots__ = ()
    __hash__ = frozenset.__hash__


# Shared instances compare by identity inside collections, which avoids a call of `_Tagged.__eq__`.
_tag_keyword: Final = functools.lru_cache(maxsize=4096)(_Keyword)


def tag_types(value: Any, *, strings: bool = True) -> Any:
    """`value` in a form that equals another tagged value only if their types match at every depth.

    With `strings=False`, a plain `str` stays as it is, and matches a string, a keyword or a symbol.
    """
    kind = type(value)
    if kind in _UNAMBIGUOUS:
        return value
    if kind is Keyword:
        return _tag_keyword(value)
    if kind is str:
        return _String(value) if strings else value
    if kind is Unquoted:
        return _String(value)
    if kind is bool:
        return Boolean.TRUE if value else Boolean.FALSE
    if kind is Symbol:
        return _Symbol(value)
    if isinstance(value, float):
        return _Float(value) if value.is_integer() else value
    if not isinstance(value, tuple | frozenset) or isinstance(value, _Tagged):
        return value
    tag = tag_types if strings else tag_model_value
    if isinstance(value, FrozenMap):
        return _Map(map(tag, value.items()))
    return tuple(map(tag, value)) if isinstance(value, tuple) else _Set(map(tag, value))


def tag_model_value(value: Any) -> Any:
    """`tag_types` for a value that a model received. The reader has already tagged the strings that need it."""
    return value if type(value) in _PLAIN else tag_types(value, strings=False)


def tag_elements(values: Collection[Any]) -> frozenset[Any]:
    """The set of the `tag_model_value` of each value."""
    return frozenset(values if _PLAIN.issuperset(map(type, values)) else map(tag_model_value, values))


def is_tagged(value: object) -> bool:
    """Whether `tag_types` gave `value` its type."""
    return isinstance(value, (_Tagged, _Float, Boolean))


def is_same(first: Any, second: Any) -> bool:
    """Whether two parsed values are equal and have the same types at every depth."""
    if first != second:
        return False
    if type(first) is type(second) and isinstance(first, int | str):
        return True
    return first is second or bool(tag_types(freeze(first)) == tag_types(freeze(second)))
