"""The client's one failover loop: try each node once, back off, and start over."""

import asyncio
import math
from collections.abc import Callable, Container
from typing import Final

from paxoskv.client.nodes.link import Link
from paxoskv.client.nodes.routing import Router

_BACKOFF_S_MIN: Final = 0.02
BACKOFF_S_MAX: Final = 0.5

Pick = Callable[[Container[Link]], Link | None]
"""A function that returns the best link other than those already tried, or None if there is none."""


class Failover:
    """Chooses the nodes for one request. The caller adds a link to `tried` once it has failed."""

    def __init__(self, router: Router, backoff_s_max: float = BACKOFF_S_MAX) -> None:
        self.tried: set[Link] = set()
        self._router = router
        self._backoff_s = _BACKOFF_S_MIN
        self._backoff_s_max = backoff_s_max

    async def next_link(self, pick: Pick, deadline: float = math.inf) -> Link | None:
        """Wait for a node to try. Returns None if there is none before the deadline, which is in loop time.

        Raises if the client is closed, or if waiting is pointless (see `Router.check_reachable`).
        """
        while True:
            self._router.check_open()
            link = pick(self.tried)
            if link is None or not link.usable:
                self._router.check_reachable()
            if link is not None:
                return link
            left_s = deadline - asyncio.get_running_loop().time()
            # A round that would begin at the deadline could only replace the last error with a vaguer one.
            if left_s <= (self._backoff_s if self.tried else 0):
                return None
            await self.start_over(left_s)

    async def start_over(self, left_s: float) -> None:
        """Wait up to `left_s` until another round is worthwhile. Then every node may be tried again."""
        if not self.tried:
            await self._router.wait_for_node(left_s if left_s < math.inf else self._backoff_s_max)
            return
        seconds, self._backoff_s = self._backoff_s, min(2 * self._backoff_s, self._backoff_s_max)
        self.tried.clear()
        await self._router.back_off(min(seconds, left_s))
