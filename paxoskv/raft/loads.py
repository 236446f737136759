"""Loads uncached records from storage."""

from collections.abc import Iterable
from typing import Final

from paxoskv.core.engine import Effects
from paxoskv.raft.entry import Entry
from paxoskv.raft.messages import Message
from paxoskv.raft.records import Record, Records

_AHEAD_MIN: Final = 8


class Loads:
    """One engine's queued and in-flight record loads."""

    def __init__(self, records: Records) -> None:
        self._records = records
        self._wanted: list[bytes] = []
        """Keys to request at the end of this iteration."""
        self._loading: set[bytes] = set()
        """Keys that are queued or in flight."""
        self._overtaken: set[bytes] = set()
        """Keys for which a snapshot delivered a newer record during the load."""

    def load(self, keys: Iterable[bytes]) -> None:
        """Queue a load for each key that is not already loading."""
        for key in keys:
            if key not in self._loading:
                self._loading.add(key)
                self._wanted.append(key)

    def is_loading(self, key: bytes) -> bool:
        """Whether a load of the key is queued or in flight."""
        return key in self._loading

    def load_one(self, key: bytes) -> None:
        """Queue a load for one key."""
        self.load((key,))

    @property
    def ahead_max(self) -> int:
        """Prefetch limit. More records than this would be evicted before use."""
        return max(_AHEAD_MIN, self._records.cache_bytes // 2 // (self._records.stored_bytes or 1))

    def prefetch(self, entries: Iterable[Entry]) -> None:
        """Start loading the records of new entries while these are being replicated."""
        records = self._records
        if not records.complete:
            most = self.ahead_max
            for entry in entries:
                for batch in entry.batches:
                    for key in dict.fromkeys(records.missing(batch.keys)):
                        # Do not create a record during a load, whose stale result could arrive after the record is
                        # evicted.
                        if key not in self._loading and records.stored.lacks(key):
                            records.add(Record(key))
                        elif len(self._loading) < most:
                            self.load_one(key)

    def overtake(self, key: bytes) -> None:
        """Mark any in-flight load of `key` as superseded by a snapshot."""
        if key in self._loading:
            self._overtaken.add(key)

    def admit(self, key: bytes, blob: bytes | None) -> bool:
        """Cache a loaded record. Returns False and reloads it if the result may be stale."""
        self._loading.discard(key)
        if key in self._overtaken:
            self._overtaken.discard(key)
            if key not in self._records.resident:
                # The snapshot's record was flushed and evicted, and this result may predate it.
                self.load((key,))
                return False
        self._records.admit(key, blob)
        return True

    def end_iteration(self, effects: Effects[Message]) -> None:
        """Emit the queued loads."""
        effects.loads, self._wanted = self._wanted, []
