"""Active expiry: deletes expired keys that no client reads (protocol.md section 8).

A timer wheel holds the keys that expire soon. The sweep finds the others. Reading an expired key deletes it through
consensus.
"""

from collections.abc import Callable
from typing import Any, Final

from paxoskv.core.context import EngineContext
from paxoskv.core.operations import GET, Operation
from paxoskv.core.records.cache import RecordCache
from paxoskv.core.records.timer_wheel import TimerWheel
from paxoskv.core.results import Result
from paxoskv.core.scan import InternalReply

# Only keys that expire within this time take up room in the timer wheel.
_SOON_S: Final = 600.0
_SLOT_S: Final = 0.05
# Reads per batch. When behind, a batch grows by one for each expiring write since the last, so that writers cannot
# outrun expiry.
_BATCH: Final = 128
_BATCH_MAX: Final = 4096
# Approximate limit on the records that one batch loads from disk: the larger of this count and this size.
_LOADS: Final = 128
_LOAD_BYTES: Final = 2 * 1024 * 1024
# The next batch may start while this many reads are still in flight.
_STRAGGLERS: Final = 32
_TIMEOUT_S: Final = 10.0


class ExpiryScheduler:
    """Reads keys as they expire, one batch at a time and in bounded memory."""

    def __init__(
        self,
        context: EngineContext[Any],
        records: RecordCache[Any],
        expiry_of: Callable[[bytes], int | None],
        get: Callable[[Operation], None],
        pace: float = 1.0,
    ) -> None:
        """`expiry_of` returns a key's expiry in milliseconds, 0 if it has none or another node is responsible, and None
        if the key is not resident. `get` submits an internal read."""
        self.counters = {"swept_keys": 0}
        self._context = context
        self._records = records
        self._expiry_of = expiry_of
        self._get = get
        self._wheel = TimerWheel(_SLOT_S * pace, context.capacity.timer_wheel_bytes)
        self._reply = InternalReply(self._answered)
        self._in_flight = 0
        self._written = 0
        """Number of expiring writes since the last batch."""
        self._was_behind = False
        """Whether keys were still due after the last batch."""

    def written(self, key: bytes, expires_at: int) -> None:
        """Schedule a newly written key for which this node is responsible."""
        self._written += 1
        self._schedule(key, expires_at)

    def found(self, key: bytes, expires_at: int) -> bool:
        """Schedule a key that the sweep found. Return True if it has expired and was not scheduled yet."""
        if expires_at > self._context.wall_ms:
            self._schedule(key, expires_at)
            return False
        is_new = key not in self._wheel
        self._wheel.add(key, self._context.now, force=True)
        return is_new

    def _schedule(self, key: bytes, expires_at: int) -> None:
        left_s = (expires_at - self._context.wall_ms) / 1000
        if left_s < _SOON_S:
            self._wheel.add(key, self._context.now + (left_s if left_s > 0 else 0.0))

    def tick(self) -> None:
        """Start the next batch, unless the last one is still in flight."""
        if self._in_flight > _STRAGGLERS:
            return
        context = self._context
        left = min(_BATCH + self._written, _BATCH_MAX) if self._was_behind else _BATCH
        loads = max(_LOADS, _LOAD_BYTES // (self._records.stored_bytes or _LOAD_BYTES))
        while loads > 0 and (keys := self._wheel.take(context.now, min(left, _BATCH))):
            left -= len(keys)
            for key in keys:
                expires_at = self._expiry_of(key)
                if expires_at is None and (self._records.complete or self._records.stored.lacks(key)):
                    continue  # Already deleted and collected.
                if expires_at is None or 0 < expires_at <= context.wall_ms:
                    loads -= expires_at is None
                    context.background += 1
                    self._in_flight += 1
                    self.counters["swept_keys"] += 1
                    self._get(Operation(GET, key, deadline=context.now + _TIMEOUT_S, reply=self._reply))
                elif expires_at:
                    self._schedule(key, expires_at)
        self._written, self._was_behind = 0, self.is_behind

    def _answered(self, operation: Operation, result: Result) -> None:
        """Finish a read. After a failure, the sweep finds the key again."""
        self._context.background -= 1
        self._in_flight -= 1

    @property
    def is_behind(self) -> bool:
        """Whether any key is overdue."""
        return self._wheel.deadline() <= self._context.now

    def deadline(self) -> float:
        """Return when the next tick is due."""
        return self._wheel.deadline() if self._in_flight <= _STRAGGLERS else float("inf")
