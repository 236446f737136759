"""Result types of the client API."""

from typing import Any, Generic, NamedTuple, TypeVar

Value_co = TypeVar("Value_co", bound=bytes | None, covariant=True)


class Entry(NamedTuple):
    """A key's value and version; None and 0 when the key is absent."""

    value: bytes | None
    version: int


class Found(NamedTuple, Generic[Value_co]):
    """One scan result. The value is None with `keys_only`."""

    key: bytes
    value: Value_co
    version: int


class ActionResult(NamedTuple):
    """The result of one action of a transaction, and its key's version after that action.

    `value` is, by action: get, the value; swap, the previous value; incr, the new number; append, the new length;
    delete, expire and persist, whether the key existed. For the others it is None.
    """

    value: Any
    version: int


class Counter(NamedTuple):
    """The number after an increment, and the key's new version."""

    value: int
    version: int


class Appended(NamedTuple):
    """The value's length in bytes after an append, and the key's new version."""

    length: int
    version: int


class Swapped(NamedTuple):
    """The value that was replaced (None: there was none), and the key's new version."""

    old: bytes | None
    version: int
