"""Acceptor requests that wait for records from storage.

A message changes all its keys at once, so its records are pinned until the last one arrives. Otherwise large messages
could evict each other's records forever. Reads pin nothing: each version is copied as it arrives.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final

from paxoskv.core.limits import Capacity
from paxoskv.paxos.acceptor import Acceptor
from paxoskv.paxos.component import Component
from paxoskv.paxos.messages import JournalEntry, MapState, Message, Proposals, Reads, Reserved, Shortened, SyncPage
from paxoskv.paxos.storage_reads import StorageReads

# Memory overhead of one uncommitted change: the record and its previous state.
_CHANGE_BYTES: Final = 512


class Parked:
    """A message that waits for records."""

    __slots__ = ("bytes", "keys", "message", "missing", "sender", "versions")

    def __init__(self, sender: int, message: Message, keys: Sequence[bytes], missing: int, bytes_: int) -> None:
        self.sender = sender
        self.message = message
        self.keys = keys
        """The pinned keys."""
        self.missing = missing
        """Number of records still loading."""
        self.bytes = bytes_
        self.versions: dict[bytes, int] = {}
        """For `Reads`: the versions collected so far."""


class PendingLoads(Component):
    """A bounded queue of messages whose records are loading."""

    def __init__(self, acceptor: Acceptor, capacity: Capacity, storage: StorageReads) -> None:
        self._acceptor = acceptor
        self._records = acceptor.records
        self._capacity = capacity
        self._storage = storage
        self._parked: dict[Parked, None] = {}
        """Waiting messages in arrival order."""
        self._bytes = 0
        self._awaited: dict[bytes, list[Parked]] = {}
        """Waiting messages by missing key."""
        self.counters = {"parked_dropped": 0}

    def has(self, sender: int, message: Message, keys: Sequence[bytes]) -> bool:
        """Return whether all keys are in memory. If not, queue the message, or drop it if the queue is full."""
        missing = self._records.missing(keys)
        if not missing:
            return True
        self._park(sender, message, keys, missing)
        return False

    def read(self, sender: int, message: Reads) -> tuple[int, ...]:
        """Return the durable version of each key, or an empty tuple if records must be loaded first."""
        keys = message.keys
        if not self._records.complete and (missing := self._records.missing(keys)):
            if parked := self._park(sender, message, (), missing):
                resident = self._records.resident
                there = [key for key in keys if key in resident]
                parked.versions.update(zip(there, self._acceptor.store.read(there)[0], strict=True))
            return ()
        return tuple(self._acceptor.store.read(keys)[0])

    def _park(self, sender: int, message: Message, keys: Sequence[bytes], missing: Sequence[bytes]) -> Parked | None:
        capacity = self._capacity
        if isinstance(message, Proposals | Shortened | SyncPage):
            size = changes_bytes(message)
        else:
            size = _CHANGE_BYTES * len(missing)
        if (
            len(self._parked) >= capacity.parked_messages
            or len(self._records.loading) + len(missing) > capacity.loads
            # Messages released by one load share a journal row.
            or (self._parked and self._bytes + size > capacity.backlog_bytes)
        ):
            self.counters["parked_dropped"] += 1
            return None
        # Count down the missing keys, to avoid rescanning every message after each load.
        wanted = dict.fromkeys(missing)
        parked = Parked(sender, message, keys, len(wanted), size)
        self._parked[parked] = None
        self._bytes += size
        self._records.awaited.update(keys)
        for key in wanted:
            self._awaited.setdefault(key, []).append(parked)
        self._storage.load(missing)
        return parked

    def loaded(self, keys: Iterable[bytes]) -> list[Parked]:
        """Remove and return the messages that these records complete."""
        ready: list[Parked] = []
        for key in keys:
            for parked in self._awaited.pop(key, ()):
                parked.missing -= 1
                if isinstance(parked.message, Reads):
                    parked.versions[key] = self._acceptor.store.read((key,))[0][0]
                # The message is gone if its sender has restarted.
                if not parked.missing and parked in self._parked:
                    ready.append(parked)
        for parked in ready:
            self._leave(parked)
        return ready

    def status(self) -> dict[str, int]:
        """Counters."""
        return self.counters

    def peer_restarted(self, peer: int) -> None:
        """Drop the requests of the peer's previous incarnation (B9)."""
        for parked in [parked for parked in self._parked if parked.sender == peer]:
            self._leave(parked)

    def map_changed(self) -> None:
        """Drop all waiting messages."""
        for parked in list(self._parked):
            self._leave(parked)

    def _leave(self, parked: Parked) -> None:
        del self._parked[parked]
        self._bytes -= parked.bytes
        awaited: Counter[bytes] = self._records.awaited
        for key in parked.keys:
            awaited[key] -= 1
            if not awaited[key]:
                del awaited[key]


def changes_bytes(message: JournalEntry) -> int:
    """Estimate the memory that the message's changes use until they are committed."""
    if isinstance(message, Proposals):
        size = len(message.encoded)
        if not size:  # A local message is not encoded yet.
            size = sum(map(len, message.accept_registers + message.accept_keys + message.prepare_keys))
        return size + _CHANGE_BYTES * (len(message.accept_keys) + len(message.prepare_keys))
    if isinstance(message, Shortened):
        return changes_bytes(message.request) + message.omitted_bytes
    if isinstance(message, MapState):
        return len(message.map)
    if isinstance(message, Reserved):
        return 0
    if isinstance(message, SyncPage):
        return _CHANGE_BYTES * len(message.keys) + sum(map(len, message.registers))
    return _CHANGE_BYTES * len(message.keys)
