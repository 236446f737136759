"""Crash recovery: the acceptor's state is the last checkpoint plus a replay of the journal."""

from collections.abc import Sequence
from typing import Final

import msgspec

from paxoskv.core.rare_branches import RareBranch
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos.acceptor import Acceptor
from paxoskv.paxos.context import Context
from paxoskv.paxos.messages import (
    GcRequest,
    MapState,
    Message,
    Metadata,
    Proposals,
    Purged,
    Reserved,
    Shortened,
    SyncPage,
    compatible_form,
)
from paxoskv.paxos.move.store import MapStore
from paxoskv.paxos.short_accepts import ShortAccepts

# Number of records to prefetch during replay.
_RECOVERED_AT_ONCE: Final = 512
FLOOR_KEY: Final = b""
"""Storage key of the acceptor's floor, which `Metadata` may follow. Client keys are never empty."""
_FLOOR_BYTES: Final = 8

_REPLAYS_PURGE: Final = RareBranch("purge replayed", "paxos")
_REPLAYS_DROP: Final = RareBranch("drop replayed", "paxos")
_SKIPS_ENTRY: Final = RareBranch("replay skips a checkpointed entry", "paxos")
_AHEAD_OF_ENGINE: Final = RareBranch("checkpoint begins before a commit is reported", "paxos")


