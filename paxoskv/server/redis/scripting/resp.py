"""Redis' conversions between replies and Lua values."""

from io import BytesIO
from typing import Any

from lupa.lua51 import lua_type

from paxoskv.core.numbers import INTEGER_MAX, INTEGER_MIN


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
        return reply.read(number + 2)[:-2]
    return lua.table_from([decode(lua, reply) for _ in range(number)])


def line(kind: bytes, text: bytes) -> bytes:
    """Encode a status or error, which must not contain line breaks."""
    return kind + text.partition(b"\0")[0].replace(b"\r", b" ").replace(b"\n", b" ") + b"\r\n"


def encode(value: Any, protocol: int) -> bytes:
    """Encode a script's return value."""
    if type(value) is bytes:
        return b"$%d\r\n%b\r\n" % (len(value), value)
    if value is True or type(value) in (int, float):
        return b":%d\r\n" % (int(value) if INTEGER_MIN <= value <= INTEGER_MAX else INTEGER_MIN)
    if lua_type(value) == "table":
        # Iteration runs no metamethods, so no script code runs outside the limits.
        return _encode_table({key: item for key, item in value.items() if key is not True}, protocol)
    return b"$-1\r\n" if protocol == 2 else b"_\r\n"


def _encode_table(fields: dict[object, Any], protocol: int) -> bytes:
    for name, kind in ((b"err", b"-"), (b"ok", b"+")):
        if type(fields.get(name)) is bytes:
            return line(kind, fields[name])
    if type(fields.get(b"double")) in (int, float):
        text = b"%.17g" % fields[b"double"]
        return encode(text, protocol) if protocol == 2 else line(b",", text)
    if lua_type(fields.get(b"map")) == "table":
        items = [each for pair in fields[b"map"].items() for each in pair]
        header = b"*%d" % len(items) if protocol == 2 else b"%%%d" % (len(items) // 2)
    elif lua_type(fields.get(b"set")) == "table":
        items = list(fields[b"set"])
        header = (b"*%d" if protocol == 2 else b"~%d") % len(items)
    else:
        items = []
        while len(items) + 1 in fields:
            items.append(fields[len(items) + 1])
        header = b"*%d" % len(items)
    return b"".join([header, b"\r\n", *[encode(item, protocol) for item in items]])
