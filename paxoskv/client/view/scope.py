"""A view's prefix and codec, and the translation of keys, values and results that every part of it shares."""

import contextlib
from collections.abc import Buffer, Callable, Iterable, Mapping, Sized
from typing import Any, NamedTuple

from paxoskv.client import bulk
from paxoskv.client.arguments import Data, bytes_of, key_text
from paxoskv.client.mistakes import warns_if_compared_with_value
from paxoskv.client.results import Entry
from paxoskv.client.view.codecs import BytesCodec, Codec, MsgpackCodec
from paxoskv.core.errors import BadRequest, DecodeError, PaxosKVError


@warns_if_compared_with_value
class ViewEntry[V_co](NamedTuple):
    """A key's state in a `View`. Like an `Entry`, it is false if the key is absent.

    Attributes:
        value: The decoded value, or `None` if the key is absent.
        version: The version, or 0 if the key is absent.
    """

    value: V_co | None
    version: int

    def __bool__(self) -> bool:
        return self.version != 0


class ViewItem[V_co](NamedTuple):
    """One result of `View.scan()`, or one event of a `ViewWatch`.

    Attributes:
        key: The key, without the view's prefix. Bytes that are not UTF-8 appear as surrogates, which views accept.
        value: The decoded value. In an event, it is `None` if the key is absent.
        version: The version, or 0 if the key is absent.
    """

    key: str
    value: V_co
    version: int


def _name_of(key: Data, what: str) -> bytes:
    try:
        return key.encode(errors="surrogateescape") if isinstance(key, str) else bytes_of(key, what)
    except UnicodeEncodeError:
        return bytes_of(key, what)  # Raises the usual error.


class Scope[V]:
    """Does no I/O. Every `key` argument is relative to the prefix."""

    def __init__(self, prefix: Data, codec: Codec[V]) -> None:
        if isinstance(codec, type | str | bytes) or not (hasattr(codec, "encode") and hasattr(codec, "decode")):
            raise BadRequest(f"a codec is an object with encode and decode, such as JsonCodec(Order), not {codec!r}")
        self.prefix, self.codec = _name_of(prefix, "prefix"), codec

    def key(self, key: Data) -> bytes:
        """Return the stored key."""
        return self.prefix + _name_of(key, "key")

    def counter_key(self, key: Data) -> bytes:
        """Return the stored key for `incr`. Raises BadRequest."""
        if isinstance(self.codec, MsgpackCodec):  # It would read the counter b"1" as 49.
            raise BadRequest("counters are stored in decimal, which MsgpackCodec would misread; use JsonCodec(int)")
        return self.key(key)

    def optional_key(self, key: Data | None) -> bytes | None:
        """Return the stored key, or None for None."""
        return None if key is None else self.key(key)

    def keys(self, keys: Iterable[Data]) -> list[bytes]:
        """Return the stored keys."""
        return [self.key(key) for key in bulk.keys_of(keys)]

    def name(self, stored_key: bytes) -> str:
        """Return a stored key without the prefix."""
        return stored_key[len(self.prefix) :].decode(errors="surrogateescape")

    def encode(self, key: Data, value: V) -> bytes:
        """Return the bytes to store. Raises BadRequest."""
        try:
            if value is None:
                raise TypeError("None stands for an absent key; delete the key instead")
            data: object = self.codec.encode(value)
            if not isinstance(data, Buffer):
                raise TypeError(f"the codec must return bytes, not {type(data).__name__}")
            return bytes(memoryview(data))
        except Exception as error:
            raise BadRequest(f"the value for key {key_text(self.key(key))} cannot be encoded: {error}") from error

    def pairs(self, items: Mapping[Any, V] | Iterable[tuple[Data, V]]) -> list[tuple[bytes, bytes]]:
        """Return the stored keys and values. Raises BadRequest."""
        pairs = items.items() if isinstance(items, Mapping) else items
        return [(self.key(key), self.encode(key, value)) for key, value in pairs]

    def decode(self, stored_key: bytes, data: bytes | None) -> V | None:
        """Return the value, or None for an absent key. Raises DecodeError."""
        try:
            value = None if data is None else self.codec.decode(data)
            if value is None and data is not None:
                raise ValueError("it is null, which would look like an absent key")
            return value
        except Exception as error:
            message = f"the value of key {key_text(stored_key)} cannot be decoded: {error}"
            raise DecodeError(message, stored_key, data or b"") from error

    def deletable(self, prefix: Data, all_keys: bool) -> bytes:
        """Return the stored prefix for `delete_prefix`. Raises BadRequest."""
        if self.key(prefix) == self.prefix and all_keys is not True:
            raise BadRequest("an empty prefix would delete every key of the view; pass all_keys=True if you mean that")
        return self.key(prefix)

    def entry(self, stored_key: bytes, entry: Entry) -> ViewEntry[V]:
        """Decode a key's state. Raises DecodeError."""
        return ViewEntry(self.decode(stored_key, entry.value), entry.version)

    def entry_or_error(self, stored_key: bytes, entry: Entry | PaxosKVError) -> ViewEntry[V] | PaxosKVError:
        """Decode one result of `get_many`."""
        try:
            return entry if isinstance(entry, PaxosKVError) else self.entry(stored_key, entry)
        except DecodeError as error:
            return error

    def item(self, found: tuple[bytes, bytes | None, int]) -> ViewItem[Any]:
        """Decode a result of a scan, or an event. Raises DecodeError."""
        stored_key, data, version = found
        return ViewItem(self.name(stored_key), self.decode(stored_key, data), version)


class Updater[V]:
    """Keeps the value that the function last returned, because decoding it again could fail after the write."""

    def __init__(self, scope: Scope[V], key: Data, function: Callable[[V | None], V | None]) -> None:
        self._scope, self._key, self._function = scope, key, function
        self._value: V | None = None

    def __call__(self, data: bytes | None) -> bytes | None:
        argument = self._scope.decode(self._scope.key(self._key), data)
        self._value = self._function(argument)
        if self._value is not None:
            return self._scope.encode(self._key, self._value)
        if data is not None and argument is not None and self._has_unsaved_change(argument, data):
            raise BadRequest(
                "the function given to update() changed its argument but returned None, which would delete the key; "
                "return the changed value to store it, or leave the argument unchanged to delete the key"
            )
        return None

    def _has_unsaved_change(self, argument: V, data: bytes) -> bool:
        """Whether `argument`, which was decoded from `data`, is known to be changed and not empty."""
        if isinstance(argument, Sized) and len(argument) == 0:
            return False
        original, again = self._scope.codec.decode(data), self._scope.codec.decode(data)
        return self._differ(argument, original) and not self._differ(again, original)

    def _differ(self, one: V, other: V) -> bool:
        """Neither comparison is enough alone: a class may lack `==`, and encrypting never gives the same bytes."""
        with contextlib.suppress(Exception):
            if one == other:
                return False
        with contextlib.suppress(Exception):
            return self._scope.codec.encode(one) != self._scope.codec.encode(other)
        return True

    def entry(self, written: Entry) -> ViewEntry[V]:
        """Return the result of the update."""
        codec: object = self._scope.codec
        if isinstance(codec, BytesCodec):  # The function may have returned a str or an int.
            return self._scope.entry(self._scope.key(self._key), written)
        return ViewEntry(self._value, written.version)
