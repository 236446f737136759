"""The cluster's time, as the nodes report it to a client."""

import asyncio

from paxoskv.client.store import Owner
from paxoskv.core.errors import Unavailable


def estimate_time_ms(client: Owner) -> float:
    """Return the cluster time according to the latest report from a node, or 0 without a connection."""
    connections = [link.connection for link in client._router.links if link.connection is not None]
    latest = max(connections, key=lambda connection: connection.clock_read_at, default=None)
    return 0.0 if latest is None else latest.time_ms(asyncio.get_running_loop().time())


async def read_time_ms(client: Owner, key: bytes, timeout: float | None = None) -> float:
    """Ask for the cluster time. `key` is any key that the user may read."""
    for link in client._router.links:
        if link.connection is not None and link.usable:
            link.connection.probe()
    # Probes cannot be awaited. A node answers its probe before this later read, so the estimate is then fresh.
    await client.get(key, timeout=timeout)
    if not (time_ms := estimate_time_ms(client)):
        raise Unavailable("the connection to the cluster was lost")
    return time_ms
