"""Validation and conversion of API arguments. Every function raises BadRequest for invalid input."""

import math
from datetime import timedelta
from enum import Enum
from typing import Final

from paxoskv.core import operations
from paxoskv.core.errors import BadRequest
from paxoskv.core.operations import Expiry
from paxoskv.core.scan import prefix_end
from paxoskv.core.units import TTL_S_MAX
from paxoskv.wire import client as wire

Data = bytes | bytearray | memoryview | str
Value = Data | int
Seconds = float | timedelta

_TIMEOUT_S_MAX: Final = wire.TIMEOUT_MS_MAX / 1000


class Omitted(Enum):
    """The default of an argument for which None means an absent key."""

    OMITTED = 0


OMITTED: Final = Omitted.OMITTED


def as_seconds(duration: Seconds) -> float:
    """Convert a timedelta. Anything else is returned as it is, for the caller to validate."""
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


def seconds_of(timeout: Seconds) -> float:
    """Validate a timeout and cap it at the protocol's maximum."""
    timeout = as_seconds(timeout)
    # Negated, so that NaN is refused too.
    if type(timeout) is bool or not isinstance(timeout, int | float) or not timeout > 0:
        raise BadRequest(f"a timeout is a number of seconds above 0, not {timeout!r}")
    return min(timeout, _TIMEOUT_S_MAX)


def bytes_of(data: Data, what: str) -> bytes:
    """Convert a key or value to bytes. `what` names the argument in errors."""
    if type(data) is bytes:
        return data
    if isinstance(data, str):
        try:
            return data.encode()
        except UnicodeEncodeError:
            raise BadRequest(f"the {what} is a str that UTF-8 cannot encode; give bytes") from None
    if isinstance(data, bytes | bytearray | memoryview):
        try:
            # Through a view, since a subclass of bytes may have a `__bytes__` of its own.
            return bytes(memoryview(data))
        except ValueError:
            raise BadRequest(f"the {what} is a memoryview that was released") from None
    raise BadRequest(f"a {what} is bytes or str, not {type(data).__name__}")


def value_of(value: Value, what: str = "value") -> bytes:
    """Convert a value to bytes. An integer is written as `incr` stores it."""
    if type(value) is bytes:
        return value
    if isinstance(value, int) and not isinstance(value, bool):
        if not -(2**63) <= value < 2**63:
            raise BadRequest(f"the {what} is an integer outside the signed 64-bit range; give it as str")
        return b"%d" % value
    if isinstance(value, str | bytes | bytearray | memoryview):
        return bytes_of(value, what)
    raise BadRequest(
        f"a {what} is bytes, str or int, not {type(value).__name__}; for other types, use a view with a codec"
    )


def value_condition(value: Value | None) -> bytes | int:
    """Return the condition that a key has this value, or for None that it is absent."""
    return 0 if value is None else value_of(value, "value to compare with")


def lifetime_ms_of(ttl: Seconds | None) -> int | None:
    """Validate a time to live, and convert it to milliseconds."""
    if ttl is None:
        return None
    ttl = as_seconds(ttl)
    # Negated, so that NaN is refused too.
    if type(ttl) is bool or not isinstance(ttl, int | float) or not 0 < ttl <= TTL_S_MAX:
        raise BadRequest(
            f"a time to live is a number of seconds above 0 and up to {TTL_S_MAX:,}, a thousand years, not {ttl!r}"
        )
    return max(1, round(ttl * 1000))


def expiry_of(ttl: Seconds | None, keep_ttl: bool) -> tuple[Expiry, int | None]:
    """Return the expiry and lifetime fields of a request that sets a value."""
    if ttl is None:
        return operations.KEEP if keep_ttl else None, None
    if keep_ttl:
        raise BadRequest("give ttl or keep_ttl, not both")
    return None, lifetime_ms_of(None if ttl == math.inf else ttl)


def range_of(prefix: Data, start: Data | None, end: Data | None) -> tuple[bytes, bytes | None]:
    """Return the first key and the exclusive end of the keys that have the prefix and are within the bounds."""
    first = bytes_of(prefix, "bound") if prefix or (start is None and end is None) else b""
    ends = [each for each in (prefix_end(first), None if end is None else bytes_of(end, "bound")) if each is not None]
    return max(first, b"" if start is None else bytes_of(start, "bound")), min(ends, default=None)


def version_of(if_version: int | None, what: str = "if_version") -> int | None:
    """Validate a version. `what` names the argument in errors."""
    if if_version is None or (type(if_version) is int and 0 <= if_version <= operations.CONDITION_MAX):
        return if_version
    raise BadRequest(f"{what} is a version returned by an earlier call, or 0 for an absent key, not {if_version!r}")


def key_text(key: bytes) -> str:
    """Quote a key for an error message."""
    return repr(key.decode(errors="backslashreplace"))
