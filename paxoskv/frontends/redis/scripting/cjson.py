"""`cjson.decode`, and the escaping of long strings for cjson.lua, with the answers of Redis' Lua CJSON.

Python's parser reads the documents on which it agrees with Lua CJSON, if their Python objects fit in the memory that
the script has left. `_Parser` reads the others straight into Lua tables, and words every error.
"""

import json
import re
from contextlib import suppress
from io import BytesIO
from typing import Any, Final, NoReturn

_DEPTH_MAX: Final = 1000
_CHUNK_BYTES: Final = 64 * 1024
_RAW: Final = "surrogateescape"
"""Passes bytes that are not UTF-8 through unchanged."""
_DECODER: Final = json.JSONDecoder(parse_int=float, strict=False)
_OBJECT_BYTES: Final = {b"{": 192, b"[": 80, b",": 40, b'"': 32}
"""The size of the Python objects for which each of these characters can stand."""

_HIGH: Final = rb"\\u[dD][89abAB][0-9a-fA-F]{2}"
_LOW: Final = rb"\\u[dD][c-fC-F][0-9a-fA-F]{2}"
_LONE_SURROGATE: Final = re.compile(rb"%b(?!%b)|%b(?<!%b%b)" % (_HIGH, _LOW, _LOW, _HIGH, _LOW))
_STRING_CHUNK: Final = re.compile(
    rb'(?:[^"\\\0]{1,256}|\\["\\/bfnrt]|\\u(?![dD][89a-fA-F])[0-9a-fA-F]{4}|%b%b){0,1024}' % (_HIGH, _LOW)
)
# Numbers are those of C's strtod, except that they cannot start with a point.
_TOKEN: Final = re.compile(
    rb"""[ \t\r\n]*(?:
        (?P<T_COMMA>,) | (?P<T_COLON>:) | (?P<T_STRING>") | (?P<T_END>\0|\Z)
      | (?P<T_ARR_BEGIN>\[) | (?P<T_ARR_END>]) | (?P<T_OBJ_BEGIN>{) | (?P<T_OBJ_END>})
      | (?P<hexadecimal>(?i:[+-]?0x(?:[\da-f]+\.?[\da-f]*|\.[\da-f]+)(?:p[+-]?\d+)?))
      | (?P<T_NUMBER>(?i:(?:[+-]?\d+\.?\d*|[+-]\.\d+)(?:e[+-]?\d+)?|[+-]?(?:inf(?:inity)?|nan)))
      | (?P<T_BOOLEAN>true|false) | (?P<T_NULL>null) | (?P<invalid_number>[+-]) | (?P<invalid_token>)
    )""",
    re.VERBOSE,
)
_CLOSING: Final = {"T_ARR_BEGIN": "T_ARR_END", "T_OBJ_BEGIN": "T_OBJ_END"}


class Malformed(Exception):
    """The text is not JSON. The message is that of Lua CJSON."""


def escape(text: bytes, room: int) -> bytes:
    """Return the contents of a JSON string. Raises MemoryError beyond `room` bytes."""
    out = BytesIO()
    for start in range(0, len(text), _CHUNK_BYTES):
        quoted = json.encoder.encode_basestring(text[start : start + _CHUNK_BYTES].decode("latin-1"))
        out.write(quoted[1:-1].encode("latin-1").replace(b"/", b"\\/").replace(b"\x7f", b"\\u007f"))
        if out.tell() > room:
            raise MemoryError
    return out.getvalue()


def decode(lua: Any, text: bytes, null: object, room: int) -> object:
    """Return JSON as a Lua value. Raises Malformed, or MemoryError if Lua grows by more than `room` bytes."""
    if _fits(text, room) and _is_read_alike(text):
        with suppress(json.JSONDecodeError, RecursionError):
            return _to_lua(lua, _DECODER.decode(text.decode(errors=_RAW)), null, 1)
    return _Parser(lua, text, null, room).read_document()


def _fits(text: bytes, room: int) -> bool:
    # The text is held twice as str, with up to four bytes for a character, and twice as bytes.
    if len(text) * (10 + max(_OBJECT_BYTES.values())) <= room:
        return True
    room -= len(text) * (4 if text.isascii() and b"\\u" not in text else 10)
    return sum(size * text.count(mark) for mark, size in _OBJECT_BYTES.items()) <= room


