"""Crash recovery: the acceptor's state is the last checkpoint plus a replay of the journal."""

from collections.abc import Sequence
from typing import Final

from paxoskv.paxos import ballot as ballots
from paxoskv.paxos.acceptor import Acceptor
from paxoskv.paxos.context import Context
from paxoskv.paxos.messages import (
    Copied,
    Forgets,
    Message,
    Proposals,
)

# Number of records to prefetch during replay.
_RECOVERED_AT_ONCE: Final = 512
FLOOR_KEY: Final = b""
"""Storage key of the acceptor's floor. Client keys are never empty."""
_FLOOR_BYTES: Final = 8


class Recovery:
    """Replays the journal, and selects what a checkpoint may write so that a later replay is correct."""

    def __init__(self, context: Context, acceptor: Acceptor, stored: int | None) -> None:
        self._context = context
        self._acceptor = acceptor
        self._records = acceptor.records
        self._floor_wanted = stored != 0
        """The floor has not been loaded yet."""
        self.floor_saved = 0
        """The floor in storage."""
        self._floor_due = 0
        """The floor that the current checkpoint will save."""
        self._replayed = 0
        """Progress through the entries passed to `replay`."""

    def restore_floor(self, blob: bytes | None) -> None:
        """Install the value that storage holds under `FLOOR_KEY`."""
        self._floor_wanted = False
        if blob is not None:
            self.floor_saved = int.from_bytes(blob, "big")
            self._acceptor.restore_floor(self.floor_saved)

    def replay(self, journal: Sequence[Message]) -> list[bytes]:
        """Replay the entries. If keys are returned, load them and call again with the same entries."""
        if self._floor_wanted:
            return [FLOOR_KEY]
        while self._replayed < len(journal):
            if missing := self._missing_of(journal):
                return missing
            self._replay_next(journal)
            while self._replayed < len(journal) and not self._records.missing(_keys_of(journal[self._replayed])):
                self._replay_next(journal)
            # Evicting earlier would discard prefetched records before their use.
            self._records.evict()
        self._replayed = 0
        self._context.note_floor(ballots.ballot_of(self._acceptor.floor))
        return []

    def _missing_of(self, journal: Sequence[Message]) -> list[bytes]:
        """Return the records that the next entry needs loaded and, if there are any, more to prefetch."""
        missing: dict[bytes, None] = {}
        for index in range(self._replayed, len(journal)):
            missing.update(dict.fromkeys(self._records.missing(_keys_of(journal[index]))))
            if not missing or len(missing) >= _RECOVERED_AT_ONCE:
                break
        return list(missing)

    def _replay_next(self, journal: Sequence[Message]) -> None:
        acceptor, message = self._acceptor, journal[self._replayed]
        if isinstance(message, Forgets):
            acceptor.replay_forget(message.keys, message.versions)
        elif isinstance(message, Copied):
            acceptor.adopt(message.keys, message.promised, message.versions, message.registers)
            acceptor.raise_floor(message.floor)
        else:
            assert isinstance(message, Proposals)
            acceptor.prepare(message.prepare_keys, message.prepare_ballots, message.prepare_known)
            acceptor.accept(message.accept_keys, message.accept_versions, message.accept_registers, message.begins)
        self._replayed += 1
        # A replayed entry is already durable.
        acceptor.end_iteration()
        acceptor.committed(acceptor.sequence - 1)

    def begin_checkpoint(self, sequence: int) -> None:
        """Fix the floor that this checkpoint will save."""
        # Use the floor as of the oldest retained row. With a later one, replay would refuse acknowledged votes (B12).
        self._floor_due = self._acceptor.floor_at(max(sequence, self._acceptor.durable))

    def checkpoint_slice(self, limit: int, bytes_max: int) -> list[tuple[bytes, bytes | None]]:
        """Return the checkpoint's next records, then the floor, then nothing."""
        blobs = self._records.checkpoint_slice(limit, bytes_max)
        if not blobs and self._floor_due > self.floor_saved:
            # The floor goes last, after every record that replay would otherwise refuse.
            self.floor_saved = self._floor_due
            return [(FLOOR_KEY, self._floor_due.to_bytes(_FLOOR_BYTES, "big"))]
        if self._acceptor.is_dropping():
            for index, (key, blob) in enumerate(blobs):
                saved = self._acceptor.saved(key, blob)
                if saved is not blob:
                    blobs[index] = (key, saved)
                    self._records.stored.saving((key,), 0)
                    self._records.mark_dirty(self._records.resident[key])
        return blobs


def _keys_of(entry: Message) -> Sequence[bytes]:
    """Return the keys whose records are needed to replay the entry."""
    if isinstance(entry, Proposals):
        return entry.prepare_keys + entry.accept_keys
    assert isinstance(entry, Forgets | Copied)
    return entry.keys
