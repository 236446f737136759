"""The network of a benchmarked cluster: proxies that delay the traffic between nodes, and can limit its rate.

Some systems, such as etcd, advertise one peer address to all nodes. Their proxy identifies the caller by finding the
process that owns the other end of the socket, which needs /proc.
"""

import asyncio
import contextlib
import random
import threading
from collections.abc import Mapping
from pathlib import Path

from paxoskv.tools.local.proxy import Latency, LinkProxy

Delays = Mapping[frozenset[int], float]
"""One-way delays in seconds, by pair of nodes."""


class Links:
    """The proxies of one cluster. They run on their own thread until `stop`."""

    def __init__(self, delays: Delays) -> None:
        self._delays = delays
        self._bytes_per_s = 0.0
        self._busy_until: dict[int | None, float] = {}
        """When each node will have sent its queued data."""
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        self._owners: dict[int, int] = {}
        self._proxies: dict[LinkProxy, tuple[int | None, int]] = {}
        """The source node of each proxy, if it has only one, and its target node."""

    def register(self, pid: int, number: int) -> None:
        """Record a node's process before it connects."""
        self._owners[pid] = number

    def before(self, number: int, port: int) -> int:
        """Return a proxy port to a node, for all registered processes."""
        return self.between(None, number, port)

    def between(self, source: int | None, number: int, port: int) -> int:
        """Return a proxy port to a node, for callers at node `source`."""

        def latency_of(source_port: int) -> Latency:
            pair = self.pair(number, source_port, source)
            caller = min(pair - {number}, default=None)

            def latency(size: int, is_reply: bool) -> float:
                return self._delays.get(pair, 0.0) + self._enqueue(number if is_reply else caller, size)

            return latency

        proxy = LinkProxy("127.0.0.1", port, random.Random(0), latency_of)
        asyncio.run_coroutine_threadsafe(proxy.start(), self._loop).result()
        self._proxies[proxy] = (source, number)
        return proxy.port

    def set_delays(self, delays: Delays) -> None:
        """Change the delays, including those of open connections."""
        self._delays = delays

    def limit_bandwidth(self, bytes_per_s: float) -> None:
        """Limit what each node sends over all its connections together, as its network interface would."""
        self._bytes_per_s = bytes_per_s

    def _enqueue(self, sender: int | None, size: int) -> float:
        """Queue bytes behind the sender's earlier ones, and return the seconds until they are sent."""
        if not self._bytes_per_s:
            return 0.0
        now = self._loop.time()
        self._busy_until[sender] = max(now, self._busy_until.get(sender, now)) + size / self._bytes_per_s
        return self._busy_until[sender] - now

    def pair(self, number: int, port: int, source: int | None) -> frozenset[int]:
        """Return the two nodes of a connection. Without `source`, the caller is the owner of `port`."""
        source = source or self._owner(port)
        return frozenset((number,) if source is None else (source, number))

    def _owner(self, port: int) -> int | None:
        local = f"0100007F:{port:04X}"
        for table in ("tcp", "tcp6"):
            with contextlib.suppress(OSError):
                for line in Path(f"/proc/net/{table}").read_text().splitlines()[1:]:
                    fields = line.split()
                    if fields[1].endswith(local[-5:]) and (fields[1] == local or table == "tcp6"):
                        inode = f"socket:[{fields[9]}]"
                        for pid, number in self._owners.items():
                            if _holds(pid, inode):
                                return number
        return None

    def stop(self) -> None:
        """Close everything."""
        for proxy in self._proxies:
            asyncio.run_coroutine_threadsafe(proxy.stop(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()


def _holds(pid: int, inode: str) -> bool:
    with contextlib.suppress(OSError):
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            with contextlib.suppress(OSError):
                if str(descriptor.readlink()) == inode:
                    return True
    return False
