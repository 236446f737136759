"""The values of a history that Python has no type for: keywords, symbols and immutable maps.

They compare as their base types do, so a model can write "read" for :read. `tagging` provides strict comparison.
"""

from collections.abc import ItemsView, Iterable, KeysView, Mapping, ValuesView
from typing import Any, Final, Self


class Symbol(str):
    """An EDN symbol."""

    __slots__ = ()


class Keyword(Symbol):
    """An EDN keyword, without its colon."""

    __slots__ = ()


class Unquoted(Symbol):
    """A bare word in a log. Logs print some strings without quotes, so it counts as a string."""

    __slots__ = ()


class FrozenMap(frozenset[tuple[Any, Any]]):
    """An immutable, hashable map, for use in the states of a `Model`. Maps in a Jepsen history are read as this type.

    Create one from a mapping or from pairs, as in `FrozenMap({"a": 1})`. Its keys and values must be hashable. To
    change it, copy it with `dict(map)` and build a new one.

    It supports `map[key]` and `key in map`, and equals a dict with the same contents. Unlike a dict, it is a frozenset
    of `(key, value)` pairs, so **iterating over it yields pairs**.
    """

    __slots__ = ("_dict",)
    _dict: dict[Any, Any]

    def __new__(cls, items: Mapping[Any, Any] | Iterable[tuple[Any, Any]] = ()) -> Self:
        contents = dict(items)
        self = super().__new__(cls, contents.items())
        self._dict = contents
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._dict,)

    def __getitem__(self, key: Any) -> Any:
        return self._dict[key]

    def __contains__(self, key_or_pair: object) -> bool:
        return super().__contains__(key_or_pair) or (not isinstance(key_or_pair, set) and key_or_pair in self._dict)

    def __eq__(self, other: object) -> bool:
        return _maps_match(self, other) if isinstance(other, dict) else frozenset.__eq__(self, other)

    def __ne__(self, other: object) -> bool:
        return not self == other

    __hash__ = frozenset.__hash__

    def __repr__(self) -> str:
        return repr(self._dict)

    def get(self, key: Any, default: Any = None) -> Any:
        """Look up a key that may be missing.

        Args:
            key: The key.
            default: What to return if the map has no such key.

        Returns:
            The key's value, or `default`.
        """
        return self._dict.get(key, default)

    def keys(self) -> KeysView[Any]:
        """Return the keys, in their original order."""
        return self._dict.keys()

    def values(self) -> ValuesView[Any]:
        """Return the values, in their original order."""
        return self._dict.values()

    def items(self) -> ItemsView[Any, Any]:
        """Return the `(key, value)` pairs, in their original order."""
        return self._dict.items()


SEQUENCES: Final = (tuple, list)
MAPS: Final = (FrozenMap, dict)
NESTED: Final = (*SEQUENCES, *MAPS)
"""The types for which `matches` is more than `==`."""


def freeze(value: Any) -> Any:
    """Make a value hashable: convert lists to tuples, sets to frozensets and dicts to FrozenMaps, at any depth."""
    if isinstance(value, dict):
        return FrozenMap({key: freeze(inner) for key, inner in value.items()})
    if type(value) in SEQUENCES:
        return tuple(map(freeze, value))
    return frozenset(value) if isinstance(value, set) else value


def matches(first: Any, second: Any) -> bool:
    """Like `==`, but a list also equals a tuple with the same elements, at any depth."""
    if isinstance(first, SEQUENCES) and isinstance(second, SEQUENCES):
        if len(first) != len(second):
            return False
        # This loop rejects most steps of a search, and `all()` would take several times as long.
        for index, one in enumerate(first):
            other = second[index]
            if one != other and one is not other and not (isinstance(one, NESTED) and matches(one, other)):
                return False
        return True
    if isinstance(first, MAPS) and isinstance(second, MAPS):
        return _maps_match(first, second)
    return first is second or bool(first == second)


def _maps_match(first: FrozenMap | dict[Any, Any], second: FrozenMap | dict[Any, Any]) -> bool:
    return first.keys() == second.keys() and all(matches(value, second[key]) for key, value in first.items())
