"""Pipelines take turns: in one round of the event loop a node begins some hundreds of their commands, not all.

Whatever is begun together is one turn of the engine, and everybody waits for its end. Thousands at once also meet each
other on their keys, and have left the processor's caches before they are sent.

They also share what may be under way. More than a cluster does in an operation's time would end in doubt, and here it
only waits. Each has a share of its own, so that nobody waits for another's slow keys.
"""

import asyncio
from collections import OrderedDict
from typing import Final, Protocol

COMMANDS_PER_ITERATION: Final = 512
"""Past so many no further pipeline begins any."""
CALLS_SHARED: Final = 4096
"""Commands under way, of all pipelines that have more;"""
CALLS_MIN: Final = 16
"""but so many of each at least."""


class Connection(Protocol):
    """A connection with several commands to begin."""

    def run_slot(self) -> None:
        """Begin some."""


class FairQueue:
    """Those of one node that wait, in the order in which they came."""

    def __init__(self) -> None:
        self._waiting: OrderedDict[Connection, None] = OrderedDict()
        self._budget = COMMANDS_PER_ITERATION
        self._scheduled = False
        self.backlogged: set[Connection] = set()
        """Those that have commands which are not begun, for whatever reason."""

    @property
    def share(self) -> int:
        """How many commands each may have under way."""
        return max(CALLS_MIN, CALLS_SHARED // (len(self.backlogged) or 1))

    def try_admit(self, connection: Connection) -> bool:
        """Whether it may begin commands now. If not, it is given its turn later."""
        if self._budget > 0 and not self._waiting:
            return True
        self._waiting[connection] = None
        return False

    def charge(self, commands: int) -> None:
        """So many were begun."""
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
            # First, so that what one of them raises does not leave the others waiting.
            self._serve_soon()
        while self._budget > 0 and self._waiting:
            self._waiting.popitem(last=False)[0].run_slot()
