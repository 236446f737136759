"""What all components of a node share: configuration, log, clocks and background tasks."""

import asyncio
from collections.abc import Callable
from typing import Any, Final, NoReturn

from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.lost_votes import LostVotes
from paxoskv.runtime.logs import Log
from paxoskv.runtime.pauses import Pauses
from paxoskv.server.auth.tls import NodeTls
from paxoskv.server.config import ClusterConfig, Options
from paxoskv.server.lifecycle.exits import Exit
from paxoskv.server.membership.client_addresses import ClientAddresses
from paxoskv.server.peers.clocks import Clocks
from paxoskv.wire import peer
from paxoskv.wire.net.machine import current_machine
from paxoskv.wire.security.node_certificate import PeerIdentity, Role
from paxoskv.wire.vitals import Vitals

TASK_FAILED: Final = "a task of the node failed"
"""The message passed to the loop's exception handler when a background task raises."""


def _raise_lost_votes(evidence: str) -> NoReturn:
    raise LostVotes(evidence)


class NodeContext:
    """The environment of one running node."""

    def __init__(
        self,
        config: ClusterConfig,
        number: int,
        options: Options,
        codec: peer.Codec[Any],
        log: Log,
        cluster_map: ClusterMap,
    ) -> None:
        self.id = number
        self.config = config
        self.cluster_map = cluster_map
        """The newest map that this node knows to be chosen. It, not `config.nodes`, lists the members."""
        self.client_addresses = ClientAddresses()
        self.client_addresses.record(cluster_map, number, str(config.node(number).client))
        self.options = options
        self.codec = codec
        self.vitals = Vitals()
        self.log = log
        self.data_path = config.node(number).data
        self.tls = NodeTls(config.node(number).tls_dir, log, self._own_role)
        self.loop = asyncio.get_running_loop()
        self.machine = current_machine()
        self.exit: asyncio.Future[Exit] = self.loop.create_future()
        self.on_lost_votes: Callable[[str], NoReturn] = _raise_lost_votes
        """Marks the data directory with this evidence, and ends the process at once. `lifecycle.run` sets it."""
        self.stopped = False
        """Storage is about to close, so no more input may be processed."""
        self.clock_offset = 0.0
        """Seconds added to `now` by fault injection."""
        self.clocks = Clocks(self)
        self.pauses = Pauses()
        self._started_at = self.machine.monotonic()
        self._tasks: dict[asyncio.Task[None], None] = {}

    def now(self) -> float:
        """Monotonic seconds. The loop's clock is coarser and may have another origin: pass the loop only delays."""
        return self.machine.monotonic() + self.clock_offset

    def wall_ms(self) -> int:
        """The upper bound of the cluster time in Unix milliseconds. Add a TTL to it only if `clocks.knows_time()`."""
        return self.clocks.time_ms()

    def uptime_s(self) -> float:
        """Seconds since the node started."""
        return self.machine.monotonic() - self._started_at

    def check_certificate(self, transport: asyncio.BaseTransport, node: int) -> None:
        """Raise ProtocolError if TLS is in use and the connection's certificate is not this peer's."""
        addresses = {member.id: member.peer for member in self.cluster_map.members}
        self.tls.check_peer(transport, self.config.cluster, node, addresses.get(node) or None)

    def _own_role(self) -> Role:
        own, addresses = self.config.node(self.id), {member.id: member.peer for member in self.cluster_map.members}
        identity = PeerIdentity(self.config.cluster, self.id, addresses.pop(self.id, "") or str(own.peer))
        return Role(identity, own.client.host, has_peers=bool(addresses))

    def request_exit(self, reason: Exit) -> None:
        """Begin a graceful shutdown. The first reason counts."""
        if not self.exit.done():
            self.exit.set_result(reason)

    def spawn(self, coroutine: Any) -> asyncio.Task[None]:
        """Run a background task until the node stops. An exception in it terminates the node."""
        return self.adopt(self.loop.create_task(coroutine))

    def adopt(self, task: asyncio.Task[None]) -> asyncio.Task[None]:
        """Treat a running task like one of `spawn`."""
        self._tasks[task] = None
        task.add_done_callback(self._on_task_done)
        return task

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        del self._tasks[task]
        if not task.cancelled() and (error := task.exception()) is not None:
            self.loop.call_exception_handler({"message": TASK_FAILED, "exception": error})

    async def stop(self, spared: asyncio.Task[None] | None = None) -> None:
        """Cancel all background tasks but `spared`, and wait for them."""
        self.stopped = True
        tasks = [task for task in self._tasks if task is not spared]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
