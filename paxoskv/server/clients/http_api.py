"""Serves the HTTP API on a node."""

from contextlib import AbstractAsyncContextManager
from functools import partial

from paxoskv.core import errors
from paxoskv.core.address import Address
from paxoskv.frontends.access import Session
from paxoskv.frontends.http.connection import Connection, time_requests
from paxoskv.frontends.http.responses import HttpError
from paxoskv.frontends.http.routes import Routes
from paxoskv.frontends.http.services import Grant
from paxoskv.runtime.listening import Port
from paxoskv.server.monitoring import probes
from paxoskv.server.monitoring.health import judge
from paxoskv.server.monitoring.own_view import own_view
from paxoskv.server.node import Node


async def start_api(node: Node, address: Address) -> None:
    """Serve the API until the node stops. It uses TLS whenever the client port does. Raises ConfigurationError."""
    context, clients, own = node.context, node.clients, node.context.config.node(node.context.id)
    names = ["localhost", address.host, own.client.host, own.peer.host, *context.options.api_hosts]
    routes = Routes(node.dispatcher, NodeServices(node))
    accept = partial(Connection, node.dispatcher, clients, routes, frozenset([name.lower() for name in names]))

    port = Port(
        address,
        lambda: context.tls.accept_client(accept, clients.free_connections, is_http=True),
        "api",
        context.log,
        node.exposure.record_bound,
    )

    async def run() -> None:
        try:
            await time_requests(clients)
        finally:
            port.close()

    await port.open()
    node.exposure.record_bound(*port.bound)
    context.spawn(run())
    context.log.info("serving api", url=f"{'https' if own.tls_setting else 'http'}://{address}/v1/")


class NodeServices:
    """Implements `frontends.http.services.Services`."""

    has_locks = False

    def __init__(self, node: Node) -> None:
        self._node = node

    def long_poll(self) -> AbstractAsyncContextManager[None]:
        return self._node.watches.long_poll()

    async def wait_for_change(self, session: Session, key: bytes, version: int) -> None:
        await self._node.watches.wait_for_change(session, key, version)

    async def acquire_lock(self, key: bytes, label: bytes, ttl_s: float, wait_s: float) -> Grant:
        """Refuse: a waiter must outlive any one node, so waiting is the client's work."""
        raise HttpError(errors.BadRequest("a node does not serve this route; call it on `paxoskv gateway`"), 404)

    async def check_health(self) -> None:
        """The route has no login, so it tells nothing about the cluster."""
        node = self._node
        if await probes.check_node(node.dispatcher, judge(own_view(node.context, node.peers, node.driver))):
            raise errors.Unavailable("this node cannot serve requests; `paxoskv health` shows why")
