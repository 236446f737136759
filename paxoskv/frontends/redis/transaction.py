"""What a connection collects between WATCH or MULTI and EXEC."""

from collections.abc import Iterable
from typing import Final

from paxoskv.frontends.redis.atomic.messages import Program

NO_VERSION: Final = -1
"""A watched version that no key has, so that EXEC fails."""


class Transaction:
    """A transaction that has not been executed."""

    def __init__(self) -> None:
        self.program = Program([], 2, [], is_transaction=True)
        """A pipelined WATCH may fill in its versions after EXEC was parsed, but always before EXEC runs."""
        self.keys: set[bytes] = set()
        """The watched and used keys. WATCH may exceed the limit, which EXEC then reports."""
        self.commands: list[list[bytes]] = []
        self.size = 0
        self.slow_commands = 0
        """Number of queued commands, such as INFO, that EXEC runs on the event loop."""
        self.failed = False
        """Whether a command was refused, so that EXEC must abort."""


def mark_present(watched: dict[bytes, int], keys: Iterable[bytes]) -> None:
    """Record that these keys have had a value since WATCH; see `frontends.redis.watched`."""
    for key in keys:
        if watched.get(key) == 0:
            watched[key] = NO_VERSION
