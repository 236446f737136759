"""Syslog priorities for output that goes to systemd's journal.

journald reads a prefix such as `<4>` at the start of each line as its priority, and removes it. A line without one is
recorded as `info`, so `journalctl -p warning` would miss it. See sd-daemon(3) and systemd.exec(5).
"""

import io
import os
import sys
from typing import Final, TextIO

_PRIORITIES: Final = {"debug": 7, "info": 6, "warning": 4, "error": 3}
# journald starts a new record after 48 KiB. An encoded character takes at most 6 bytes.
_LINE_CHARACTERS_MAX: Final = 8000


def is_journal(stream: TextIO) -> bool:
    """Whether the stream is connected to the journal. A process may inherit the variable without the stream."""
    try:
        status = os.fstat(stream.fileno())
    except OSError, ValueError:
        return False
    return os.environ.get("JOURNAL_STREAM") == f"{status.st_dev}:{status.st_ino}"


def with_priority(level: str, text: str) -> str:
    """Put the level's prefix wherever journald would start a record, so that the text cannot choose its own."""
    # journald also ends a record at a NUL byte.
    lines = text.replace("\0", "\\x00").split("\n")
    return "\n".join(
        [
            f"<{_PRIORITIES[level]}>{line[start : start + _LINE_CHARACTERS_MAX]}"
            for line in lines
            for start in range(0, len(line) or 1, _LINE_CHARACTERS_MAX)
        ]
    )


class JournalStream(io.TextIOWrapper):
    """Replaces a node's standard output or error. What a node prints there, outside its log, is an error."""

    def __init__(self, stream: TextIO) -> None:
        file = io.FileIO(stream.fileno(), "w", closefd=False)
        super().__init__(io.BufferedWriter(file), encoding="utf-8", errors="backslashreplace", line_buffering=True)
        self._partial_line = ""

    def write(self, text: str) -> int:
        lines, newline, self._partial_line = (self._partial_line + text).rpartition("\n")
        if newline:
            self.write_record("error", lines)
        return len(text)

    def write_record(self, level: str, text: str) -> None:
        """Write whole lines at the given level."""
        super().write(with_priority(level, text) + "\n")

    def flush(self) -> None:
        if self._partial_line:
            self.write("\n")
        super().flush()


def prefix_standard_streams() -> None:
    """Replace standard output and error where they are connected to the journal."""
    if is_journal(sys.stdout):
        sys.stdout = JournalStream(sys.stdout)
    if is_journal(sys.stderr):
        sys.stderr = JournalStream(sys.stderr)
