"""Result types of the client API."""

from typing import Any, NamedTuple

from paxoskv.client.mistakes import warns_if_compared_with_value


@warns_if_compared_with_value
class Entry(NamedTuple):
    """A key's state.

    An entry never equals a value: `kv.get(key) == b"hello"` is false, and gives a `RuntimeWarning`. Compare
    `entry.value`, which is `bytes` even if a `str` was written.

    An entry is false if the key is absent, and true even if the value is empty.

    Attributes:
        value: The value, or `None` if the key is absent.
        version: The version, or 0 if the key is absent.
    """

    value: bytes | None
    version: int

    def __bool__(self) -> bool:
        return self.value is not None


class Found[Value_co: bytes | None](NamedTuple):
    """One result of `Client.scan()`.

    Attributes:
        key: The key.
        value: The value as `bytes`, or `None` in a scan with `keys_only`.
        version: The key's version.
    """

    key: bytes
    value: Value_co
    version: int


@warns_if_compared_with_value
class ActionResult(NamedTuple):
    """The result of one action of an `Atomic` transaction.

    Attributes:
        value: For get, the value, and for swap, the previous value, or `None` if the key was absent. For incr, the new
            number. For append, the new length. For delete, expire and persist, whether the key existed. For put, cas
            and checks, `None`.
        version: The key's version after this action, or 0 if it is absent then.
    """

    value: Any
    version: int


@warns_if_compared_with_value
class Counter(NamedTuple):
    """The result of `Client.incr()`.

    Attributes:
        value: The number after the increment.
        version: The key's new version.
    """

    value: int
    version: int


@warns_if_compared_with_value
class Appended(NamedTuple):
    """The result of `Client.append()`.

    Attributes:
        length: The value's new length in bytes.
        version: The key's new version.
    """

    length: int
    version: int


@warns_if_compared_with_value
class Swapped(NamedTuple):
    """The result of `Client.swap()`.

    Attributes:
        old: The value that was replaced, or `None` if the key was absent.
        version: The key's new version.
    """

    old: bytes | None
    version: int
