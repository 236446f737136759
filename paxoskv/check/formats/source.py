"""Streams input in blocks of whole lines, and defines the limits that all formats share."""

import re
from collections.abc import Callable, Iterable, Iterator
from typing import BinaryIO, Final

from paxoskv.check.formats.unreadable import Unreadable

LINE_BYTES_MAX: Final = 128 * 1024 * 1024
"""Large enough for a failed compare-and-set of three 16 MiB values in base64."""
DEPTH_MAX: Final = 100
TIME_MAX: Final = 1e300
"""Integer times are compared exactly, but reports must be able to convert them to floats."""

_BLOCK_BYTES: Final = 4 * 1024 * 1024

Progress = Callable[[int], None]
"""Called with the number of bytes read since the previous call."""


def read_blocks(source: BinaryIO, progress: Progress | None = None) -> Iterator[bytes]:
    """Yield non-empty blocks. Every block but the last ends with a line break."""
    line = 1
    partial = bytearray()
    while data := source.read(_BLOCK_BYTES):
        if progress is not None:
            progress(len(data))
        end = data.rfind(b"\n") + 1
        if len(partial) + (data.find(b"\n") if end else len(data)) > LINE_BYTES_MAX:
            raise Unreadable(line, f"the line is longer than the limit of {LINE_BYTES_MAX >> 20} MiB")
        if end:
            block = b"".join((partial, data[:end]))
            partial.clear()
            line += data.count(b"\n")
            yield block
        partial += data[end:]
    if partial:
        yield bytes(partial)


class Cursor:
    """A position in streamed text. Only the current block, or the blocks that one value spans, stay in memory."""

    __slots__ = ("_blocks", "_counted", "_line", "position", "text")

    def __init__(self, blocks: Iterable[str]) -> None:
        self.text = ""
        self.position = 0
        self._blocks = iter(blocks)
        self._line = 1
        self._counted = 0

    def line(self) -> int:
        """The line number at the current position."""
        self._line += self.text.count("\n", self._counted, self.position)
        self._counted = self.position
        return self._line

    def refill(self) -> bool:
        """Drop the consumed text and at least double the rest, so that retries take linear time. False at the end."""
        line = self.line()
        parts = [self.text[self.position :]]
        missing = len(parts[0])
        if missing > LINE_BYTES_MAX:
            raise Unreadable(line, f"the value is longer than the limit of {LINE_BYTES_MAX >> 20} MiB")
        for block in self._blocks:
            parts.append(block)
            missing -= len(block)
            if missing < 0:
                break
        self.text = "".join(parts)
        self.position = self._counted = 0
        return len(parts) > 1

    def peek(self, blank: re.Pattern[str]) -> str:
        """Skip text that matches `blank` and return the next character, or "" at the end."""
        while True:
            if skipped := blank.match(self.text, self.position):
                self.position = skipped.end()
            if self.position < len(self.text):
                return self.text[self.position]
            if not self.refill():
                return ""
