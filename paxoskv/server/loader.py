"""Reads from storage on behalf of the engine."""

import math
from collections.abc import Callable, Sequence
from typing import Any, Final

from paxoskv.core.engine import Persistence, Scan
from paxoskv.server.context import NodeContext
from paxoskv.storage.contract import Storage

# An upper estimate of the CPU time for a record in the page cache. The event loop would lose that time anyway.
_KEY_S: Final = 30e-6
# How much longer the event loop waits for an iteration's records, and the limit on the whole wait.
_EXTRA_S: Final = 0.004
_WAIT_S_MAX: Final = 0.02
# Waiting for the disk delays the cached keys too. These are the shares of time that the event loop may lose to waits
# that succeed and to waits that fail, over a window that is long enough to absorb a briefly busy CPU.
_SLOW_SHARE: Final = 0.3
_LATE_SHARE: Final = 0.05
_WINDOW_S: Final = 0.25
# The number of the scans that read a Raft snapshot. All others count from 1.
_SNAPSHOT_SCAN: Final = 0


class Loader:
    """Runs loads and scans in the background, and calls `wake` when the engine has new input."""

    def __init__(
        self, context: NodeContext, storage: Storage, engine: Persistence[Any], wake: Callable[[], None]
    ) -> None:
        self._context = context
        self._storage = storage
        self._engine = engine
        self._wake = wake
        self._queued: list[bytes] = []
        self._loading = False
        self._paid_at = -math.inf
        """When earlier waits will have shrunk to their share of the time."""

    def preload(self, keys: Sequence[bytes], now: float) -> None:
        """Give the engine these records now if the disk is fast. It asks for those that it then still lacks."""
        if self._paid_at > now + _WINDOW_S:
            return
        expected_s = _KEY_S * len(keys)
        records = self._storage.load_within(keys, min(expected_s + _EXTRA_S, _WAIT_S_MAX))
        waited_s = min(self._context.now() - now, _WAIT_S_MAX)  # The process may have been paused.
        debt_s = waited_s / _LATE_SHARE if records is None else max(waited_s - expected_s, 0.0) / _SLOW_SHARE
        self._paid_at = max(self._paid_at, now) + debt_s
        if records:
            self._engine.loaded(records, now)

    def load(self, keys: list[bytes]) -> None:
        """Load records. Keys queue up behind the running query, since a hundred cost about as much as one."""
        self._queued += keys
        if not self._loading:
            self._loading = True
            self._context.spawn(self._load_queued())

    async def _load_queued(self) -> None:
        while self._queued:
            keys, self._queued = self._queued, []
            if remaining := await self._load_batch(keys):
                # Newly queued keys do not wait for the rest of an oversized batch.
                self._context.spawn(self._load_all(remaining))
        self._loading = False

    async def _load_all(self, keys: list[bytes]) -> None:
        while keys:
            keys = await self._load_batch(keys)

    async def _load_batch(self, keys: list[bytes]) -> list[bytes]:
        """Run one query and return the keys that did not fit into its result."""
        records = await self._storage.load(keys)
        self._engine.loaded(records, self._context.now())
        self._wake()
        return [key for key in keys if key not in records]

    async def scan(self, scan: Scan) -> None:
        """Read one page of a key range."""
        records, after = await self._storage.scan(scan.start, scan.end, scan.record_min, scan.limit, scan.heads)
        if after is None and scan.number == _SNAPSHOT_SCAN and self._context.config.mode == "raft":
            # The follower would install a snapshot without the keys that this node's index hides.
            await self._storage.verify_index()
        self._engine.scanned(scan.number, records, after, self._context.now())
        self._wake()
