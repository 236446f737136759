"""Reads from storage on behalf of the engine."""

import math
from collections.abc import Callable, Sequence
from typing import Any, Final

from paxoskv.core.engine import Persistence, Scan
from paxoskv.server.context import NodeContext
from paxoskv.storage.contract import Storage

# How long the event loop waits for an iteration's records. From the page cache, one takes about 10 microseconds.
_WAIT_S: Final = 0.004
_WAIT_S_PER_KEY: Final = 30e-6
_WAIT_S_MAX: Final = 0.02
# After consecutive late reads, it stops waiting for a time that doubles between these bounds.
_PAUSE_S_MIN: Final = 0.01
_PAUSE_S_MAX: Final = 1.0


class Loader:
    """Runs loads, scans and key listings in the background, and calls `wake` when the engine has new input."""

    def __init__(
        self, context: NodeContext, storage: Storage, engine: Persistence[Any], wake: Callable[[], None]
    ) -> None:
        self._context = context
        self._storage = storage
        self._engine = engine
        self._wake = wake
        self._queued: list[bytes] = []
        self._loading = False
        self._listing = False
        self._pause_s = 0.0
        self._paused_until = -math.inf

    def preload(self, keys: Sequence[bytes], now: float) -> None:
        """Give the engine these records now if the disk is fast. It asks for those that it then still lacks."""
        if now < self._paused_until:
            return
        records = self._storage.load_within(keys, min(_WAIT_S + _WAIT_S_PER_KEY * len(keys), _WAIT_S_MAX))
        if records is None:
            # Waiting for a slow disk would delay the cached keys too. One late read may be just a busy CPU.
            self._paused_until = self._context.now() + self._pause_s
            self._pause_s = min(max(2 * self._pause_s, _PAUSE_S_MIN), _PAUSE_S_MAX)
        else:
            self._pause_s = 0.0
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
        self._engine.scanned(scan.number, records, after, self._context.now())
        self._wake()

    def list_keys_if_needed(self) -> None:
        """Give the engine all stored keys if it wants them, so that it can skip loads for new keys."""
        if not self._listing and self._engine.wants_keys:
            self._listing = True
            self._context.spawn(self._list_keys())

    async def _list_keys(self) -> None:
        async for keys in self._storage.list_keys():
            self._engine.stored(keys, False)
        self._engine.stored((), True)
        self._listing = False
