"""Redis' conversions between replies and Lua values."""

from collections.abc import Callable
from io import BytesIO
from typing import Any, Final

from lupa.lua51 import lua_type

from paxoskv.core.numbers import INTEGER_MAX, INTEGER_MIN

_ONE_LINE: Final = bytes.maketrans(b"\r\n", b"  ")
_CHUNK_BYTES: Final = 1024 * 1024
_REUSED_BYTES_MIN: Final = 4096


class ReplyTooLarge(Exception):
    """A reply would exceed its buffer's limit."""


class ReplyBuffer:
    """Collects a reply, and refuses each part that would exceed the limit before copying it."""

    def __init__(self, bytes_max: int) -> None:
        self.room = bytes_max
        self.data = BytesIO()

    def write(self, part: bytes) -> None:
        """Append encoded bytes. Raises ReplyTooLarge."""
        self.room -= len(part)
        if self.room < 0:
            raise ReplyTooLarge
        self.data.write(part)

    def write_integer(self, number: float) -> None:
        """Append a number, converted as C does from double to a 64-bit integer."""
        self.write(b":%d\r\n" % (int(number) if INTEGER_MIN <= number <= INTEGER_MAX else INTEGER_MIN))

    def write_line(self, kind: bytes, *texts: bytes) -> None:
        """Append a reply that is one line, such as an error. As in C, a text ends at its first NUL."""
        self.write(kind)
        for text in texts:
            end = text.find(0) if 0 in text else len(text)
            for start in range(0, end, _CHUNK_BYTES):
                self.write(text[start : min(start + _CHUNK_BYTES, end)].translate(_ONE_LINE))
        self.write(b"\r\n")

    def write_bulk(self, text: bytes, kind: bytes = b"$", prefix: bytes = b"") -> None:
        """Append a string with its length."""
        self.write(b"%b%d\r\n%b" % (kind, len(prefix) + len(text), prefix))
        self.write(text)
        self.write(b"\r\n")

    def repeat(self, start: int, end: int) -> None:
        """Append a copy of earlier bytes."""
        for at in range(start, end, _CHUNK_BYTES):
            self.write(bytes(self.data.getbuffer()[at : min(at + _CHUNK_BYTES, end)]))


def decode(lua: Any, reply: BytesIO) -> object:
    """Read one RESP2 reply as a Lua value."""
    kind, text = reply.read(1), reply.readline()[:-2]
    if kind in b"+-":
        return lua.table_from({b"ok" if kind == b"+" else b"err": text})
    number = int(text)
    if kind == b":":
        return float(number)
    if number < 0:
        return False
    if kind == b"$":
        value = reply.read(number)
        reply.read(2)
        return value
    items = lua.table()
    for index in range(1, number + 1):
        items[index] = decode(lua, reply)
    return items


class Encoder:
    """Encodes a script's return value.

    Python copies each Lua string that it reads, and a table can refer to one string or table any number of times. The
    encoder therefore holds one string at a time, and copies the encoding of a large table that it meets again.
    """

    def __init__(self, out: ReplyBuffer, protocol: int, unwrap: Callable[[Any], tuple[bytes, bytes, Any, Any]]) -> None:
        """`unwrap` is the function of that name in reply.lua."""
        self._out = out
        self._is_resp2 = protocol == 2
        self._unwrap = unwrap
        self._spans: dict[bytes, tuple[int, int]] = {}

    def write(self, value: Any) -> None:
        """Append a value. Raises ReplyTooLarge, or RecursionError for a cycle."""
        out = self._out
        if type(value) is bytes:
            out.write_bulk(value)
        elif value is True or type(value) in (int, float):
            out.write_integer(value)
        elif lua_type(value) == "table":
            self._write_table(*self._unwrap(value))
        else:
            out.write(b"$-1\r\n" if self._is_resp2 else b"_\r\n")

    def _write_table(self, address: bytes, kind: bytes, content: Any, detail: Any) -> None:
        out = self._out
        start = out.data.tell()
        if address in self._spans:
            out.repeat(*self._spans[address])
        elif kind in b"*~%":
            is_map = kind == b"%" and not self._is_resp2
            out.write(b"%b%d\r\n" % (b"*" if self._is_resp2 else kind, detail // 2 if is_map else detail))
            for index in range(1, detail + 1):
                self.write(content[index])
        elif kind in b"+-":
            out.write_line(kind, content)
        elif self._is_resp2:
            out.write_bulk(content)
        elif kind == b"=":
            out.write_bulk(content, kind, detail.partition(b"\0")[0].ljust(3) + b":")
        else:
            out.write_line(kind, content)
        if out.data.tell() - start >= _REUSED_BYTES_MIN:
            self._spans[address] = start, out.data.tell()
