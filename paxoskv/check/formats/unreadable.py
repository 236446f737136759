"""The error that every history reader raises."""

from typing import Final

from paxoskv.check.sentences import printable

_MESSAGE_CHARACTERS_MAX: Final = 400


class Unreadable(Exception):
    """A history file is malformed, empty or ambiguous. The message says where, and what is wrong.

    Attributes:
        line: The number of the offending line, or 0 if the problem concerns the whole input.
        message: The problem, without the line number.
    """

    def __init__(self, line: int, message: str) -> None:
        # Messages quote the input, which may be huge or contain terminal control sequences.
        if len(message) > _MESSAGE_CHARACTERS_MAX:
            half = _MESSAGE_CHARACTERS_MAX // 2
            message = f"{message[:half]}...{message[-half:]}"
        message = printable(message)
        super().__init__(f"line {line}: {message}" if line else message)
        self.line = line
        self.message = message