def _is_read_alike(text: bytes) -> bool:
    """Whether the text is free of the errors that Python's parser lets pass."""
    return 0 not in text and not (b"\\" in text and _LONE_SURROGATE.search(text.replace(b"\\\\", b"__")))


def _to_lua(lua: Any, value: Any, null: object, depth: int) -> object:
    kind = type(value)
    if kind is str:
        return value.encode("utf-8", _RAW)
    if kind is not list and kind is not dict:
        return null if value is None else value
    if depth > _DEPTH_MAX:
        raise RecursionError
    depth += 1
    if kind is list:
        return lua.table_from([_to_lua(lua, item, null, depth) for item in value])
    return lua.table_from({_to_lua(lua, key, null, 0): _to_lua(lua, item, null, depth) for key, item in value.items()})


class _Parser:
    """Reads one token ahead. Tokens have the names that errors show."""

    def __init__(self, lua: Any, text: bytes, null: object, room: int) -> None:
        self._lua = lua
        self._text = text
        self._null = null
        self._bytes_max = lua.get_memory_used() + room
        self._token = ""
        self._value: object = None
        self._start = self._end = 0

    def read_document(self) -> object:
        if len(self._text) >= 2 and 0 in self._text[:2]:
            raise Malformed("JSON parser does not support UTF-16 or UTF-32")
        # Python's stack is too shallow for the deepest documents. The root is the one item of an outer array.
        root = table = self._lua.table()
        closing, count = "T_END", 0
        parents: list[tuple[Any, str, int]] = []
        self._advance()
        while True:
            if self._token == closing and (parents or count):
                if not parents:
                    return root[1]
                table, closing, count = parents.pop()
            else:
                key = self._read_key(closing, count)
                count += 1
                if self._token in _CLOSING:
                    parents.append((table, closing, count))
                    if len(parents) > _DEPTH_MAX:
                        position = f"({len(parents)}) at character {self._start + 1}"
                        raise Malformed(f"Found too many nested data structures {position}")
                    table[key] = child = self._lua.table()
                    table, closing, count = child, _CLOSING[self._token], 0
                elif self._value is None:
                    self._fail("value")
                else:
                    table[key] = self._value
                if self._lua.get_memory_used() > self._bytes_max:
                    raise MemoryError
            self._advance()

    def _read_key(self, closing: str, count: int) -> object:
        """Skip to the next value of a table that has `count` so far, and return its key."""
        if count and closing == "T_END":
            self._fail("the end")
        if count:
            self._skip("T_COMMA", "comma or array end" if closing == "T_ARR_END" else "comma or object end")
        if closing != "T_OBJ_END":
            return count + 1
        key = self._value
        self._skip("T_STRING", "object key string")
        self._skip("T_COLON", "colon")
        return key

    def _skip(self, token: str, wanted: str) -> None:
        if self._token != token:
            self._fail(wanted)
        self._advance()

    def _fail(self, wanted: str) -> NoReturn:
        found = self._token if self._token.startswith("T_") else self._token.replace("_", " ")
        raise Malformed(f"Expected {wanted} but found {found} at character {self._start + 1}")

    def _advance(self) -> None:
        found: Any = _TOKEN.match(self._text, self._end)
        token = self._token = found.lastgroup
        self._start, self._end = found.span(token)
        self._value = None
        if token == "T_NUMBER":
            self._value = float(found[token])
        elif token == "T_STRING":
            self._read_string()
        elif token == "T_BOOLEAN":
            self._value = found[token] == b"true"
        elif token == "T_NULL":
            self._value = self._null
        elif token == "hexadecimal":
            self._token, self._value = "T_NUMBER", float(self._lua.globals()[b"tonumber"](found[token]))

    def _read_string(self) -> None:
        out, at = BytesIO(), self._end
        while (found := _STRING_CHUNK.match(self._text, at)) and (chunk := found[0]):
            at += len(chunk)
            if b"\\" in chunk:
                chunk = _DECODER.decode((b'"%b"' % chunk).decode(errors=_RAW)).encode(errors=_RAW)
            out.write(chunk)
        if self._text.startswith(b'"', at):
            self._value, self._end = out.getvalue(), at + 1
        elif self._text.startswith(b"\\", at):
            is_unicode = self._text.startswith(b"\\u", at)
            self._token, self._start = "invalid unicode escape code" if is_unicode else "invalid escape code", at
        else:
            self._token, self._start = "unexpected end of string", at
