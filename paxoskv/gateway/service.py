"""Starts and stops a gateway on the running event loop, which may be the simulator's."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, cast

from paxoskv.client import internals
from paxoskv.client.client import Client
from paxoskv.core.address import Address
from paxoskv.core.errors import Overloaded
from paxoskv.frontends.connections import Connections
from paxoskv.frontends.redis.atomic.process import Worker
from paxoskv.frontends.redis.connection import RedisConnection
from paxoskv.frontends.redis.session import Sessions
from paxoskv.gateway.backend import GatewayHost
from paxoskv.gateway.cluster import ClusterView
from paxoskv.gateway.listeners import OWNER_ONLY, Place, UnixListener
from paxoskv.gateway.waits import GatewayServices
from paxoskv.runtime.listening import SMALL_BURST, Port
from paxoskv.runtime.logs import Log
from paxoskv.wire.client import TOO_MANY
from paxoskv.wire.net.sockets import keep_alive

if TYPE_CHECKING:
    from paxoskv.gateway.monitoring import GatewayMonitor

_CONNECT_S: Final = 1.0
"""How long a starting gateway waits for the cluster, so that its first callers get the cluster's limits and rights."""
_PAUSE_CHECK_S: Final = 0.4
"""`Pauses` must be checked at least twice a second."""
_DRAIN_S: Final = 4.0
"""At shutdown: how long the commands that were received may still start. That covers a script's time limit."""
_FINISH_S: Final = 5.5
"""After that: how long the operations in flight may take. That covers an HTTP request's default timeout."""
_LINGER_S: Final = 1.0
"""After that: how long clients get to read their last replies and disconnect."""
_POLL_S: Final = 0.01


@dataclass(frozen=True, slots=True)
class Settings:
    """What a gateway serves. Its client has the cluster's endpoints and the credentials."""

    redis: Place | None = None
    api: Place | None = None
    http: Address | None = None
    """The address of the metrics and probes."""
    has_login: bool = False
    socket_mode: int = OWNER_ONLY
    api_hosts: tuple[str, ...] = ()
    runs_scripts: bool = True
    redis_serial: bool = True
    script_worker: Worker | None = None
    """The simulator's replacement for the worker process."""