class Recovery:
    """Replays the journal, and selects what a checkpoint may write so that a later replay is correct."""

    def __init__(
        self, context: Context, acceptor: Acceptor, maps: MapStore, short_accepts: ShortAccepts, stored: int | None
    ) -> None:
        self._context = context
        self._acceptor = acceptor
        self._records = acceptor.records
        self._floor_wanted = stored != 0
        """The floor has not been loaded yet."""
        self._maps = maps
        self._short_accepts = short_accepts
        self._saved = self._due = bytes(_FLOOR_BYTES)
        """The value of `FLOOR_KEY` in storage, and the one that the current checkpoint will save."""
        self._row = 0
        """The last journal row that the current checkpoint will trim."""
        self._checkpointed: MapState | None = None
        """The map state that was in storage at startup."""
        self._replayed = 0
        """Progress through the entries passed to `replay`."""
        self._shared_ballot = 0
        """The floor or reservation that the bounds of all blanks are known to exceed."""

    def restore_floor(self, blob: bytes | None) -> None:
        """Install the value that storage holds under `FLOOR_KEY`."""
        assert self._floor_wanted, "only recovery loads the engine's own record"
        self._floor_wanted = False
        if blob is None:
            return
        self._saved = self._due = blob
        self._acceptor.restore_floor(int.from_bytes(blob[:_FLOOR_BYTES], "big"))
        metadata = msgspec.msgpack.decode(blob[_FLOOR_BYTES:], type=Metadata) if blob[_FLOOR_BYTES:] else Metadata()
        self._acceptor.raise_time_floor(metadata.time_floor)
        self._acceptor.raise_promise_floor(metadata.reserved)
        if metadata.map_state is not None:
            self._checkpointed = metadata.map_state
            self._maps.restore(metadata.map_state)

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
        self._raise_all_bounds()
        self._context.note_floor(ballots.ballot_of(self._acceptor.floor))
        self._context.note_floor(self._acceptor.promise_floor)
        return []

    def _raise_all_bounds(self) -> None:
        """Keep the blanks above the floor and the reservation, which the replay has raised since their load (H2)."""
        if self._shared_ballot != self._acceptor.shared_ballot:
            self._shared_ballot = self._acceptor.shared_ballot
            for key in self._records.blanks:
                if (record := self._records.resident.get(key)) is not None and record.is_blank:
                    record.raise_bound(self._shared_ballot)

    def _raise_bounds_above(self, entry: Proposals | Shortened | GcRequest | SyncPage) -> None:
        """Make the blanks among the entry's keys refuse it, and cover what it has promised or voted for (H8).

        A blank has no base for a short Accept and gives no promise, so it could not follow the journal.
        """
        ballot = _highest_ballot(entry)
        for key in _keys_of(entry):
            if (record := self._records.resident[key]).is_blank:
                record.raise_bound(ballot)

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
        self._replayed += 1
        if isinstance(message, Reserved):
            acceptor.raise_promise_floor(message.ballot)
            return
        assert isinstance(message, Proposals | Shortened | GcRequest | SyncPage | MapState | Purged)
        if isinstance(message, GcRequest | SyncPage):
            acceptor.raise_time_floor(message.time_floor)
        if self._is_checkpointed(message):
            _SKIPS_ENTRY.hit()
            return
        if self._records.blanks and not isinstance(message, MapState | Purged):
            self._raise_bounds_above(message)
        if isinstance(message, MapState):
            self._maps.restore(message)
        elif isinstance(message, Purged):
            _REPLAYS_PURGE.hit()
            acceptor.purge(message.keys)
        elif isinstance(message, GcRequest):
            _REPLAYS_DROP.hit()
            acceptor.replay_forget(message.keys, message.versions)
        elif isinstance(message, SyncPage):
            acceptor.adopt(message.keys, message.promised, message.versions, message.registers)
            acceptor.raise_floor(message.floor)
            acceptor.raise_promise_floor(message.promise_floor)
        else:
            if isinstance(message, Shortened):
                message = self._short_accepts.expand_entry(message)
            # The rules skip the steps that the record already includes. They also meet the refused steps that releases
            # up to 0.5.0 have journaled, so a replay must not force a vote.
            acceptor.prepare(message.prepare_keys, message.prepare_ballots, message.prepare_known)
            acceptor.accept(
                message.accept_keys, message.accept_versions, message.accept_registers, message.begins, is_replay=True
            )
        # A replayed entry is already durable.
        acceptor.store.end_iteration()
        acceptor.store.committed(acceptor.store.sequence - 1)

    def _is_checkpointed(self, entry: Proposals | Shortened | GcRequest | SyncPage | MapState | Purged) -> bool:
        """Whether the entry precedes the stored map state, as after a crash just before the journal is trimmed.

        Replaying such a purge would erase later votes, which the stored floor could then refuse.
        """
        state = self._checkpointed
        if state is None or entry.epoch > state.epoch:
            return False
        return entry.epoch < state.epoch or (isinstance(entry, Purged) and not state.stale_slots)

    def begin_checkpoint(self, sequence: int) -> None:
        """Fix the floor and metadata that this checkpoint will save."""
        self._short_accepts.replay_bytes = 0
        if sequence > self._acceptor.store.durable:
            _AHEAD_OF_ENGINE.hit()
        # Use the floor as of the oldest retained row. With a later one, replay would refuse acknowledged votes (B12).
        row = self._row = max(sequence, self._acceptor.store.durable)
        self._due = self._acceptor.store.floor_at(row).to_bytes(_FLOOR_BYTES, "big")
        map_state = self._maps.at(row)
        metadata = Metadata(map_state if map_state.epoch else None, self._acceptor.time_floor, self._acceptor.reserved)
        if metadata != Metadata():
            self._due += msgspec.msgpack.encode(compatible_form(metadata))

    def checkpoint_slice(self, limit: int, bytes_max: int) -> list[tuple[bytes, bytes | None]]:
        """Return the checkpoint's next records, then the floor, then nothing."""
        blobs = self._records.checkpoint_slice(limit, bytes_max)
        if not blobs and self._due != self._saved:
            # The floor goes last, after every record that replay would otherwise refuse.
            self._saved = self._due
            return [(FLOOR_KEY, self._due)]
        if self._acceptor.store.is_deleting():
            for index, (key, _) in enumerate(blobs):
                kept = self._acceptor.store.record_to_keep(key, self._row)
                if kept is not None:
                    blobs[index] = (key, kept)
                    self._records.mark_dirty(self._records.resident[key])
        return blobs


def _highest_ballot(entry: Proposals | Shortened | GcRequest | SyncPage) -> int:
    if isinstance(entry, Shortened):
        entry = entry.request
    versions = entry.accept_versions if isinstance(entry, Proposals) else entry.versions
    promises = entry.prepare_ballots if isinstance(entry, Proposals) else ()
    if isinstance(entry, SyncPage):
        promises = entry.promised
    return max(ballots.ballot_of(max(versions, default=0)), max(promises, default=0))


def _keys_of(entry: Message) -> Sequence[bytes]:
    """Return the keys whose records are needed to replay the entry."""
    if isinstance(entry, Shortened):
        entry = entry.request
    if isinstance(entry, Proposals):
        return entry.prepare_keys + entry.accept_keys
    return entry.keys if isinstance(entry, GcRequest | SyncPage | Purged) else ()
