"""Incremental parser for Redis commands: arrays of bulk strings, and inline commands.

Source: the RESP specification. Error messages match Redis 7's networking.c (`processMultibulkBuffer`,
`processInlineBuffer`). hiredis is not used because it parses replies, not requests.
"""

import re
from typing import Final

ARRAY_ELEMENTS_MAX: Final = 2**31 - 1
COMMAND_BYTES_MAX: Final = 64 * 1024 * 1024
INLINE_BYTES_MAX: Final = 64 * 1024
_ELEMENTS_AT_ONCE: Final = 1024
"""Maximum elements of one command to parse before yielding to other connections."""
# These tables validate and convert a header in one lookup.
_LINES: Final = {b"*%d" % count: 1 + 2 * count for count in range(1, 64)}
_HEADERS: Final = [b"$%d" % length for length in range(1024)]
_LENGTHS: Final = {header: length for length, header in enumerate(_HEADERS)}
# The interpreter's memory overhead per element.
_ELEMENT_BYTES: Final = 48
DISCARDED: Final = [b""]
"""Sentinel for a discarded command, compared by identity."""
# The syntax of inline commands.
_ESCAPES: Final = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b"b": b"\b", b"a": b"\a"}
_PLAIN: Final = re.compile(rb"[^ \n\r\t\0\"']+")
_ESCAPE: Final = re.compile(rb"\\(x[0-9a-fA-F]{2}|.)", re.DOTALL)
_QUOTED: Final = re.compile(rb'"((?:[^"\\]|\\.)*)"(?=\s|\Z)', re.DOTALL)
_VERBATIM: Final = re.compile(rb"'((?:\\'|[^'])*+)'(?=\s|\Z)", re.DOTALL)
_WHITE: Final = b" \n\r\t\v\f\0"
# Vertical tab and form feed do not end an argument.
_ENDS: Final = b" \n\r\t\0"


class RespError(Exception):
    """A protocol error, with Redis' message. `commands` holds the valid commands before it."""

    def __init__(self, message: str) -> None:
        super().__init__(message)
        self.commands: list[list[bytes]] = []


class Parser:
    """Turns a byte stream into complete commands.

    A bulk string has at most `bulk_bytes_max` bytes, a command at most `command_bytes_max`. Memory is allocated as
    bytes arrive, never from a length in a header. No element is parsed twice.
    """

    def __init__(self, bulk_bytes_max: int, command_bytes_max: int = COMMAND_BYTES_MAX) -> None:
        self._bulk_bytes_max = bulk_bytes_max
        self._command_bytes_max = command_bytes_max
        self._has_fast_path = bulk_bytes_max >= len(_LENGTHS)
        self._command: list[bytes] = []
        """The elements received so far of the current command."""
        self._command_bytes = 0
        """Encoded size of `_command`."""
        self._left = 0
        """Number of elements that the current command still lacks."""
        self._rest = b""
        self._parts: list[bytes] = []
        """Received chunks of an incomplete element."""
        self._parts_bytes = 0
        self._missing = 0
        """Minimum number of further bytes before parsing can continue."""
        self._discards = False
        self._skipped = 0
        """Bytes still to skip in an element of a discarded command."""
        self._header_incomplete = False
        """Whether the input ends inside an array header."""
        self.has_more = False
        """Parsing paused inside a long command. Call `feed` again, with b"" if there is no new input."""

    def is_between_commands(self) -> bool:
        """Whether the input so far ends with a complete command."""
        return not (self._left or self._rest)

    def kept_bytes(self) -> int:
        """Return the memory held for a partially received array."""
        if not self._left:
            return 0
        objects = len(self._command) + len(self._parts)
        return self._command_bytes + len(self._rest) + self._parts_bytes + _ELEMENT_BYTES * objects

    def discard(self) -> None:
        """Free the partially received array. Once its remainder arrives, `feed` returns DISCARDED in its place."""
        assert self._left
        self._discards = True
        self._command, self._command_bytes = [], 0
        if self._missing:
            self._skipped, self._missing = self._missing, 0
            self._rest, self._parts, self._parts_bytes = b"", [], 0

    def feed(self, data: bytes) -> list[list[bytes]]:
        """Return the commands that these bytes complete, skipping empty ones. Raises RespError."""
        commands: list[list[bytes]] = []
        at = 0
        try_fast_path = self._has_fast_path
        if try_fast_path and not self._rest and not self._left:
            # Common case: the input holds only complete commands.
            at = _parse_short_commands(data, commands)
            if at == len(data):
                return commands
            try_fast_path = False
        self.has_more = False
        if self._skipped:
            if self._skipped > len(data):
                self._skipped -= len(data)
                return []
            # An empty element stands in for the skipped one.
            data, self._skipped = b"$0\r\n\r\n" + data[self._skipped :], 0
        if self._missing > len(data):
            self._parts.append(data)
            self._parts_bytes += len(data)
            self._missing -= len(data)
            return []
        if self._parts:
            data = b"".join((self._rest, *self._parts, data))
            self._parts.clear()
            self._parts_bytes = 0
        elif self._rest:
            data = self._rest + data
        self._missing = 0
        self._header_incomplete = False
        try:
            while at < len(data):
                if self._left:
                    at = self._elements(data, at)
                elif data[at] == 42:
                    if try_fast_path:
                        try_fast_path = False
                        at += _parse_short_commands(data[at:] if at else data, commands)
                        continue
                    at = self._array(data, at)
                else:
                    end = self._inline(data, at, commands)
                    if not end:
                        break
                    at = end
                    continue
                if self._left or self._header_incomplete:
                    break
                if self._command:
                    commands.append(DISCARDED if self._discards else self._command)
                    self._command, self._command_bytes, self._discards = [], 0, False
        except RespError as error:
            self._rest, self._command, self._left, self.has_more = b"", [], 0, False
            error.commands = commands
            raise
        self._rest = data[at:]
        if self._discards:
            self.discard()
        return commands

    def _array(self, data: bytes, at: int) -> int:
        """Parse an array header and the available elements. Return the offset of the first unparsed byte."""
        # As in Redis, the header ends one byte after the first CR, whatever that byte is.
        line = data.find(b"\r", at)
        if line < 0 or line + 1 == len(data):
            if line < 0 and len(data) - at > INLINE_BYTES_MAX:
                raise RespError("Protocol error: too big mbulk count string")
            self._header_incomplete = True
            return at
        count = _integer(data[at + 1 : line], ARRAY_ELEMENTS_MAX, "Protocol error: invalid multibulk length")
        self._left = max(count, 0)
        return self._elements(data, line + 2) if self._left else line + 2

    def _elements(self, data: bytes, at: int) -> int:
        """Parse the available elements. Return the offset of the first unparsed byte."""
        find = data.find
        command = self._command
        lengths, size = _LENGTHS.get, len(data)
        begun = at
        last = max(self._left - _ELEMENTS_AT_ONCE, 0)
        while self._left > last:
            line = find(b"\r", at)
            if line < 0 or line + 1 == size:
                if line < 0 and size - at > INLINE_BYTES_MAX:
                    raise RespError("Protocol error: too big bulk count string")
                break
            length = lengths(data[at:line], -1)
            if length < 0:
                if data[at] != 36:
                    raise RespError(f"Protocol error: expected '$', got '{chr(data[at])}'")
                invalid = "Protocol error: invalid bulk length"
                length = _integer(data[at + 1 : line], self._bulk_bytes_max, invalid)
                if length < 0:
                    raise RespError(invalid)
            elif length > self._bulk_bytes_max:
                raise RespError("Protocol error: invalid bulk length")
            start = line + 2
            end = start + length + 2
            if end > size:
                self._missing = end - size
                break
            command.append(data[start : end - 2])
            at = end
            self._left -= 1
        self.has_more = self._left == last > 0
        self._command_bytes += at - begun
        if self._command_bytes > self._command_bytes_max:
            raise RespError(f"Protocol error: a command has at most {self._command_bytes_max} bytes here")
        return at

    def _inline(self, data: bytes, at: int, commands: list[list[bytes]]) -> int:
        line = data.find(b"\n", at)
        if line < 0:
            if len(data) - at > INLINE_BYTES_MAX:
                raise RespError("Protocol error: too big inline request")
            return 0
        text = data[at:line]
        try:
            command = split_inline(text.removesuffix(b"\r"))
        except UnbalancedQuotes:
            raise RespError("Protocol error: unbalanced quotes in request") from None
        if command:
            commands.append(command)
        return line + 1