class Gateway:
    """One gateway. It owns its client, which must not be connected yet."""

    def __init__(self, client: Client, settings: Settings, log: Log) -> None:
        self._client, self._settings, self._log = client, settings, log
        self.cluster = ClusterView(client, settings.has_login, log)
        self.host = GatewayHost(client, self.cluster, log, settings.runs_scripts)
        self.connections = Connections(self.host, Sessions(settings.redis_serial, settings.script_worker))
        self._listeners: list[Port | UnixListener] = []
        self._monitor: GatewayMonitor | None = None
        self._monitoring_port: Port | None = None
        self._tasks: list[asyncio.Task[None]] = []

    async def run(self, stop_wanted: asyncio.Event, on_ready: Callable[[], object] = bool) -> None:
        """Serve until the event is set, and then finish the calls in flight. Raises ConfigurationError."""
        try:
            await self._start()
            on_ready()
            await stop_wanted.wait()
            await self._drain()
        finally:
            await self._close()
        self._log.info("stopped")

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        # A defect goes to the loop's exception handler.
        task.add_done_callback(lambda _: task.cancelled() or task.result())
        self._tasks.append(task)

    # Starting.

    async def _start(self) -> None:
        settings = self._settings
        self.host.resources.pauses.start()
        self._spawn(self._check_pauses())
        self._spawn(self._evict_slow_clients())
        self._spawn(self.cluster.follow_nodes())
        self._spawn(self.cluster.follow_rights())
        # These two import aiohttp, which is slow, so they come before any caller is accepted.
        accept_http = None if settings.api is None else self._prepare_api(settings.api)
        if settings.http is not None:
            await self._prepare_monitoring(settings.http)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_CONNECT_S):
                await self.cluster.has_answered.wait()
        if settings.redis is not None:
            await self._listen(settings.redis, partial(_NewRedisClient, self.host, self.connections), "redis")
        if settings.api is not None and accept_http is not None:
            await self._listen(settings.api, accept_http, "api")
        # This port opens last, because Kubernetes starts the application as soon as its sidecar's probe passes.
        if self._monitoring_port is not None:
            await self._monitoring_port.open()
            self._log.info("serving http", url=f"http://{settings.http}/")

    async def _check_pauses(self) -> None:
        while True:
            await asyncio.sleep(_PAUSE_CHECK_S)
            self.host.resources.pauses.check()

    async def _evict_slow_clients(self) -> None:
        budget = self.host.resources.output_budget
        while True:
            refused = budget.refused
            await asyncio.sleep(_PAUSE_CHECK_S)
            if count := budget.make_room(budget.refused > refused):
                self._log.warning("clients closed", count=count, reason="their unread replies fill the reply buffer")

    def _prepare_api(self, place: Place) -> Callable[[], asyncio.Protocol]:
        from paxoskv.frontends.http.connection import Connection, time_requests
        from paxoskv.frontends.http.routes import Routes

        names = ["localhost", *self._settings.api_hosts] + ([place.host] if isinstance(place, Address) else [])
        routes = Routes(self.host, GatewayServices(self._client, self.cluster))
        self._spawn(time_requests(self.connections))
        return partial(Connection, self.host, self.connections, routes, frozenset([name.lower() for name in names]))

    async def _prepare_monitoring(self, address: Address) -> None:
        from paxoskv.gateway.monitoring import GatewayMonitor

        self._monitor = GatewayMonitor(self.host, self.cluster, self.connections, internals.start(self._client).router)
        await self._monitor.server.start()
        self._monitoring_port = Port(address, self._monitor.server.accept, "http", self._log, burst=SMALL_BURST)

    async def _listen(self, place: Place, accept: Callable[[], asyncio.Protocol], what: str) -> None:
        if isinstance(place, Path):
            pauses = self.host.resources.pauses
            self._listeners.append(UnixListener(place, accept, what, self._settings.socket_mode, pauses))
        else:
            self._listeners.append(Port(place, accept, what, self._log))
        await self._listeners[-1].open()
        self._log.info(f"serving {what}", address=f"unix:{place.absolute()}" if isinstance(place, Path) else place)
        if isinstance(place, Address) and not place.is_loopback:
            effect = "whoever reaches it has the gateway's rights, without a password or TLS"
            self._log.warning("listening beyond this machine", address=place, effect=effect)

    # Stopping.

    async def _drain(self) -> None:
        """Accept nothing new, and answer what has been received.

        A node refuses its queued commands at once, because its clients can use another node. The application beside a
        gateway cannot, so those commands still run.
        """
        connections = self.connections
        self._log.info("stopping", connections=connections.count, operations=self.host.in_flight)
        if self._monitor is not None:
            self._monitor.is_stopping = True
        self._close_listeners()
        # A connection that was accepted just before takes a few iterations to appear.
        await asyncio.sleep(_POLL_S)
        leaving: list[Awaitable[None]] = [each.drain() for each in list(connections.redis.connections)]
        leaving += [each.leave() for each in list(connections.http)]
        await self._wait_for_disconnection(_DRAIN_S)
        self.host.stopping = True
        leaving += connections.leave()
        await self._wait_for_disconnection(_FINISH_S)
        if connections.count:
            self._log.warning("closing busy connections", connections=connections.count)
        elif leaving:
            await asyncio.wait([asyncio.ensure_future(each) for each in leaving], timeout=_LINGER_S)

    async def _wait_for_disconnection(self, seconds: float) -> None:
        deadline = self.host.now() + seconds
        while self.connections.count and self.host.now() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)

    def _close_listeners(self) -> None:
        while self._listeners:
            self._listeners.pop().close()

    async def _close(self) -> None:
        self.host.stopping = True
        self._close_listeners()
        await self.connections.close_front_ends()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        if self._monitoring_port is not None:
            self._monitoring_port.close()
        if self._monitor is not None:
            await self._monitor.server.close()
        # Closing the client lets the waiters of locks give up their places, and ends the first attempts.
        await self._client.close()
        await self.host.relay.close()


class _NewRedisClient(asyncio.Protocol):
    """Applies the connection limit. A protocol factory cannot, because it runs before the rest of its burst counts."""

    def __init__(self, host: GatewayHost, connections: Connections) -> None:
        self._host, self._connections = host, connections

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        host = self._host
        if self._connections.count >= self._connections.limit:
            cast(asyncio.Transport, transport).write(TOO_MANY)
            transport.close()
            host.resources.count_request("connection", Overloaded.status)
            host.resources.log_refusal(f"this gateway accepts at most {host.resources.clients_max} connections")
            return
        if isinstance(transport.get_extra_info("sockname"), tuple):
            keep_alive(transport)
        connection = RedisConnection(host, self._connections.redis)
        transport.set_protocol(connection)
        connection.connection_made(transport)
