"""Connects a node to the HTTP routes. Imported only with `--listen-http`, because aiohttp is slow to load.

Other members' figures come from their heartbeats. The dashboard therefore needs neither credentials nor their HTTP
addresses, and never waits for them.
"""

import asyncio
import contextlib
import shutil
import threading
import time
from typing import Final

from msgspec.structs import asdict

from paxoskv.core.address import Address
from paxoskv.core.errors import PaxosKVError
from paxoskv.core.operations import GET, Operation
from paxoskv.core.slots import SLOTS
from paxoskv.core.system_keys import SYSTEM_PREFIX
from paxoskv.server.lifecycle.listening import listen
from paxoskv.server.monitoring.app import HttpServer
from paxoskv.server.monitoring.health import DOWN, Health, MemberHealth, find_clock_problem, find_problem, summarize
from paxoskv.server.monitoring.histogram import Histogram
from paxoskv.server.monitoring.load import LoadWindow
from paxoskv.server.monitoring.metrics import Scrape
from paxoskv.server.monitoring.requests import RequestStats
from paxoskv.server.node import Node
from paxoskv.storage.sqlite import SqliteStorage
from paxoskv.wire.vitals import Vitals

_PROBE_KEY: Final = SYSTEM_PREFIX + b"ready"
_PROBE_TIMEOUT_S: Final = 2.0
_SAMPLE_S: Final = 1.0
_DISK_SAMPLE_S: Final = 5.0


async def start_http(node: Node, storage: SqliteStorage, address: Address) -> None:
    """Serve HTTP until the node stops. Raises ConfigurationError."""
    source = NodeSource(node, storage)
    server = HttpServer(source)
    await server.start()
    listener = await listen(address, server.accept, "http")

    async def run() -> None:
        try:
            await source.sample()
        finally:
            listener.close()
            await server.close()

    node.context.spawn(run())
    node.context.log.info("serving http", url=f"http://{address}/")


class NodeSource:
    """Measures a node and reports its view of the cluster. Implements `server.monitoring.app.Source`."""

    def __init__(self, node: Node, storage: SqliteStorage) -> None:
        self._node = node
        self._context = node.context
        self._requests = node.dispatcher.stats = RequestStats()
        self._commits = Histogram()
        storage.writer.observe_commit = self._commits.observe
        self._disk_space: tuple[int, int] | None = None

    async def sample(self) -> None:
        """Keep the node's vitals current until cancelled."""
        # A daemon thread, so that a hung file system blocks neither the event loop nor the exit.
        threading.Thread(target=self._sample_disk_space, name="disk-space", daemon=True).start()
        window = LoadWindow(self._requests, time.monotonic())
        while True:
            await asyncio.sleep(_SAMPLE_S)
            window.update(self._context.vitals, time.monotonic())
            self._context.vitals.keys = self._node.status()["keys"]

    def _sample_disk_space(self) -> None:
        while not self._context.stopped:
            try:
                usage = shutil.disk_usage(self._context.data_path)
                self._disk_space = usage.total, usage.free
            except OSError:
                self._disk_space = None
            time.sleep(_DISK_SAMPLE_S)

    def scrape(self) -> Scrape:
        """Return the current metrics."""
        return Scrape(self._node.status(), self._assess(), self._requests, self._commits, self._disk_space)

    def overview(self) -> object:
        """Return the dashboard's data."""
        context, membership = self._context, self._node.members.describe()
        return asdict(membership) | {
            "cluster": context.config.cluster,
            "mode": context.config.mode,
            "node": context.id,
            "leader": self._node.dispatcher.leader_hint,
            "health": self._assess(),
            "members": [
                asdict(member) | asdict(self._vitals_of(member.id)) | {"problem": self._problem_of(member.id)}
                for member in membership.members
            ],
            "slots": SLOTS,
            "ranges": [
                {"start": each.start, "end": end, "old": each.old, "new": each.new}
                for each, end in context.cluster_map.spans()
            ],
        }

    async def check_readiness(self) -> str | None:
        """Return why the node is not ready, or None if it votes, has its data and has just reached a quorum."""
        own, move = self._context.id, self._context.cluster_map.move
        if self._node.dispatcher.stopping:
            return "stopping"
        if problem := self._problem_of(own):
            return problem
        if move is not None and own in move.joining:
            return "joining"
        if not (health := self._assess()).quorum:
            return health.summary
        # Heartbeats reveal a paused peer only after seconds, and say nothing about a missing Raft leader.
        with contextlib.suppress(PaxosKVError, TimeoutError):
            async with asyncio.timeout(_PROBE_TIMEOUT_S):
                read = Operation(GET, _PROBE_KEY, deadline=self._context.now() + _PROBE_TIMEOUT_S)
                await self._node.dispatcher.execute(read)
                return None
        return "a quorum read failed"

    def _assess(self) -> Health:
        current = self._context.cluster_map
        members = [self._health_of(each.id, each.client) for each in current.members]
        return summarize(members, self._node.driver.engine.required_majorities())

    def _health_of(self, node: int, address: str | None) -> MemberHealth:
        clocks = self._context.clocks
        offset_s = clocks.offset_s(node)
        clock_problem = find_clock_problem(offset_s, clocks.is_unknown_to(node))
        return MemberHealth(node, address, self._problem_of(node), offset_s, clock_problem)

    def _problem_of(self, node: int) -> str | None:
        peers = self._node.peers
        if node not in peers.reachable():
            return DOWN
        if node == self._context.id and peers.refusal():
            return "refused"
        return find_problem("ready" if node in peers.reachable_voters() else "joining", self._vitals_of(node).disk)

    def _vitals_of(self, node: int) -> Vitals:
        if node == self._context.id:
            return self._context.vitals
        heartbeat = self._node.peers.heartbeats.get(node)
        return heartbeat.vitals if heartbeat is not None and node in self._node.peers.reachable() else Vitals()