def _parse_short_commands(data: bytes, commands: list[list[bytes]]) -> int:
    """Parse leading commands that have few, short elements without line breaks. Return the bytes consumed.

    Nearly all commands qualify, and one split takes less than half the time of searching for each line.
    """
    lines = data.split(b"\r\n")
    at, last = 0, len(lines) - 1
    try:
        while at < last:
            end = at + _LINES[lines[at]]
            if end > last:
                break
            command = lines[at + 2 : end : 2]
            line = at + 1
            for element in command:
                if lines[line] != _HEADERS[len(element)]:
                    break
                line += 2
            if line < end:
                break
            commands.append(command)
            at = end
    except LookupError:
        pass  # Many elements, a long one, or no array.
    return len(data) if at == last and not lines[last] else sum(map(len, lines[:at])) + 2 * at


def _integer(text: bytes, largest: int, error_text: str) -> int:
    """Parse a length in a header."""
    digits = text[1:] if text[:1] == b"-" else text
    if not digits.isdigit() or len(digits) > 19 or (digits[:1] == b"0" and text != b"0") or int(text) > largest:
        raise RespError(error_text)
    return int(text)


class UnbalancedQuotes(ValueError):
    """A quote is not closed, or its closing mark is not followed by whitespace."""


def split_inline(line: bytes) -> list[bytes]:
    """Split an inline command into arguments, as Redis does (sds.c, `sdssplitargs`). Raises UnbalancedQuotes.

    "..." allows escapes such as \\n and \\x41, '...' only \\'.
    """
    arguments: list[bytes] = []
    at, size = 0, len(line)
    while True:
        while at < size and line[at] in _WHITE:
            at += 1
        if at == size:
            return arguments
        argument = b""
        is_quoted = False
        # A closing quote also ends the argument.
        while not is_quoted and at < size and line[at] not in _ENDS:
            if line[at] == 34:
                match = _QUOTED.match(line, at)
                if match is None:
                    raise UnbalancedQuotes
                argument += _ESCAPE.sub(_unescape, match[1])
                is_quoted = True
            elif line[at] == 39:
                match = _VERBATIM.match(line, at)
                if match is None:
                    raise UnbalancedQuotes
                argument += match[1].replace(b"\\'", b"'")
                is_quoted = True
            else:
                match = _PLAIN.match(line, at)
                assert match is not None
                argument += match[0]
            at = match.end()
        arguments.append(argument)


def _unescape(match: re.Match[bytes]) -> bytes:
    escaped = match[1]
    if len(escaped) == 3:
        return bytes.fromhex(escaped[1:].decode())
    return _ESCAPES.get(escaped, escaped)
