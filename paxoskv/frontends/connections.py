"""The Redis and HTTP connections of a node or gateway, and the limit on their number."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, Protocol

from paxoskv.frontends.backend import Host
from paxoskv.frontends.redis.session import Sessions

_EXCESS_MAX: Final = 32
"""This many connections over the limit stay open for a moment, so that they can be told why they are refused."""


class HttpConnection(Protocol):
    """A connection of the HTTP API."""

    def leave(self) -> asyncio.Future[None]:
        """Answer the request that has begun, and disconnect. The future resolves when that is done."""

    def abort(self) -> None:
        """Close at once."""


class Connections:
    """Tracks the connections of both front ends, which share one limit."""

    def __init__(self, host: Host, redis: Sessions) -> None:
        self.redis = redis
        self.http: dict[HttpConnection, None] = {}
        self.excess: dict[object, Callable[[], None]] = {}
        """The connections that arrived over the limit, oldest first, each with the function that closes it."""
        self._host = host

    @property
    def limit(self) -> int:
        """The number of connections from which further clients are refused."""
        return self._host.resources.clients_max

    @property
    def count(self) -> int:
        """The number of open connections."""
        return len(self.redis.connections) + len(self.http)

    @property
    def free_connections(self) -> int:
        """How many more connections the process has file descriptors for."""
        return self.limit + _EXCESS_MAX - self.count

    @property
    def is_over_limit(self) -> bool:
        """Whether the newest client must be refused."""
        return self.count > self.limit

    def add_excess(self, connection: object, close: Callable[[], None]) -> None:
        """Track a connection over the limit. The oldest gives way, so that idle ones cannot keep a health check out."""
        self.excess[connection] = close
        if self.free_connections < 0:
            self.excess.pop(next(iter(self.excess)))()

    def leave(self) -> list[Awaitable[None]]:
        """Have each connection answer what has begun, and disconnect. The futures resolve when that is done."""
        leaving = [connection.leave() for connection in list(self.redis.connections)]
        leaving.extend([each.leave() for each in list(self.http)])
        return leaving

    async def close_front_ends(self) -> None:
        """Close all Redis and HTTP connections, and stop the script worker."""
        for redis in list(self.redis.connections):
            redis.close()
        for http in list(self.http):
            http.abort()
        await self.redis.executor.close()
