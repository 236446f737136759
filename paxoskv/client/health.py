"""How a node does, as far as what it says tells: whether it says anything, and how long its answers take."""

import asyncio
from collections.abc import Callable
from typing import Final

from paxoskv.client.connection import Connection

# While something is asked of a node it has to say something every so often. One that does not is asked for a sign of
# life, and given up for hanging if none comes by the second look after that.
_LOOK_S: Final = 0.1
_PROBE_LOOKS: Final = 2
# A node that lives and is late has enough to do: each sign of life doubles the silence until it is asked for the next.
_CALM_LOOKS_MAX: Final = 16
# A node is slow where so many answers in a row, one of each look, took so many times as long as those of others, and as
# its own once did, and so much more than that.
_SLOW_ANSWERS: Final = 3
_SLOW_TIMES: Final = 3.0
_SLOW_S: Final = 0.005
# One call goes to a slow node every so often, to see whether it still is.
_RETRY_S: Final = 1.0


class Health:
    """One node's. `group` is a list that those of one client share, and enter themselves into."""

    def __init__(self, group: "list[Health]", on_silence: Callable[[Connection], None]) -> None:
        self.watched: Connection | None = None
        """On which the node is listened for."""
        self.samples = True
        """The next answer is to be timed."""
        self._group = group
        self._on_silence = on_silence
        self._silent = 0
        """Looks in a row at which nothing had come."""
        self._calm = 1
        """As many of them mean nothing."""
        self._is_probed = False
        # Seconds, of writes and of reads: what the last answer took that was timed, and what the quickest did.
        self._last = [0.0, 0.0]
        self._best = [float("inf"), float("inf")]
        self._slow = [0, 0]
        self._retry_at = 0.0
        group.append(self)

    def watch(self, connection: Connection) -> None:
        """Something is asked there from now on."""
        self.watched = connection
        if connection.heard:
            self._silent = 0
            connection.heard = False
        asyncio.get_running_loop().call_later(_LOOK_S, self._look, connection)

    def _look(self, connection: Connection) -> None:
        if self.watched is not connection:
            return
        self.samples = True
        if connection.closed or not connection.is_asked:
            self.watched = None
            return
        # Looks count, not seconds: this loop may have been busy itself, or stopped. And while this client cannot even
        # write all that it wants to, nothing can come back.
        if connection.heard or connection.suspect or not connection.writable:
            self._silent = 0
            self._calm = min(2 * self._calm, _CALM_LOOKS_MAX) if self._is_probed else 1
            self._is_probed = False
        else:
            self._silent += 1
        connection.heard = False
        if self._silent == self._calm:
            self._is_probed = True
            connection.probe()
        elif self._silent >= self._calm + _PROBE_LOOKS:
            self._silent = 0
            self._calm = 1
            self._is_probed = False
            self._on_silence(connection)
        asyncio.get_running_loop().call_later(_LOOK_S, self._look, connection)

    def took(self, is_read: bool, seconds: float) -> None:
        """An answer has come after so long."""
        self.samples = False
        self._last[is_read] = seconds
        self._best[is_read] = min(self._best[is_read], seconds)
        others = [each._last[is_read] for each in self._group if each is not self and each._last[is_read]]
        # A node that is far away always takes longer. That is no reason to have its keys change hands.
        usual = max(min(others, default=seconds), self._best[is_read])
        if seconds > _SLOW_TIMES * usual + _SLOW_S:
            self._slow[is_read] += 1
        else:
            self._slow[is_read] = 0

    def should_avoid(self, is_read: bool) -> bool:
        """Whether another node is better asked, as it is but for one call now and then."""
        if self._slow[is_read] < _SLOW_ANSWERS:
            return False
        now = asyncio.get_running_loop().time()
        if now < self._retry_at:
            return True
        self._retry_at = now + _RETRY_S
        self.samples = True
        return False
