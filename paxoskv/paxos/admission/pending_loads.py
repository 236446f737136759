"""Peers' messages, and own votes, that wait for records from storage.

A message changes all of its keys at once, so the records that have come for it stay in memory until the last one has.
If they could be evicted meanwhile, messages with many keys would take each other's records away for ever. What is only
read need not stay: its version is noted when it comes.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from paxoskv.core.limits import Capacity
from paxoskv.paxos.acceptor import Acceptor
from paxoskv.paxos.messages import Copied, Forgets, Message, Proposals, Reads

# What a change of one key keeps in memory besides key and register: its record, for one that is new, and what it was.
_CHANGE_BYTES: Final = 512


class Parked:
    """A message that waits."""

    __slots__ = ("bytes", "keys", "message", "missing", "sender", "versions")

    def __init__(self, sender: int, message: Message, keys: Sequence[bytes], missing: int, bytes_: int) -> None:
        self.sender = sender
        self.message = message
        self.keys = keys
        """Whose records have to stay until it goes on."""
        self.missing = missing
        """How many of its keys have not come."""
        self.bytes = bytes_
        self.versions: dict[bytes, int] = {}
        """Of `Reads`: what was found so far."""


class PendingLoads:
    """All of them, on one node."""

    def __init__(self, acceptor: Acceptor, capacity: Capacity, load: Callable[[Iterable[bytes]], None]) -> None:
        self._acceptor = acceptor
        self._records = acceptor.records
        self._capacity = capacity
        self._load = load
        self._parked: dict[Parked, None] = {}
        """In the order of their arrival,"""
        self._bytes = 0
        self._awaited: dict[bytes, list[Parked]] = {}
        """and by the keys that they wait for."""
        self.counters = {"parked_dropped": 0}

    def has(self, sender: int, message: Message, keys: Sequence[bytes]) -> bool:
        """Whether all keys are in memory; else the message waits for them, or is dropped if too many do."""
        missing = self._records.missing(keys)
        if not missing:
            return True
        self._park(sender, message, keys, missing)
        return False

    def read(self, sender: int, message: Reads) -> tuple[int, ...]:
        """The version of each key as it is on disk; none of any if the message has to wait."""
        keys = message.keys
        if not self._records.complete and (missing := self._records.missing(keys)):
            if parked := self._park(sender, message, (), missing):
                resident = self._records.resident
                there = [key for key in keys if key in resident]
                parked.versions.update(zip(there, self._acceptor.read(there)[0], strict=True))
            return ()
        return tuple(self._acceptor.read(keys)[0])

    def _park(self, sender: int, message: Message, keys: Sequence[bytes], missing: Sequence[bytes]) -> Parked | None:
        capacity = self._capacity
        if isinstance(message, Proposals | Copied):
            size = changes_bytes(message)
        else:
            size = _CHANGE_BYTES * len(missing)
        if (
            len(self._parked) >= capacity.parked_messages
            or len(self._records.loading) + len(missing) > capacity.loads
            # All that wait for one record go into one row of the journal.
            or (self._parked and self._bytes + size > capacity.backlog_bytes)
        ):
            self.counters["parked_dropped"] += 1
            return None
        # Looked at again when all of its keys have come, not at each: there may be many messages of many keys.
        wanted = dict.fromkeys(missing)
        parked = Parked(sender, message, keys, len(wanted), size)
        self._parked[parked] = None
        self._bytes += size
        self._records.awaited.update(keys)
        for key in wanted:
            self._awaited.setdefault(key, []).append(parked)
        self._load(missing)
        return parked

    def loaded(self, keys: Iterable[bytes]) -> list[Parked]:
        """These records have come: the messages that wait for nothing more, which wait no longer."""
        ready: list[Parked] = []
        for key in keys:
            for parked in self._awaited.pop(key, ()):
                parked.missing -= 1
                if isinstance(parked.message, Reads):
                    parked.versions[key] = self._acceptor.read((key,))[0][0]
                # Unless its sender has been restarted meanwhile.
                if not parked.missing and parked in self._parked:
                    ready.append(parked)
        for parked in ready:
            self._leave(parked)
        return ready

    def peer_restarted(self, peer: int) -> None:
        """Answers to its former incarnation must not reach the new one (B9)."""
        for parked in [parked for parked in self._parked if parked.sender == peer]:
            self._leave(parked)

    def _leave(self, parked: Parked) -> None:
        del self._parked[parked]
        self._bytes -= parked.bytes
        awaited: Counter[bytes] = self._records.awaited
        for key in parked.keys:
            awaited[key] -= 1
            if not awaited[key]:
                del awaited[key]


def changes_bytes(message: Proposals | Forgets | Copied) -> int:
    """About what the changes keep in memory until they are on disk: the row, the records, and what those were."""
    if isinstance(message, Proposals):
        size = len(message.encoded)
        if not size:  # This node's own.
            size = sum(map(len, message.accept_registers + message.accept_keys + message.prepare_keys))
        return size + _CHANGE_BYTES * (len(message.accept_keys) + len(message.prepare_keys))
    if isinstance(message, Copied):
        return _CHANGE_BYTES * len(message.keys) + sum(map(len, message.registers))
    return _CHANGE_BYTES * len(message.keys)
