"""Numeric values as Redis parses and formats them: signed 64-bit integers and x86-64 long doubles.

Long doubles use integer arithmetic, because Python's floats are less precise and every replica must produce the same
bytes on any platform. Sources: Redis 7, util.c: `string2ll`, `string2ld`, `ld2string` (LD_STR_HUMAN); ISO/IEC
9899:2011, 7.22.1.3; IEEE 754 for rounding to nearest, ties to even.
"""

import re
from functools import lru_cache
from typing import Final

INTEGER_MIN: Final = -(2**63)
INTEGER_MAX: Final = 2**63 - 1
_INTEGER: Final = re.compile(rb"0|-?[1-9][0-9]{0,18}")

# The 80-bit format: significand width, exponent of the smallest subnormal, and exponent at which values overflow.
_SIGNIFICAND_BITS: Final = 64
_EXPONENT_MIN: Final = -16445
_EXPONENT_MAX: Final = 16384
_MAX: Final = (2**_SIGNIFICAND_BITS - 1) << (_EXPONENT_MAX - _EXPONENT_MIN - _SIGNIFICAND_BITS)
_ONE: Final = 1 << -_EXPONENT_MIN
# The round bit and the sticky bit.
_SPARE_BITS: Final = 2
_TEXT_BYTES_MAX: Final = 5 * 1024 - 1
_DECIMALS: Final = 17
# A larger power of ten is out of range for any significand.
_POWER_MAX: Final = 5000 + _TEXT_BYTES_MAX
_EXPONENT_DIGITS_MAX: Final = 6
# Python limits conversions between int and str to 4,300 digits.
_DIGITS_AT_ONCE: Final = 2500

_DECIMAL: Final = re.compile(rb"([+-]?)([0-9]*)(?:\.([0-9]*))?(?:[eE]([+-]?[0-9]+))?")
_HEXADECIMAL: Final = re.compile(rb"([+-]?)0[xX]([0-9a-fA-F]*)(?:\.([0-9a-fA-F]*))?(?:[pP]([+-]?[0-9]+))?")
_INFINITY: Final = re.compile(rb"([+-]?)inf(?:inity)?", re.IGNORECASE)

Extended = int | float
"""A long double: an int in units of 2**-16445, or a float infinity."""


def parse_integer(text: bytes) -> int | None:
    """The signed 64-bit number in canonical decimal `text` (no sign but "-", no leading zero), or None."""
    if _INTEGER.fullmatch(text) is None:
        return None
    number = int(text)
    return number if INTEGER_MIN <= number <= INTEGER_MAX else None


def parse_extended(text: bytes) -> Extended | None:
    """Return the long double nearest to `text`, or None if it is invalid or out of range.

    Accepts the decimal, hexadecimal and infinity forms of `strtold`, but not whitespace or NaN.
    """
    if not text or len(text) > _TEXT_BYTES_MAX:
        return None
    match = _INFINITY.fullmatch(text)
    if match is not None:
        return float("-inf" if match[1] == b"-" else "inf")
    base, power_base, digit_power = 10, 10, 1
    match = _DECIMAL.fullmatch(text)
    if match is None:
        base, power_base, digit_power = 16, 2, 4
        match = _HEXADECIMAL.fullmatch(text)
    if match is None:
        return None
    sign, whole, part, exponent = match.groups(b"")
    if not whole and not part:
        return None
    significand = 0
    digits = whole + part
    for at in range(0, len(digits), _DIGITS_AT_ONCE):
        piece = digits[at : at + _DIGITS_AT_ONCE]
        significand = significand * base ** len(piece) + int(piece, base)
    if not significand:
        return 0
    power = _exponent(exponent) - digit_power * len(part)
    if power_base == 10:
        if abs(power) > _POWER_MAX:
            return None
        rounded = _times_power_of_ten(significand, power)
    else:
        if not _EXPONENT_MIN <= significand.bit_length() + power <= _EXPONENT_MAX:
            return None
        rounded = _round(significand, power)
    if not 0 < rounded <= _MAX:
        return None
    return -rounded if sign == b"-" else rounded


def _exponent(text: bytes) -> int:
    """Parse an exponent. An overlong one is clamped to a value that is still out of range."""
    digits = text.lstrip(b"+-").lstrip(b"0")
    number = int(digits or b"0") if len(digits) <= _EXPONENT_DIGITS_MAX else 10**_EXPONENT_DIGITS_MAX
    return -number if text[:1] == b"-" else number


def add_extended(first: Extended, second: Extended) -> bytes | None:
    """Format the sum with at most 17 decimals and no trailing zeros. Return None if it is not finite."""
    if isinstance(first, float) or isinstance(second, float):
        return None
    total = first + second
    magnitude = _round(abs(total), _EXPONENT_MIN)
    if magnitude > _MAX:
        return None
    # To 17 decimals, which rounds once more, as printf does: to the nearest, ties to even.
    scaled, rest = divmod(magnitude * 10**_DECIMALS, _ONE)
    if 2 * rest > _ONE or (2 * rest == _ONE and scaled & 1):
        scaled += 1
    whole, part = divmod(scaled, 10**_DECIMALS)
    upper, lower = divmod(whole, 10**_DIGITS_AT_ONCE)
    text = f"{upper}{lower:0{_DIGITS_AT_ONCE}d}" if upper else str(lower)
    if part:
        text += "." + f"{part:017d}".rstrip("0")
    # A sum that rounds to zero has no sign.
    return (f"-{text}" if total < 0 and scaled else text).encode()


def _round(number: int, power: int) -> int:
    """Round the non-negative `number` * 2**`power` to a long double, ties to even, in units of 2**-16445."""
    extra = max(number.bit_length() - _SIGNIFICAND_BITS, _EXPONENT_MIN - power)
    if extra > 0:
        rest = number & (1 << extra) - 1
        half = 1 << extra - 1
        number >>= extra
        power += extra
        if rest > half or (rest == half and number & 1):
            number += 1
    return number << power - _EXPONENT_MIN


def _times_power_of_ten(significand: int, power: int) -> int:
    """Round `significand` * 10**`power` to a long double."""
    if power >= 0:
        return _round(significand * _power_of_ten(power), 0)
    divisor = _power_of_ten(-power)
    # Compute only the quotient bits that rounding needs. The remainder becomes the sticky bit.
    shift = divisor.bit_length() - significand.bit_length() + _SIGNIFICAND_BITS + _SPARE_BITS
    if shift >= 0:
        quotient, left = divmod(significand << shift, divisor)
    else:
        quotient, left = divmod(significand, divisor << -shift)
    return _round(quotient << 1 | (left > 0), -shift - 1)


@lru_cache(maxsize=256)
def _power_of_ten(power: int) -> int:
    found: int = 10**power
    return found
