"""Fair scheduling of pipelined commands across the connections of one node.

Commands that start together form one engine iteration, and every client waits for it to end. Very large batches also
contend for keys and overflow the CPU caches. Each event-loop iteration therefore has a budget of commands.

Commands in flight are limited too: in an overloaded cluster they would time out with an unknown outcome, whereas here
they only wait. Each connection has its own share, so one client's slow keys do not block another.
"""

import asyncio
from collections import OrderedDict
from typing import Final, Protocol

COMMANDS_PER_ITERATION: Final = 512
"""Once this many commands have started in an event-loop iteration, further connections wait."""
CALLS_SHARED: Final = 4096
"""Limit on commands in flight, divided among the backlogged connections."""
CALLS_MIN: Final = 16
"""Minimum share of one connection."""


class Connection(Protocol):
    """A connection with queued commands."""

    def run_slot(self) -> None:
        """Start a batch of commands: the connection has reached the front of the queue."""


class FairQueue:
    """Connections waiting to start commands, in arrival order."""

    def __init__(self) -> None:
        self._waiting: OrderedDict[Connection, None] = OrderedDict()
        self._budget = COMMANDS_PER_ITERATION
        self._scheduled = False
        self.backlogged: set[Connection] = set()
        """Connections that have queued commands, for any reason."""

    @property
    def share(self) -> int:
        """How many commands each connection may have in flight."""
        return max(CALLS_MIN, CALLS_SHARED // (len(self.backlogged) or 1))

    def try_admit(self, connection: Connection) -> bool:
        """Return True if the connection may start commands now. Otherwise queue it for a later `run_slot`."""
        if self._budget > 0 and not self._waiting:
            return True
        self._waiting[connection] = None
        return False

    def charge(self, commands: int) -> None:
        """Deduct started commands from this iteration's budget."""
        self._budget -= commands
        self._serve_soon()

    def _serve_soon(self) -> None:
        if not self._scheduled:
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self._serve)

    def _serve(self) -> None:
        self._scheduled = False
        self._budget = COMMANDS_PER_ITERATION
        if self._waiting:
            # Scheduled first, so that an exception in one connection does not strand the others.
            self._serve_soon()
        while self._budget > 0 and self._waiting:
            self._waiting.popitem(last=False)[0].run_slot()
