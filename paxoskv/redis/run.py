"""A run: plain GETs, or plain SETs, of different keys, that have come together on a connection with nothing under way.

Bulk loads are such. They have nothing to be ordered with, so they are no more than their operations and a place for
each answer. As a solo command does, they get calls as soon as anything else happens on the connection.
"""

from itertools import count, repeat
from typing import Final

from paxoskv.core.operations import GET, PUT, Operation

NOT_YET: Final = b""


class Run:
    """Of a `connection`, which is told each result with the index of its command."""

    __slots__ = ("answered", "has_errors", "kind", "operations", "protocol", "replies")

    def __init__(
        self, connection: object, keys: list[bytes], values: list[bytes], deadline: float, protocol: int
    ) -> None:
        """GETs have no `values`."""
        self.kind = PUT if values else GET
        arguments = values or repeat(None)
        waiting = zip(repeat(connection), count())
        self.operations = list(
            map(Operation, repeat(self.kind), keys, arguments, repeat(None), repeat(deadline), waiting)
        )
        self.replies = [NOT_YET] * len(keys)
        self.has_errors = False
        self.protocol = protocol
        self.answered = 0
        """How many replies were taken."""

    def take_replies(self) -> list[bytes]:
        """Those that were not taken yet, up to the first that is missing."""
        start = self.answered
        self.answered = self.replies.index(NOT_YET) if NOT_YET in self.replies else len(self.replies)
        return self.replies[start : self.answered]
