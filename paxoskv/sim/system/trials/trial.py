"""What all trials share: the cluster, clients, values, and the checks of progress and traffic."""

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Awaitable, Iterable, Iterator
from typing import Any, Final, cast

from paxoskv.client.client import Client
from paxoskv.core.errors import PaxosKVError
from paxoskv.core.limits import Limits
from paxoskv.core.operations import GET
from paxoskv.paxos import records as paxos_records
from paxoskv.paxos.register import user_view
from paxoskv.raft import records as raft_records
from paxoskv.sim.system.loop import Host, ProcessLoop
from paxoskv.sim.system.nodes import Cluster, Server
from paxoskv.sim.system.world import new_client
from paxoskv.wire import client as wire
from paxoskv.wire import framing

_COPIES_SHARE_MAX: Final = 0.2
# Heartbeats and polls between two hosts.
_IDLE_BYTES_PER_S: Final = 2000


class TrialFailed(Exception):
    """A check of a trial has failed. The arguments are the kind of failure and its description."""


class CopyCounter:
    """Counts repeated requests in a client host's output, independently of the client's own bookkeeping.

    The writes that it sees must all differ, so that equal ones are copies. Equal gets may belong to different calls.
    """

    def __init__(self) -> None:
        self.total_bytes = 0
        self.copied_bytes = 0
        self._seen: set[bytes] = set()
        self._buffers: dict[asyncio.Transport, framing.FrameBuffer] = defaultdict(
            lambda: framing.FrameBuffer(Limits().frame_bytes_max)
        )

    def __call__(self, transport: asyncio.Transport, data: bytes) -> None:
        """Count the requests that `data` completes."""
        for body in self._buffers[transport].feed(data):
            for request in wire.parse_requests(body) if body.startswith(wire.REQUESTS_BEGIN) else ():
                contents = framing.encode((request.kind, request.key, request.argument, request.condition))
                self.total_bytes += len(contents)
                self.copied_bytes += len(contents) * (request.kind != GET and contents in self._seen)
                self._seen.add(contents)


class Trial:
    """The context of one trial. Its clients run in the calling process, on `host`."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.world = cluster.world
        self.network = cluster.world.network
        self.rng = cluster.world.new_rng("trial")
        self.host = cast(ProcessLoop, asyncio.get_running_loop()).machine

    def log(self, text: str) -> None:
        """Add a line to the run's log."""
        self.world.log("trial", text)

    def connect(self, only: Server | None = None, **options: Any) -> Client:
        """Create a client of the whole cluster, or of one server."""
        if only is not None:
            return new_client([only.client_address], discover=False, **options)
        endpoints = self.cluster.endpoints()
        return new_client(endpoints, prefer=self.rng.choice((None, self.rng.randrange(len(endpoints)))), **options)

    def draw_values(self, count: int, size: int) -> dict[bytes, bytes]:
        """Return distinct values for new keys."""
        tokens = [self.world.history.new_token() for _ in range(count)]
        return {b"large/" + token: token.ljust(size, b".") for token in tokens}

    def holds(self, server: Server, key: bytes, value: bytes | None) -> bool:
        """Whether a running node has this value, or none. A read through it would fetch the value from its peers."""
        assert server.node is not None
        engine: Any = server.node.driver.engine
        record, stored = engine.records.resident.get(key), server.drive.database.records.get(key)
        if self.world.scenario.mode == "raft":
            return value == (record or raft_records.Records(0).decode(key, stored)).value
        return value == user_view((record or paxos_records.Records(0).decode(key, stored)).register)[0]

    def limit_bandwidth(self, hosts: Iterable[Host], bits_per_s: float) -> None:
        """Make the hosts' links thin."""
        queue_s = self.rng.choice((0.02, 0.1, 0.3))
        for host in hosts:
            self.log(f"limits {host.name} to {bits_per_s / 1e6:.2f} Mbit/s, with a queue of {queue_s} s")
            self.network.limit_bandwidth(host.address, bits_per_s, queue_s)

    async def require[T](self, what: str, call: Awaitable[T]) -> T:
        """Return the result of a call that must succeed. Raises TrialFailed."""
        began_at = self.world.scheduler.now
        try:
            result = await call
        except PaxosKVError as error:
            elapsed_s = self.world.scheduler.now - began_at
            raise TrialFailed("progress", f"{what} has failed after {elapsed_s:.1f} s: {error!r}") from None
        self.log(f"{what} has taken {self.world.scheduler.now - began_at:.3f} s")
        return result

    async def require_all[T](self, what: str, calls: Iterable[Awaitable[T]]) -> list[T]:
        """Run calls at once, all of which must succeed. Raises TrialFailed."""

        async def run() -> list[T]:
            outcomes = await asyncio.gather(*calls, return_exceptions=True)
            for outcome in outcomes:
                if isinstance(outcome, BaseException):
                    raise outcome
            return cast("list[T]", outcomes)

        return await self.require(what, run())

    @contextlib.contextmanager
    def expecting_few_copies(self, free_bytes: int = 0) -> Iterator[None]:
        """Check that the clients repeat only a small share of their requests' bytes, beyond `free_bytes`."""
        counter = self.network.taps[self.host.address] = CopyCounter()
        try:
            yield
        finally:
            del self.network.taps[self.host.address]
        self.log(f"copies are {counter.copied_bytes} of {counter.total_bytes} bytes of requests")
        if counter.copied_bytes - free_bytes > _COPIES_SHARE_MAX * counter.total_bytes:
            raise TrialFailed("copies", f"{counter.copied_bytes} of {counter.total_bytes} bytes of requests are copies")

    @contextlib.contextmanager
    def expecting_traffic(self, what: str, host: Host, bytes_max: float) -> Iterator[None]:
        """Check that a host receives at most this much, apart from heartbeats. Raises TrialFailed."""
        began_at, before = self.world.scheduler.now, self.network.received_bytes[host.address]
        yield
        received = self.network.received_bytes[host.address] - before
        bytes_max += _IDLE_BYTES_PER_S * len(self.cluster.servers) * (1 + self.world.scheduler.now - began_at)
        self.log(f"{host.name} has received {received} bytes for {what}, and may receive {bytes_max:.0f}")
        if received > bytes_max:
            raise TrialFailed("copies", f"{host.name} has received {received} bytes for {what}, not {bytes_max:.0f}")
