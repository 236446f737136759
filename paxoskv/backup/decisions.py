"""Finishes, in a salvage, the transactions that had committed but not yet reached all their keys.

A decision is stored in its transaction's smallest key, so a pass in key order meets it before the keys that it writes.
Locks without a surviving decision are dropped: a locked record's own value is always a committed one.

The decision in an anchor's newest surviving record is applied. One in an older record may come from a Commit that only
a minority accepted, so it counts only if the anchor's version proves that the Commit took effect. Each write replaces
its key's record if that has the transaction's lock, or is older than the lock. A key without a record gets the write
too, unless its lock must have reached the surviving nodes, in which case the key has been deleted since.
"""

import heapq
from collections.abc import Mapping
from typing import NamedTuple

from paxoskv.backup.survivor import Record, Survivor
from paxoskv.core import guard


class Decided(NamedTuple):
    """A committed write."""

    record: Record
    """Its version is the name of the key's lock (X2), or one that was reserved under that lock (X26)."""
    source: Survivor
    lock_name: int

    def is_missing_from(self, stored: Record) -> bool:
        """Whether a record of the key precedes this write."""
        name = self.lock_name
        if stored.lock is not None and stored.lock.name == name:
            return True
        # Locks and queues raise the rank without changing the value, but an absent key has no version.
        return (stored.rank if stored.value is None else stored.version) < name


class Decisions:
    """The decided writes to keys that the pass has not reached yet."""

    def __init__(self) -> None:
        self.highest_version = 0
        """Covers every lock that a record names. The locked key itself may have been lost."""
        self._writes: dict[bytes, Decided] = {}
        self._keys: list[bytes] = []
        """A heap of the keys in `_writes`."""

    def collect(self, copies: Mapping[Survivor, Record], chosen: Record | None) -> None:
        """Take the decisions in one key's records, of which `chosen` is the newest."""
        for survivor, record in copies.items():
            if (lock := record.lock) is None:
                continue
            decision = guard.decode_decision(lock.decision)
            names = [max(name, write.version if write else 0) for name, write, _ in decision.values()]
            self.highest_version = max(self.highest_version, lock.name, lock.anchor_name, *names)
            # An older copy may hold a Commit that only a minority accepted. The value's version proves otherwise.
            if chosen is not None and (record is chosen or chosen.version == record.version >= lock.name):
                for key, (name, write, _) in decision.items():
                    if write is not None:
                        version = write.version or name
                        self._add(Decided(Record(key, version, write.value, version, write.expires_at), survivor, name))

    def _add(self, decided: Decided) -> None:
        key = decided.record.key
        if key not in self._writes:
            heapq.heappush(self._keys, key)
        elif self._writes[key].record.version >= decided.record.version:
            return
        self._writes[key] = decided

    def first_key(self) -> bytes | None:
        """Return the smallest key that has a decided write."""
        return self._keys[0] if self._keys else None

    def take(self, key: bytes) -> Decided | None:
        """Remove and return the newest decided write to a key. No smaller key may have one."""
        return self._writes.pop(heapq.heappop(self._keys)) if key == self.first_key() else None
