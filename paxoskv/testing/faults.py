"""Random faults around an application of unknown length.

A test may be over in milliseconds, and most of its bugs need a fault during a call. So faults are set off by the
application's requests, and by a timer only while it is idle. They come one at a time and their number is limited, so
every run ends with a healthy cluster. None loses data or changes a clock: all guarantees hold throughout.
"""

import asyncio
import contextlib
import random
from typing import Final

from paxoskv.sim.system.faults import Nemesis
from paxoskv.sim.system.loop import ProcessLoop
from paxoskv.sim.system.nodes import Cluster

# Relative frequencies. The first two hide the outcome of a call, which is what applications most often mishandle.
_KINDS: Final = {
    "hold_replies": 6,
    "outage": 3,
    "kill": 2,
    "power_cut": 1,
    "pause": 2,
    "isolate": 1,
    "split": 1,
    "slow_link": 1,
    "reset_connections": 1,
}
# On both sides of the client's default timeout, and of the default TTL of a lock.
_DURATIONS_S: Final = (0.1, 1.0, 7.0, 7.0, 12.0)
_CALL_S: Final = 0.003
_IDLE_S: Final = 10.0


class RandomFaults(Nemesis):
    """Strikes the cluster, and the network between it and the application's host."""

    def __init__(self, cluster: Cluster, application: str) -> None:
        super().__init__(cluster)
        self._application = application
        self._dice = cluster.world.new_rng("faults")
        self._share = self._dice.choice((0.03, 0.1, 0.3, 0.6))
        """The share of requests that set off a fault."""
        self._greeted: set[asyncio.Transport] = set()
        self._has_begun = asyncio.Event()
        self._is_due = asyncio.Event()

    def _on_write(self, connection: asyncio.Transport, data: bytes) -> None:
        # The first write is the handshake. Sparing it lets an application start.
        if connection in self._greeted:
            self._has_begun.set()
            if self._dice.random() < self._share:
                self._is_due.set()
        self._greeted.add(connection)

    async def run(self, loop: ProcessLoop) -> None:
        """Inject this seed's faults. Killing the process ends the current one, except for what `heal` undoes."""
        dice = self._dice
        self._network.taps[self._application] = self._on_write
        await self._has_begun.wait()
        for _ in range(dice.choice((1, 2, 4, 6))):
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(dice.expovariate(1 / _IDLE_S)):
                    await self._is_due.wait()
            [kind], seconds = dice.choices(list(_KINDS), list(_KINDS.values())), dice.choice(_DURATIONS_S)
            await asyncio.sleep(_CALL_S * dice.random())
            self._world.log("nemesis", f"begins {kind.replace('_', '-')}, for {seconds} s")
            await asyncio.gather(getattr(self, kind)(dice, seconds), asyncio.sleep(seconds))
            await asyncio.sleep(dice.choice((0.0, 1.0, 3.0)))
            self._is_due.clear()

    async def hold_replies(self, rng: random.Random, seconds: float) -> None:
        """Let the application's requests through, but not the replies."""
        routes = [(server.host.address, self._application) for server in self._cluster.servers]
        with self._counted_in(self._network.blocked, routes):
            await asyncio.sleep(seconds)

    async def outage(self, rng: random.Random, seconds: float) -> None:
        """Kill a majority of the nodes, or all of them."""
        servers = self._cluster.servers
        await self._crash(rng.sample(servers, rng.choice((len(servers) // 2 + 1, len(servers)))), False, seconds)
