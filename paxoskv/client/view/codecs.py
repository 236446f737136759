"""Conversions between an application's values and stored bytes."""

from collections.abc import Buffer
from typing import Any, NoReturn, Protocol, overload

import msgspec

from paxoskv.client.arguments import Value, value_of


class Codec[V](Protocol):
    """Converts the values of a `View`. Any object with these two methods is a codec."""

    def encode(self, value: V, /) -> bytes:
        """Return the bytes to store. The view turns any exception into `BadRequest`.

        Args:
            value: The application's value, which is never `None`.
        """

    def decode(self, data: bytes, /) -> V:
        """Return the value of stored bytes. The view turns any exception into `DecodeError`.

        Args:
            data: The stored bytes.
        """


class BytesCodec:
    """Stores values as the client does, and reads bytes."""

    def encode(self, value: Value | Buffer, /) -> bytes:
        """See `Codec.encode`."""
        return bytes(memoryview(value)) if isinstance(value, Buffer) else value_of(value)

    def decode(self, data: bytes, /) -> bytes:
        """See `Codec.decode`."""
        return data


class TextCodec:
    """Stores `str` as UTF-8."""

    def encode(self, value: str, /) -> bytes:
        """See `Codec.encode`."""
        if not isinstance(value, str):
            raise TypeError(f"expected str, got {type(value).__name__}")
        return value.encode()

    def decode(self, data: bytes, /) -> str:
        """See `Codec.decode`."""
        return data.decode()


def _refuse(value: object) -> NoReturn:
    raise TypeError(f"msgspec does not support {type(value).__name__}; use a dataclass, or write a codec of your own")


class _MsgspecCodec[V]:
    def __init__(self, encoder: Any, decoder: Any) -> None:
        self._encode, self._decode, self._is_typed = encoder.encode, decoder.decode, decoder.type is not Any

    def encode(self, value: V, /) -> bytes:
        """See `Codec.encode`."""
        data: bytes = self._encode(value)
        if data == b"null":
            raise ValueError("JSON has no infinity or NaN")
        if self._is_typed:
            self._decode(data)  # The encoder takes any type, and would store a value that no reader can decode.
        return data

    def decode(self, data: bytes, /) -> V:
        """See `Codec.decode`."""
        value: V = self._decode(data)
        return value


class JsonCodec[V](_MsgspecCodec[V]):
    """Stores values as JSON, with msgspec. A value that does not fit the type is refused when it is written or read.

    Args:
        type: The values' type, such as a dataclass, a `msgspec.Struct` or `list[int]`. By default it is any JSON value.
    """

    @overload
    def __init__(self, type: type[V]) -> None: ...

    @overload
    def __init__(self: JsonCodec[Any], type: Any = Any) -> None: ...

    def __init__(self, type: Any = Any) -> None:
        super().__init__(msgspec.json.Encoder(enc_hook=_refuse), msgspec.json.Decoder(type))


class MsgpackCodec[V](_MsgspecCodec[V]):
    """Like `JsonCodec`, but stores MessagePack, which is smaller. `View.incr()` refuses it.

    Args:
        type: The values' type. By default it is any MessagePack value.
    """

    @overload
    def __init__(self, type: type[V]) -> None: ...

    @overload
    def __init__(self: MsgpackCodec[Any], type: Any = Any) -> None: ...

    def __init__(self, type: Any = Any) -> None:
        super().__init__(msgspec.msgpack.Encoder(enc_hook=_refuse), msgspec.msgpack.Decoder(type))
