"""A gateway's metrics and probes. Their port has no login, so they reveal no keys, values or users."""

from collections.abc import Iterator
from importlib.metadata import version

from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from paxoskv.client.nodes.routing import Router
from paxoskv.frontends.connections import Connections
from paxoskv.frontends.request_metrics import request_metrics
from paxoskv.frontends.request_stats import RequestStats
from paxoskv.gateway.backend import GatewayHost
from paxoskv.gateway.cluster import ClusterView
from paxoskv.runtime.families import CONTENT_TYPE, labelled, render, scalar
from paxoskv.runtime.monitoring_port import MonitoringServer, serve_body, serve_constant, serve_probe


class GatewayMonitor(Collector):
    """Starts counting the host's requests. `server` serves the routes."""

    def __init__(self, host: GatewayHost, cluster: ClusterView, connections: Connections, router: Router) -> None:
        self.is_stopping = False
        self._host, self._cluster, self._connections, self._router = host, cluster, connections, router
        self._requests = host.resources.stats = RequestStats()
        self._release = version("paxoskv")
        self.server = MonitoringServer(
            {
                "/metrics": serve_body(lambda: render(self), CONTENT_TYPE),
                "/livez": serve_constant(b"ok\n", "text/plain"),
                "/readyz": serve_probe(self._check),
            }
        )

    async def _check(self) -> str | None:
        if self.is_stopping:
            return "stopping"
        error = await self._cluster.check_health()
        return None if error is None else f"a quorum read failed ({error.code}); the gateway's log has the reason"

    def collect(self) -> Iterator[Metric]:
        """Yield the gateway's metrics."""
        identity = {(self._cluster.name, self._release): 1}
        yield labelled("gateway_info", "The gateway's cluster and release.", ("cluster", "release"), identity)
        yield scalar("gateway_clients", "Open connections of applications.", self._connections.count)
        yield scalar("gateway_clients_max", "Limit on those connections.", self._connections.limit)
        yield scalar("gateway_requests_in_flight", "Operations that have no result yet.", self._host.in_flight)
        text = "Size of the Redis commands that were received and have not started."
        yield scalar("gateway_redis_queued_bytes", text, self._connections.redis.queued_bytes())
        text = "Single-key operations and HTTP transactions that were hedged or sent again."
        yield scalar("gateway_resent_total", text, self._host.relay.resent)
        up = {(link.address,): self._cluster.responds(link) for link in self._router.links}
        yield labelled("gateway_node_up", "Whether the node is connected and responds.", ("address",), up)
        yield from request_metrics(self._requests, "gateway_")
