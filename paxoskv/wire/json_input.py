"""Reads JSON that people and scripts write: small, flat objects whose fields are keys, values and times to live.

Every function raises BadRequest for invalid input, and takes time in proportion to the input's length.
"""

import base64
import itertools
import json
import math
import re
from collections.abc import Mapping
from typing import Any, Final

from paxoskv.core.errors import BadRequest, OutOfLimits
from paxoskv.core.transaction import ACTIONS_MAX
from paxoskv.core.units import TTL_S_MAX, parse_ttl

_BASE64: Final = "_base64"
_BYTES_FIELDS: Final = ("key", "value", "expected", "suffix")
_SPACE: Final = re.compile(r"[ \t\r\n]*")
_INTEGER: Final = re.compile(r"-?[0-9]{1,20}")
# A string, or a mark that a value follows.
_TOKEN: Final = re.compile(r'"[^"\\]*+(?:\\.[^"\\]*+)*+"?|[\[{,]')
# The largest action has six fields, of three tokens each.
_TOKENS_MAX: Final = 20 * ACTIONS_MAX


class _Number(str):
    """A JSON number as it was written. Converting it could round it, or take quadratic time."""


def _without_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    fields: dict[str, Any] = {}
    for name, value in pairs:
        if name in fields:
            raise ValueError(f"an object has the field {name[:40]!r} twice")
        fields[name] = value
    return fields


_DECODER: Final = json.JSONDecoder(object_pairs_hook=_without_duplicates, parse_int=_Number, parse_float=_Number)


class InvalidJson(BadRequest):
    """The input is not JSON. `reason` is the message without the line number."""

    def __init__(self, message: str, reason: str = "") -> None:
        super().__init__(f"not valid JSON: {message}")
        self.reason = f"not valid JSON: {reason or message}"


def read_documents(data: bytes) -> list[object]:
    """Decode JSON documents that follow each other. Read their fields with the functions below."""
    documents: list[object] = []
    try:
        text = data.decode(json.detect_encoding(data), "surrogatepass")
        # A list of millions of tiny items would take seconds and gigabytes to decode.
        if len(text) > _TOKENS_MAX and any(itertools.islice(_TOKEN.finditer(text), _TOKENS_MAX, None)):
            raise OutOfLimits(f"the JSON has more parts than {ACTIONS_MAX:,} actions can have")
        position = 0
        while (space := _SPACE.match(text, position)) and space.end() < len(text):
            document, position = _DECODER.raw_decode(text, space.end())
            documents.append(document)
            if not isinstance(document, dict | list):
                break  # No caller accepts it, and bare numbers are not counted as tokens.
    except json.JSONDecodeError as error:
        raise InvalidJson(str(error), f"{error.msg.removesuffix(' at')} at column {error.colno}") from None
    except RecursionError:
        raise InvalidJson("it is nested too deeply") from None
    except ValueError as error:
        raise InvalidJson(str(error)) from None
    return documents


def check_fields(fields: Mapping[str, object], what: str, required: tuple[str, ...], optional: tuple[str, ...]) -> None:
    """Refuse unknown and missing fields. A field with bytes may instead have the suffix _base64."""
    for field in fields:
        name = field.removesuffix(_BASE64)
        if name not in required + optional or (name != field and name not in _BYTES_FIELDS):
            raise BadRequest(f"{what} has no field {field[:40]!r}; it takes {', '.join(required + optional)}")
        if name != field and name in fields:
            raise BadRequest(f"give {name} or {field}, not both")
    for name in required:
        if not has_field(fields, name):
            raise BadRequest(f"{what} needs the field {name}")


def has_field(fields: Mapping[str, object], name: str) -> bool:
    """Whether the field is given, as text or in base64."""
    return name in fields or name + _BASE64 in fields


def _not_null(fields: Mapping[str, object], name: str) -> object:
    # A null is most likely a script's unset variable, and must not drop a condition.
    if (value := fields[name]) is None:
        raise BadRequest(f"{name} cannot be null")
    return value


def read_bytes(fields: Mapping[str, object], name: str) -> bytes:
    """Read a field that is text, a number as it is written, or base64 that may be wrapped."""
    if name in fields:
        if not isinstance(value := _not_null(fields, name), str):
            raise BadRequest(f"{name} must be a string or a number; to store JSON, quote it, as jq's tojson does")
        try:
            return value.encode()
        except UnicodeEncodeError:
            raise BadRequest(f"{name} has a lone surrogate, which UTF-8 cannot encode; use {name}{_BASE64}") from None
    name += _BASE64
    if type(value := _not_null(fields, name)) is not str:
        raise BadRequest(f"{name} must be a string; put it in quotes")
    try:
        return base64.b64decode(value.encode("ascii").translate(None, b" \t\r\n"), validate=True)
    except ValueError:
        raise BadRequest(f"{name} is not valid base64; use A-Z, a-z, 0-9, + and /, padded with =") from None


def read_optional_bytes(fields: Mapping[str, object], name: str) -> bytes | None:
    """Like `read_bytes`, for a field in which null means an absent key."""
    return None if fields.get(name, fields.get(name + _BASE64)) is None else read_bytes(fields, name)


def read_integer(fields: Mapping[str, object], name: str, low: int, high: int, meaning: str) -> int:
    """Read an integer from `low` to `high`, with or without quotes. `meaning` describes it in the error."""
    value = _not_null(fields, name)
    if not isinstance(value, str) or not _INTEGER.fullmatch(value) or not low <= int(value) <= high:
        raise BadRequest(f"{name} is {meaning}, in plain digits with or without quotes")
    return int(value)


def read_flag(fields: Mapping[str, object], name: str) -> bool:
    """Read a field that is false by default."""
    value = name in fields and _not_null(fields, name)
    if type(value) is not bool:
        raise BadRequest(f"{name} must be true or false, without quotes")
    return value


def read_lifetime_ms(fields: Mapping[str, object], *, may_be_infinite: bool = False) -> int | None:
    """Read the field ttl, which is seconds or text such as "30m". Return None if there is none."""
    if "ttl" not in fields:
        return None
    value = _not_null(fields, "ttl")
    try:
        seconds = float(value) if type(value) is _Number else parse_ttl(value) if type(value) is str else value
    except ValueError as error:
        raise BadRequest(str(error)) from None
    if may_be_infinite and seconds == math.inf:
        return None
    if type(seconds) is not float or not 0 < seconds <= TTL_S_MAX:
        raise BadRequest('a time to live is a number of seconds or text such as "30m", above 0 and up to 1000 years')
    return max(1, round(seconds * 1000))
