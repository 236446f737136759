"""Cleans up records that hold only a promise (protocol.md section 6).

They remain when the first write to a key stops after phase 1. An acceptor cannot drop a promise, so the key's current
state is proposed. That creates a tombstone, which `tombstone_gc` removes.
"""

from collections.abc import Callable, Iterable
from typing import Final

from paxoskv.core.records.timer_wheel import TimerWheel
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos.context import Context
from paxoskv.paxos.records import Records
from paxoskv.paxos.storage_reads import StorageReads

# Delay after discovery, so that the write has ended. The node that sent the Prepare goes first.
_OWN_S: Final = 5.0
_OTHERS_S: Final = 15.0
# Rate limit: _WAVE keys per _WAVE_S.
_WAVE: Final = 128
_WAVE_S: Final = 0.1
# A short outage can leave thousands of promises, which should not give a store that never deletes a floor. So the
# threshold is this multiple of the one for tombstones.
_FLOOR_SHARE: Final = 64


class OrphanPromises:
    """Turns orphaned promises into tombstones at a limited rate."""

    def __init__(
        self,
        context: Context,
        records: Records,
        storage: StorageReads,
        take: Callable[[bytes], None],
        pace: float,
    ) -> None:
        """`take` proposes a key's current state. `pace` scales all intervals."""
        self._context = context
        self._records = records
        self._storage = storage
        self._take = take
        self._pace = pace
        self._timers = TimerWheel(_WAVE_S * pace, context.capacity.timer_wheel_bytes)
        self._sweep = 0
        self._found = 0
        """Orphans found in the current sweep."""
        self._are_many = False
        """A sweep has crossed the threshold. The next one picks up the orphans that it skipped before that."""
        self._next_wave_at = 0.0
        self._unread: set[bytes] = set()
        """Keys of the last wave that are still loading. They block the next wave."""

    def found(self, key: bytes, ballot: int, sweep: int) -> bool:
        """Report a key with no accepted value. Returns whether it was scheduled for cleanup."""
        context = self._context
        if not ballot or key in self._timers or not self._reaches_all(key):
            return False
        self._sweep, self._found = sweep, self._found + 1 if sweep == self._sweep else 1
        self._are_many = self._are_many or self._found > _FLOOR_SHARE * context.capacity.tombstones
        if not (context.floor_ballot or self._are_many):
            return False
        rest_s = _OWN_S if ballots.node_of(ballot) == context.node else _OTHERS_S
        self._timers.add(key, context.now + rest_s * self._pace)
        return key in self._timers

    def _reaches_all(self, key: bytes) -> bool:
        """Whether all of the key's replicas are reachable, as collection requires."""
        context = self._context
        nodes = context.placement.replicas(key).nodes
        return not context.joining and all([node == context.node or node in context.up for node in nodes])

    def tick(self) -> None:
        """Start the next wave, unless there is too much other background work."""
        context = self._context
        if context.now < self.deadline():
            return
        self._next_wave_at = context.now + _WAVE_S * self._pace
        self._unread &= self._records.loading  # Loads beyond the limit were dropped.
        if context.background < _WAVE and not self._unread:
            keys = self._timers.take(context.now, _WAVE)
            unread = [key for key in keys if self._records.get(key) is None]
            self._unread = set(unread)
            self._storage.load(unread)
            self._take_unused(keys)

    def loaded(self, keys: Iterable[bytes]) -> None:
        """Continue with the keys whose records have been loaded."""
        if self._unread:
            wanted = [key for key in keys if key in self._unread]
            self._unread.difference_update(wanted)
            self._take_unused(wanted)

    def _take_unused(self, keys: list[bytes]) -> None:
        for key in keys:
            record = self._records.resident.get(key)
            if record is not None and record.promised and not record.accepted and self._reaches_all(key):
                self._take(key)

    def deadline(self) -> float:
        """Return when the next tick is needed."""
        return max(self._timers.deadline(), self._next_wave_at)
