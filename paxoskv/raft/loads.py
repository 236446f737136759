"""Records that are not in memory, from the wish for them until storage has brought them."""

from collections.abc import Iterable
from typing import Final

from paxoskv.core.engine import Effects
from paxoskv.raft.entry import Entry
from paxoskv.raft.messages import Message
from paxoskv.raft.records import Record, Records

_AHEAD_MIN: Final = 8


class Loads:
    """Of one engine."""

    def __init__(self, records: Records) -> None:
        self._records = records
        self._wanted: list[bytes] = []
        """What storage is to be asked for at the end of this turn."""
        self._loading: set[bytes] = set()
        """What it was asked for, that included."""
        self._overtaken: set[bytes] = set()
        """Keys among them of which a snapshot has brought newer records meanwhile."""

    def load(self, keys: Iterable[bytes]) -> None:
        """Have the records of these keys in memory soon."""
        for key in keys:
            if key not in self._loading:
                self._loading.add(key)
                self._wanted.append(key)

    def load_one(self, key: bytes) -> None:
        """Have the record of this key in memory soon."""
        self.load((key,))

    @property
    def ahead_max(self) -> int:
        """How many records to ask for at a time: more would have left memory again before their turn."""
        return max(_AHEAD_MIN, self._records.cache_bytes // 2 // (self._records.stored_bytes or 1))

    def prefetch(self, entries: Iterable[Entry]) -> None:
        """Have the records of new entries loaded by the time these are committed."""
        records = self._records
        if not records.complete:
            most = self.ahead_max
            for entry in entries:
                for batch in entry.batches:
                    for key in dict.fromkeys(records.missing(batch.keys)):
                        # Not while storage looks for it: that answer could come when a newer record has left memory.
                        if key not in self._loading and records.stored.lacks(key):
                            records.add(Record(key))
                        elif len(self._loading) < most:
                            self.load_one(key)

    def overtake(self, key: bytes) -> None:
        """A snapshot has brought a record of this key."""
        if key in self._loading:
            self._overtaken.add(key)

    def admit(self, key: bytes, blob: bytes | None) -> bool:
        """Take what storage said of a key. False if that may be old, and is asked for again."""
        self._loading.discard(key)
        if key in self._overtaken:
            self._overtaken.discard(key)
            if key not in self._records.resident:
                # The snapshot's record was saved, and has left memory again: what storage said may be older.
                self.load((key,))
                return False
        self._records.admit(key, blob)
        return True

    def end_iteration(self, effects: Effects[Message]) -> None:
        """Hand over what storage is to be asked for."""
        effects.loads, self._wanted = self._wanted, []
