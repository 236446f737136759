"""Encodes engine messages as msgpack arrays whose first element is a type tag."""

from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from paxoskv.core.errors import ProtocolError
from paxoskv.wire import framing
from paxoskv.wire.peer import Codec

Steps = Mapping[type, Callable[[Any], Any]]


def make_codec(kinds: Any, shared: type, leaving: Steps, arriving: Steps) -> Codec[Any]:
    """Build a codec for `kinds`, a union of tagged `Fields`.

    `leaving` converts some types before encoding. `arriving` converts or validates some after decoding, and may raise
    ValueError. A `shared` message goes to all peers and the journal, so its bytes are cached in `encoded`.
    """
    pack = framing.encode
    unpack = msgspec.msgpack.Decoder(kinds).decode

    def encode(message: Any) -> bytes:
        kind = type(message)
        if kind is shared and message.encoded:
            kept: bytes = message.encoded
            return kept
        encoded = pack(leaving[kind](message) if kind in leaving else message)
        if kind is shared:
            message.encoded = encoded
        return encoded

    def decode(encoded: bytes) -> Any:
        try:
            message = unpack(encoded)
            kind = type(message)
            if kind in arriving:
                message = arriving[kind](message)
                kind = type(message)
        except framing.MALFORMED as error:
            raise ProtocolError(f"malformed peer message: {error}") from error
        if kind is shared:
            message.encoded = encoded
        return message

    return Codec(encode, decode, shared)
