"""Checksums of the frames between nodes. TCP's own checksum is weak, and every proxy on the way computes it anew.

    Sealed    length | [*fields, seal]                The first frame in each direction: a handshake or a refusal
    Checked   length | CRC-32 | length | body         Every later frame

Releases up to 0.4.0 have no checksums. They ignore the extra field, so they can read why they are refused. The seal is
a fixed mark and the CRC-32 of the bytes before it. Either half shows that the frame was sealed, so damage to one cannot
make the frame pass as such a release's. With a damaged length, it is not valid msgpack, or the handshake times out.

A checked frame wraps a plain one, and so states its length twice. The two are compared as soon as they arrive, because
a length that has grown would otherwise keep the reader waiting for bytes that were never sent.
"""

from struct import Struct
from typing import Any, Final
from zlib import crc32

from paxoskv.core.errors import ProtocolError
from paxoskv.wire import framing

MISMATCH: Final = "a frame was damaged in transit; check the network between the two nodes"

_MARK: Final = b"\xc1crc-32\xc1"
_CRC_BYTES: Final = 4
_SEAL_BYTES: Final = len(_MARK) + _CRC_BYTES
_EXTRA_BYTES: Final = _CRC_BYTES + framing.LENGTH_BYTES
_HEADER_BYTES: Final = framing.LENGTH_BYTES + _EXTRA_BYTES
_pack_prefix: Final = Struct(">II").pack
_unpack_header: Final = Struct(">III").unpack_from


class CorruptFrame(ProtocolError):
    """A frame differs from what its sender wrote."""


def pack_sealed(fields: tuple[Any, ...]) -> bytes:
    """Encode the first frame of a connection."""
    start = framing.pack((*fields, bytes(_SEAL_BYTES)))[:-_SEAL_BYTES]
    return start + _MARK + crc32(start[framing.LENGTH_BYTES :]).to_bytes(_CRC_BYTES)


def unpack_sealed(body: bytes) -> tuple[Any, ...]:
    """Decode a body without its seal, which an earlier release does not send. Raises ProtocolError or CorruptFrame."""
    has_mark = body[-_SEAL_BYTES:-_CRC_BYTES] == _MARK
    has_checksum = len(body) > _SEAL_BYTES and body[-_CRC_BYTES:] == crc32(body[:-_SEAL_BYTES]).to_bytes(_CRC_BYTES)
    if has_mark != has_checksum:
        raise CorruptFrame(MISMATCH)
    fields = framing.unpack(body)
    return fields[:-1] if has_mark and len(fields) > 1 else fields


def add_checksum(frame: bytes) -> bytes:
    """Turn a plain frame into a checked one."""
    return _pack_prefix(len(frame) + _CRC_BYTES, crc32(frame[framing.LENGTH_BYTES :])) + frame


class CheckedFrameBuffer:
    """Splits a stream of checked frames into their bodies."""

    __slots__ = ("_buffer", "_frame_bytes_max", "_needed_bytes")

    def __init__(self, frame_bytes_max: int) -> None:
        self._frame_bytes_max = frame_bytes_max
        self._buffer = bytearray()
        self._needed_bytes = 0
        """The size at which the partial frame has its header, or after that its body."""

    def feed(self, data: bytes) -> list[bytes]:
        """Return the bodies that `data` completes. Raises CorruptFrame, or ProtocolError for an invalid length."""
        if buffer := self._buffer:
            buffer += data
            if len(buffer) < self._needed_bytes:
                return []
            data = bytes(buffer)
            buffer.clear()
        bodies: list[bytes] = []
        position, size = 0, len(data)
        while (end := position + _HEADER_BYTES) <= size:
            outer_length, checksum, length = _unpack_header(data, position)
            if outer_length != length + _EXTRA_BYTES:
                raise CorruptFrame(MISMATCH)
            if not 0 < length <= self._frame_bytes_max:
                raise ProtocolError(f"a frame of {length} bytes; the limit is {self._frame_bytes_max}")
            start, end = end, end + length
            if end > size:
                break
            body = data[start:end]
            if crc32(body) != checksum:
                raise CorruptFrame(MISMATCH)
            bodies.append(body)
            if end == size:
                return bodies
            position = end
        buffer += data[position:]
        self._needed_bytes = end - position
        return bodies


class FirstFrame:
    """Cuts the first frame off a stream, since it decides how the rest is read."""

    def __init__(self, frame_bytes_max: int) -> None:
        self._frames = framing.FrameBuffer(frame_bytes_max)

    def feed(self, data: bytes) -> tuple[tuple[Any, ...], bytes]:
        """Return the frame's fields and the bytes after it, both empty until it is complete. Raises ProtocolError."""
        frames = self._frames
        while data:
            missing = framing.LENGTH_BYTES + frames.expected_bytes() - len(frames)
            bodies, data = frames.feed(data[:missing]), data[missing:]
            if bodies:
                return unpack_sealed(bodies[0]), data
        return (), b""

    @property
    def is_partial(self) -> bool:
        """Whether the frame has begun but not ended."""
        return len(self._frames) > 0
