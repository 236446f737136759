"""Short-lived connections to every kind of listener, including some that end without cleaning up."""

import asyncio
import contextlib
import itertools
import random
from collections.abc import AsyncIterator
from typing import Final

from bench.soak.checks import Violation
from bench.soak.cluster import PREFIX, USER, Cluster
from bench.soak.pacing import Activity
from paxoskv.core.address import Address
from paxoskv.server.config import NodeConfig
from paxoskv.tools.local.launcher import http_address

_TIMEOUT_S: Final = 15.0

Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class Visitors:
    """Activities that each open their own connections."""

    def __init__(self, cluster: Cluster, rng: random.Random, ttl: float) -> None:
        self._cluster = cluster
        self._rng = rng
        self._ttl = ttl
        self._numbers = itertools.count()

    def activities(self) -> list[Activity]:
        """Return the activities with their rates per second."""
        return [
            Activity("native client", 0.2, self._visit),
            Activity("abandoned native client", 0.2, self._abandon_client),
            Activity("Redis connection", 1, self._visit_redis),
            Activity("abandoned Redis connection", 1, self._abandon_redis),
            Activity("abandoned handshake", 1, self._abandon_handshake),
            Activity("metrics scrape", 0.5, self._scrape),
        ]

    def _new_name(self) -> str:
        return f"{PREFIX}expiring/visitor-{next(self._numbers):09}"

    def _any_node(self) -> NodeConfig:
        return self._rng.choice(list(self._cluster.local.config.nodes.values()))

    async def _visit(self) -> None:
        async with await self._cluster.connect() as kv:
            await kv.put(self._new_name(), "hello", ttl=self._ttl)

    async def _abandon_client(self) -> None:
        """Close a client that still has a watch, a lock and a lease."""
        async with await self._cluster.connect() as kv:
            watch = kv.watch(prefix=self._new_name())
            await watch.first_state(_TIMEOUT_S)
            lock, lease = kv.lock(self._new_name(), ttl=self._ttl, timeout=_TIMEOUT_S), kv.lease(ttl=self._ttl)
            await lock.acquire()
            await lease.put(self._new_name(), "alive")

    async def _visit_redis(self) -> None:
        async with self._redis() as streams:
            await _command(streams, "SET", self._new_name(), "hello", "PX", str(int(self._ttl * 1000)))
            await _command(streams, "QUIT")

    async def _abandon_redis(self) -> None:
        """Drop a connection inside a transaction, halfway through a command."""
        async with self._redis() as streams:
            await _command(streams, "WATCH", self._new_name())
            await _command(streams, "MULTI")
            streams[1].write(_encode("SET", self._new_name(), "x" * 1000)[:-500])
            await asyncio.sleep(0.1)

    async def _abandon_handshake(self) -> None:
        async with self._open(self._any_node().client, is_secure=False):
            await asyncio.sleep(0.1)

    async def _scrape(self) -> None:
        async with self._open(http_address(self._any_node()), is_secure=False) as (reader, writer):
            writer.write(b"GET /metrics HTTP/1.0\r\n\r\n")
            if b"paxoskv_keys" not in await reader.read():
                raise ConnectionError("the response has no metrics")

    @contextlib.asynccontextmanager
    async def _redis(self) -> AsyncIterator[Streams]:
        async with self._open(self._any_node().client, is_secure=True) as streams:
            await _command(streams, "AUTH", USER, self._cluster.password)
            yield streams

    @contextlib.asynccontextmanager
    async def _open(self, address: Address, is_secure: bool) -> AsyncIterator[Streams]:
        async with asyncio.timeout(_TIMEOUT_S):
            reader, writer = await asyncio.open_connection(*address, ssl=self._cluster.tls if is_secure else None)
            try:
                yield reader, writer
            finally:
                writer.transport.abort()


def _encode(*words: str) -> bytes:
    return (f"*{len(words)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in words)).encode()


async def _command(streams: Streams, *words: str) -> None:
    """Send a Redis command whose reply should be OK. Raises ConnectionError for the failures that a fault explains."""
    reader, writer = streams
    writer.write(_encode(*words))
    reply = await reader.readline()
    if not reply or reply.startswith((b"-OVERLOADED", b"-UNKNOWN", b"-UNAVAILABLE")):
        raise ConnectionError(reply.decode())
    if reply != b"+OK\r\n":
        raise Violation(f"Redis {words[0]} was answered with {reply!r}")
