"""Connects a node to the HTTP routes. Imported only with `--listen-http`, because aiohttp is slow to load.

Other members' figures come from their heartbeats. The dashboard therefore needs neither credentials nor their HTTP
addresses, and never waits for them.
"""

import asyncio
import time
from typing import Final

from msgspec.structs import asdict

from paxoskv.core.address import Address
from paxoskv.core.slots import SLOTS
from paxoskv.frontends.request_stats import RequestStats
from paxoskv.runtime.histogram import Histogram
from paxoskv.runtime.listening import SMALL_BURST, Port
from paxoskv.server.monitoring import probes
from paxoskv.server.monitoring.app import HttpServer
from paxoskv.server.monitoring.health import Health, judge
from paxoskv.server.monitoring.load import LoadWindow
from paxoskv.server.monitoring.metrics import Scrape
from paxoskv.server.monitoring.own_view import current_vitals, own_view
from paxoskv.server.node import Node
from paxoskv.storage.sqlite import SqliteStorage
from paxoskv.wire.vitals import Vitals

_SAMPLE_S: Final = 1.0


async def start_http(node: Node, storage: SqliteStorage, address: Address) -> None:
    """Serve HTTP until the node stops. Raises ConfigurationError."""
    source = NodeSource(node, storage)
    server = HttpServer(source)
    await server.start()
    is_secure = node.context.options.http_tls
    accept = node.context.tls.secure_http(server.accept) if is_secure else server.accept
    listener = Port(address, accept, "http", node.context.log, burst=SMALL_BURST)
    await listener.open()

    async def run() -> None:
        try:
            await source.sample()
        finally:
            listener.close()
            await server.close()

    node.context.spawn(run())
    node.context.log.info("serving http", url=f"{'https' if is_secure else 'http'}://{address}/")


class NodeSource:
    """Measures a node and reports its view of the cluster. Implements `server.monitoring.app.Source`."""

    def __init__(self, node: Node, storage: SqliteStorage) -> None:
        self._node = node
        self._context = node.context
        self._requests = node.dispatcher.resources.stats = RequestStats()
        self._commits = Histogram()
        storage.writer.observe_commit = self._commits.observe

    async def sample(self) -> None:
        """Keep the load figures in the node's vitals current until cancelled."""
        window = LoadWindow(self._requests, time.monotonic())
        while True:
            await asyncio.sleep(_SAMPLE_S)
            window.update(self._context.vitals, time.monotonic())
            self._context.vitals.keys = self._node.status()["keys"]

    def scrape(self) -> Scrape:
        """Return the current metrics."""
        queued_bytes = self._node.clients.redis.queued_bytes()
        return Scrape(self._node.status(), self._assess(), self._requests, self._commits, queued_bytes)

    def overview(self) -> object:
        """Return the dashboard's data."""
        context, membership, health = self._context, self._node.members.describe(), self._assess()
        vitals, problems = (
            current_vitals(context, self._node.peers),
            {each.node: each.problem for each in health.members},
        )
        voting = context.cluster_map.in_force()
        return asdict(membership) | {
            "cluster": context.config.cluster,
            "mode": context.config.mode,
            "node": context.id,
            "leader": self._node.dispatcher.leader_hint,
            "health": health,
            "members": [
                asdict(member) | asdict(vitals.get(member.id) or Vitals()) | {"problem": problems[member.id]}
                for member in membership.members
            ],
            "slots": SLOTS,
            "ranges": [
                {
                    "start": each.start,
                    "end": end,
                    "old": each.old,
                    "new": each.new,
                    "available": health.serves(voting.range_of(each.start)),
                }
                for each, end in context.cluster_map.spans()
            ],
        }

    async def check_cluster(self) -> str | None:
        """See `probes.check_cluster`."""
        return await probes.check_cluster(self._node.dispatcher, self._assess())

    async def check_node(self) -> str | None:
        """See `probes.check_node`."""
        return await probes.check_node(self._node.dispatcher, self._assess())

    def _assess(self) -> Health:
        return judge(own_view(self._context, self._node.peers, self._node.driver))
