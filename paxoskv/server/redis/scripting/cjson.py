"""`cjson.encode` and `cjson.decode`, with the default settings of Lua CJSON. Both raise ValueError."""

import json
import math
from typing import Any, Final

from lupa.lua51 import lua_type

_DEPTH_MAX: Final = 200
# An array is too sparse if it is longer than this and more than half empty.
_SPARSE_LENGTH: Final = 10


def encode(value: Any, depth: int = 1) -> bytes:
    """Return a Lua value as JSON."""
    if type(value) is bytes:
        quoted = json.dumps(value.decode("latin-1"), ensure_ascii=False).encode("latin-1")
        return quoted.replace(b"/", b"\\/").replace(b"\x7f", b"\\u007f")
    if type(value) is bool:
        return b"true" if value else b"false"
    if type(value) in (int, float):
        if not math.isfinite(value):
            raise ValueError("Cannot serialise number: must not be NaN or Inf")
        return b"%.14g" % value
    if value is None or lua_type(value) == "userdata":
        return b"null"
    if lua_type(value) != "table":
        raise ValueError(f"Cannot serialise {lua_type(value)}: type not supported")
    if depth > _DEPTH_MAX:
        raise ValueError(f"Cannot serialise, excessive nesting ({depth})")
    return _encode_table(dict(value.items()), depth + 1)


def _encode_table(fields: dict[Any, Any], depth: int) -> bytes:
    if fields and all(type(key) is int and key > 0 for key in fields):
        length = max(fields)
        if length > max(_SPARSE_LENGTH, 2 * len(fields)):
            raise ValueError("Cannot serialise table: excessively sparse array")
        return b"[%b]" % b",".join([encode(fields.get(index + 1), depth) for index in range(length)])
    return b"{%b}" % b",".join([_encode_key(key) + b":" + encode(item, depth) for key, item in fields.items()])


def _encode_key(key: object) -> bytes:
    if type(key) not in (bytes, int, float):
        raise ValueError(f"Cannot serialise {lua_type(key) or 'boolean'}: table key must be a number or string")
    return encode(key) if type(key) is bytes else b'"%b"' % encode(key)


def decode(lua: Any, text: bytes, null: object) -> object:
    """Return JSON as a Lua value. Bytes that are not UTF-8 pass through unchanged."""
    try:
        return _to_lua(lua, json.loads(text.decode(errors="surrogateescape"), parse_int=float, strict=False), null)
    except RecursionError:
        raise ValueError("Found too many nested data structures") from None


def _to_lua(lua: Any, value: object, null: object) -> object:
    if isinstance(value, str):
        return value.encode(errors="surrogateescape")
    if isinstance(value, list):
        return lua.table_from([_to_lua(lua, item, null) for item in value])
    if isinstance(value, dict):
        return lua.table_from({_to_lua(lua, key, null): _to_lua(lua, item, null) for key, item in value.items()})
    return null if value is None else value
