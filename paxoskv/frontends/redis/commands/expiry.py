"""Expiry commands: EXPIRE, TTL, PERSIST and their variants."""

from collections.abc import Callable, Sequence
from typing import Final

from paxoskv.core.context import TIME_UNKNOWN
from paxoskv.core.numbers import INTEGER_MAX, INTEGER_MIN
from paxoskv.core.operations import (
    EXPIRE,
    GET,
    HAS_EXPIRY,
    HAS_EXPIRY_SOONER,
    LATER,
    NEVER,
    NO_EXPIRY,
    OK,
    SOONER,
    Operation,
    expiring_operation,
)
from paxoskv.core.results import Result
from paxoskv.frontends.redis import replies
from paxoskv.frontends.redis.commands.table import (
    ONE_KEY,
    Arguments,
    CommandError,
    SingleCall,
    command,
    integer,
    printable,
)
from paxoskv.frontends.redis.session import Session

KEEPTTL: Final = b"KEEPTTL"
PERSIST: Final = b"PERSIST"
_UNITS_MS: Final = {b"EX": 1000, b"PX": 1, b"EXAT": 1000, b"PXAT": 1}
_RELATIVE: Final = frozenset((b"EX", b"PX"))
FIRST_MS: Final = 1
"""The earliest expiry that an operation can carry."""


class TimeUnknown(CommandError):
    """A command needs the cluster time, and the node does not know it."""


def current_time_ms(session: Session) -> int:
    """Return the cluster time. Raises TimeUnknown."""
    if not session.host.clock.knows_time():
        raise TimeUnknown(f"UNAVAILABLE {TIME_UNKNOWN}")
    return session.host.clock.time_ms()


def lifetime_option(options: Sequence[bytes], at: int) -> tuple[bytes, bytes] | None:
    """Return the option and its argument if `options[at]` is EX, PX, EXAT or PXAT and has one."""
    unit = options[at].upper()
    return (unit, options[at + 1]) if unit in _UNITS_MS and at + 1 < len(options) else None


def parse_expiry_option(session: Session, unit: bytes, text: bytes, name: str) -> tuple[int, int | None]:
    """Convert an expiry option, as in SET, to Unix milliseconds and, if relative, a lifetime. Raises CommandError."""
    number = integer(text)
    error_text = f"ERR invalid expire time in '{name}' command"
    if number <= 0 or number > INTEGER_MAX // _UNITS_MS[unit]:
        raise CommandError(error_text)
    number *= _UNITS_MS[unit]
    if unit not in _RELATIVE:
        return number, None
    expiry = current_time_ms(session) + number
    if expiry > INTEGER_MAX:
        raise CommandError(error_text)
    return expiry, number


def _condition(options: Sequence[bytes]) -> int | None:
    given = set()
    for option in options:
        if option.upper() not in (b"NX", b"XX", b"GT", b"LT"):
            raise CommandError(f"ERR Unsupported option {printable(option)}")
        given.add(option.upper())
    if b"NX" in given and len(given) > 1:
        raise CommandError("ERR NX and XX, GT or LT options at the same time are not compatible")
    if {b"GT", b"LT"} <= given:
        raise CommandError("ERR GT and LT options at the same time are not compatible")
    if b"GT" in given:
        # No expiry counts as infinitely late, so GT implies XX.
        return LATER
    if b"LT" in given:
        return HAS_EXPIRY_SOONER if b"XX" in given else SOONER
    return NO_EXPIRY if b"NX" in given else HAS_EXPIRY if b"XX" in given else None


def _parse_expire_time(
    session: Session, text: bytes, name: str, unit_ms: int, relative: bool
) -> tuple[int, int | None]:
    """Convert an EXPIRE argument as `parse_expiry_option` does. The time may be in the past. Raises CommandError."""
    number = integer(text)
    error_text = f"ERR invalid expire time in '{name}' command"
    if not INTEGER_MIN <= number * unit_ms <= INTEGER_MAX:
        raise CommandError(error_text)
    number *= unit_ms
    if relative:
        now_ms = current_time_ms(session)
        if number > 0:  # Otherwise the key must expire at once, also for a node whose lower bound is behind.
            if now_ms + number > INTEGER_MAX:
                raise CommandError(error_text)
            return now_ms + number, number
    return max(number, FIRST_MS), None


def _done(result: Result, protocol: int) -> bytes:
    return replies.ONE if result.status == OK else replies.ZERO


def _expire(name: str, unit_ms: int, relative: bool) -> Callable[[Session, Arguments], SingleCall]:
    def handler(session: Session, arguments: Arguments) -> SingleCall:
        key, text, *options = arguments
        condition = _condition(options)
        expiry, lifetime_ms = _parse_expire_time(session, text, name, unit_ms, relative)
        return SingleCall(expiring_operation(EXPIRE, key, None, condition, expiry, lifetime_ms), _done)

    return handler


def _remaining(unit_ms: int, relative: bool) -> Callable[[Session, Arguments], SingleCall]:
    def handler(session: Session, arguments: Arguments) -> SingleCall:
        if relative:
            current_time_ms(session)

        def finish(result: Result, protocol: int) -> bytes:
            if result.value is None:
                return replies.integer(-2)
            if not result.expires_at:
                return replies.integer(-1)
            left = max(result.expires_at - session.host.clock.time_ms(), 0) if relative else result.expires_at
            return replies.integer(left if unit_ms == 1 else (left + unit_ms // 2) // unit_ms)

        return SingleCall(Operation(GET, arguments[0]), finish)

    return handler


for _name, _unit, _is_relative, _since in (
    ("expire", 1000, True, "1.0.0"),
    ("pexpire", 1, True, "2.6.0"),
    ("expireat", 1000, False, "1.2.0"),
    ("pexpireat", 1, False, "2.6.0"),
):
    _units = "milliseconds" if _unit == 1 else "seconds"
    _when = "after a number of" if _is_relative else "at a Unix time in"
    _syntax = f"key {'' if _is_relative else 'unix-time-'}{_units} [NX|XX|GT|LT]"
    command(_name, -3, "write fast", ONE_KEY, "generic", _since, f"Expires a key {_when} {_units}.", _syntax)(
        _expire(_name, _unit, _is_relative)
    )
for _name, _unit, _is_relative, _since in (
    ("ttl", 1000, True, "1.0.0"),
    ("pttl", 1, True, "2.6.0"),
    ("expiretime", 1000, False, "7.0.0"),
    ("pexpiretime", 1, False, "7.0.0"),
):
    _units = "milliseconds" if _unit == 1 else "seconds"
    _what = "A key's time to live" if _is_relative else "The Unix time at which a key expires"
    command(_name, 2, "readonly fast", ONE_KEY, "generic", _since, f"{_what}, in {_units}.", "key")(
        _remaining(_unit, _is_relative)
    )


@command("persist", 2, "write fast", ONE_KEY, "generic", "2.2.0", "Removes a key's expiry.", "key")
def persist(session: Session, arguments: Arguments) -> SingleCall:
    return SingleCall(Operation(EXPIRE, arguments[0], condition=HAS_EXPIRY, expiry=NEVER), _done)
