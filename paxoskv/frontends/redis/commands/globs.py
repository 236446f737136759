"""Glob patterns with the syntax of Redis (util.c, `stringmatchlen`): * ? [abc] [^a] [a-z] and backslash escapes."""

import re
from collections.abc import Callable
from typing import Final

from paxoskv.core.scan import prefix_end
from paxoskv.frontends.redis.commands.table import CommandError

PATTERN_BYTES_MAX: Final = 65_536


def matcher(pattern: bytes, longest: int) -> Callable[[bytes], bool]:
    """Return a predicate that matches whole keys of at most `longest` bytes.

    Matching takes O(pattern length * key length) at worst. Raises CommandError if the pattern is too long.
    """
    if pattern.strip(b"*") == b"" and pattern:
        return lambda key: True
    if len(pattern) > PATTERN_BYTES_MAX:
        raise CommandError(f"ERR a pattern has at most {PATTERN_BYTES_MAX} bytes, this one {len(pattern)}")
    parts = _fixed_parts(pattern, longest)
    if parts is None:
        return lambda key: False
    first, *others = parts
    expression = b"".join(first)
    if others:
        # The earliest match of a part between two stars is always best, so use an atomic group (`?>`). Otherwise
        # "a*a*a*a*b" would backtrack catastrophically.
        *between, last = map(b"".join, others)
        expression += b"".join([b"(?>.*?" + part + b")" for part in between]) + b".*" + last
    compiled = re.compile(expression, re.DOTALL)
    return lambda key: compiled.fullmatch(key) is not None


def prefix_of(pattern: bytes) -> tuple[bytes, bytes | None]:
    """Return the half-open range of keys that can match. An end of None means unbounded."""
    literal = re.match(rb"[^*?\[\\]*", pattern)
    assert literal is not None
    start = literal[0]
    return start, prefix_end(start)


def _fixed_parts(pattern: bytes, longest: int) -> list[list[bytes]] | None:
    """Split the pattern at its stars. Each part is a list with one regular expression per byte.

    Return None if a match needs more than `longest` bytes, to avoid compiling a huge pattern that matches nothing.
    """
    parts: list[list[bytes]] = [[]]
    at, size, count = 0, len(pattern), 0
    while at < size and count <= longest:
        byte = pattern[at : at + 1]
        at += 1
        if byte == b"*":
            if parts[-1] or len(parts) == 1:
                parts.append([])
            continue
        count += 1
        if byte == b"?":
            parts[-1].append(b".")
        elif byte == b"[":
            part, at = _class(pattern, at)
            parts[-1].append(part)
        else:
            if byte == b"\\" and at < size:
                byte = pattern[at : at + 1]
                at += 1
            parts[-1].append(re.escape(byte))
    return None if count > longest else parts


def _class(pattern: bytes, at: int) -> tuple[bytes, int]:
    """Return a character class as a regular expression, and its end. An unclosed class runs to the pattern's end."""
    size = len(pattern)
    negated = pattern[at : at + 1] == b"^"
    at += negated
    members: dict[bytes, None] = {}
    while at < size and pattern[at] != 93:
        if pattern[at] == 92 and at + 1 < size:
            at += 1
            members[b"\\x%02x" % pattern[at]] = None
        elif at + 2 < size and pattern[at + 1] == 45:
            low, high = sorted((pattern[at], pattern[at + 2]))
            members[b"\\x%02x-\\x%02x" % (low, high)] = None
            at += 2
        else:
            members[b"\\x%02x" % pattern[at]] = None
        at += 1
    if not members:
        return b"." if negated else b"(?!)", at + 1
    return b"[" + b"^" * negated + b"".join(members) + b"]", at + 1
