"""What the keys of one lease share: the client, and the limits on its calls."""

import asyncio
from collections import defaultdict
from typing import Final

from paxoskv.client.nodes.connection import Connection
from paxoskv.client.store import Owner
from paxoskv.core.cluster.quorum import ReplicaSet

CALLS_PER_SHARD_MAX: Final = 128
_RESENT_CALL_S_MIN: Final = 30.0
_SINGLE_CALL_S: Final = 5.0


class LeaseStore:
    """The only part of a lease that looks inside the client."""

    def __init__(self, client: Owner, ttl: float) -> None:
        self.client = client
        self.ttl = ttl
        self.background = client._background
        self.default_timeout = client._timeout
        self._router = client._router
        self.may_have_strays = False
        """Whether a write or a failed delete may have left a key that the lease can no longer delete."""
        self._were_ids_taken = True
        self._windows: dict[ReplicaSet | None, asyncio.Semaphore] = defaultdict(
            lambda: asyncio.Semaphore(CALLS_PER_SHARD_MAX)
        )

    @property
    def call_s(self) -> float:
        """The timeout of a call.

        It is long if the client resends writes, because a resend learns the outcome even after an outage. A write that
        times out stays in doubt, and costs the lease its key until that has expired (E2).
        """
        return max(3 * self.ttl, _RESENT_CALL_S_MIN) if self._is_resent() else _SINGLE_CALL_S

    @property
    def renewal_s(self) -> float:
        """The timeout while a key is held. Without resends, it leaves time to try another node."""
        return self.call_s if self._is_resent() else min(self.ttl / 3, _SINGLE_CALL_S)

    def _is_resent(self) -> bool:
        """Whether a write would have an operation id. Without a connection, the nodes are taken to be as last seen."""
        if connections := self._connections():
            self._were_ids_taken = all([connection.takes_ids for connection in connections])
        return self._router.key_window is not None and self._were_ids_taken

    def _connections(self) -> list[Connection]:
        return [link.connection for link in self._router.links if link.connection is not None]

    def check_loop(self) -> None:
        """Raise if the client belongs to another process or event loop."""
        self.client._start()

    def window(self, key: bytes) -> asyncio.Semaphore:
        """Return the limit on calls to the key's shard. A shard without a quorum fills only its own."""
        return self._windows[self._router.replicas(key)]
