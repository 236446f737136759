"""What has expired, and nobody reads, is made absent by consensus, as fast as it was written; protocol.md section 8.

A node remembers which of its keys expire soon, as far as it has room. It hears of all others from the sweep.
"""

from collections.abc import Callable
from typing import Any, Final

from paxoskv.core.context import EngineContext
from paxoskv.core.operations import GET, Operation
from paxoskv.core.results import Result
from paxoskv.core.scan import InternalReply
from paxoskv.records.cache import RecordCache
from paxoskv.records.timer_wheel import TimerWheel

# What lives longer would keep the room from many that do not.
_SOON_S: Final = 600.0
_SLOT_S: Final = 0.05
# Gets leave in waves: so many, which clients hardly notice; and where that was too few, one more for each key that was
# written with an expiry since. So writers cannot outrun them.
_WAVE: Final = 128
_WAVE_MAX: Final = 4096
# Of a wave, about, whose records have to be read first: so many, or so many bytes.
_LOADS: Final = 128
_LOAD_BYTES: Final = 2 * 1024 * 1024
# For so many the next wave does not wait.
_STRAGGLERS: Final = 32
_PATIENCE_S: Final = 10.0


class ExpiryScheduler:
    """One node's. Bounded: an agenda, with what the sweep finds in a moment; a wave of gets at a time."""

    def __init__(
        self,
        context: EngineContext[Any],
        records: RecordCache[Any],
        expiry_of: Callable[[bytes], int | None],
        get: Callable[[Operation], None],
        pace: float = 1.0,
    ) -> None:
        """`expiry_of` says when a key expires, in milliseconds; 0 if it does not, or another node sees to it; None if
        it is not in memory. `get` takes a get whose reply is an `InternalReply`: that makes what has expired absent."""
        self.counters = {"swept_keys": 0}
        self._context = context
        self._records = records
        self._expiry_of = expiry_of
        self._get = get
        self._agenda = TimerWheel(_SLOT_S * pace, context.capacity.timer_wheel_bytes)
        self._inner = InternalReply(self._answered)
        self._under_way = 0
        self._written = 0
        """Since the last wave,"""
        self._was_short = False
        """which left some behind."""

    def written(self, key: bytes, expires_at: int) -> None:
        """The key was given that expiry, and this node is to see to it."""
        self._written += 1
        self._plan(key, expires_at)

    def found(self, key: bytes, expires_at: int) -> bool:
        """The same, as the sweep has found it. True if it has expired, and that was not known."""
        if expires_at > self._context.wall_ms:
            self._plan(key, expires_at)
            return False
        is_new = key not in self._agenda
        self._agenda.add(key, self._context.now, in_any_case=True)
        return is_new

    def _plan(self, key: bytes, expires_at: int) -> None:
        left_s = (expires_at - self._context.wall_ms) / 1000
        if left_s < _SOON_S:
            self._agenda.add(key, self._context.now + (left_s if left_s > 0 else 0.0))

    def tick(self) -> None:
        """Send the next wave, unless the last one is under way."""
        if self._under_way > _STRAGGLERS:
            return
        context = self._context
        left = min(_WAVE + self._written, _WAVE_MAX) if self._was_short else _WAVE
        loads = max(_LOADS, _LOAD_BYTES // (self._records.stored_bytes or _LOAD_BYTES))
        while loads > 0 and (keys := self._agenda.take(context.now, min(left, _WAVE))):
            left -= len(keys)
            for key in keys:
                expires_at = self._expiry_of(key)
                if expires_at is None and (self._records.complete or self._records.stored.lacks(key)):
                    continue  # It was deleted, and is forgotten.
                if expires_at is None or 0 < expires_at <= context.wall_ms:
                    loads -= expires_at is None
                    context.background += 1
                    self._under_way += 1
                    self.counters["swept_keys"] += 1
                    self._get(Operation(GET, key, deadline=context.now + _PATIENCE_S, reply=self._inner))
                elif expires_at:
                    self._plan(key, expires_at)
        self._written, self._was_short = 0, self.is_behind

    def _answered(self, operation: Operation, result: Result) -> None:
        """Whatever it says: what is left, the sweep finds."""
        self._context.background -= 1
        self._under_way -= 1

    @property
    def is_behind(self) -> bool:
        """Some keys wait for their wave."""
        return self._agenda.deadline() <= self._context.now

    def deadline(self) -> float:
        """When the next tick is of use."""
        return self._agenda.deadline() if self._under_way <= _STRAGGLERS else float("inf")
