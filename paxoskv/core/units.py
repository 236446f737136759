"""Byte sizes and durations as they are written in files, flags and environment variables."""

import re
from typing import Final

TTL_S_MAX: Final = 1000 * 365 * 86_400
DURATION_EXAMPLES: Final = "30s, 500ms, 15m, 1.5h or 7d"

_SIZE = re.compile(r"([0-9]{0,15})(?:\.([0-9]{1,15}))?\s*([kmgt]?)i?b?")
_FACTORS = {"": 1, "k": 2**10, "m": 2**20, "g": 2**30, "t": 2**40}
_DURATION = re.compile(r"([0-9]++(?:\.[0-9]*+)?|\.[0-9]++)\s*+(ms|s|m|h|d|)")
_SECONDS = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86_400.0, "": 1.0}


def parse_size(text: str) -> int:
    """Parse a size such as 4096, 64k, 256 MB or 1.5Gi, rounding down to whole bytes. Raises ValueError.

    All units are powers of 1024. A fraction needs a unit, because 1.024 could also mean 1,024.
    """
    match = _SIZE.fullmatch(text.strip().lower())
    if match is not None:
        whole, fraction, unit = match[1], match[2] or "", match[3]
        if unit if fraction else whole:
            return int(whole + fraction) * _FACTORS[unit] // int(10 ** len(fraction))
    raise ValueError(f"{text!r} is not a size; give bytes, or a number with a unit such as 64k, 256MiB or 1.5Gi")


def parse_duration(text: str) -> float | None:
    """Return the seconds of a duration such as 30, 500ms or 1.5h, or None for any other text."""
    match = _DURATION.fullmatch(text.strip())
    return None if match is None else float(match[1]) * _SECONDS[match[2]]


def parse_ttl(text: str) -> float:
    """Parse a time to live, in seconds. Raises ValueError."""
    seconds = parse_duration(text)
    if seconds is None or not 0 < seconds <= TTL_S_MAX:
        raise ValueError(f"{text[:40]!r} is not a duration such as {DURATION_EXAMPLES}, above 0 and up to 1000 years")
    return seconds
