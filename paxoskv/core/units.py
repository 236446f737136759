"""Byte sizes as they are written in files, flags and environment variables."""

import re

_SIZE = re.compile(r"([0-9]{0,15})(?:\.([0-9]{1,15}))?\s*([kmgt]?)i?b?")
_FACTORS = {"": 1, "k": 2**10, "m": 2**20, "g": 2**30, "t": 2**40}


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
