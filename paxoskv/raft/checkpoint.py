"""Checkpoints: flush dirty records in slices, then write the base that allows the journal to be trimmed.

The base is the msgpack array `[index, term, sessions, current term, vote, unapplied entries]`. After the first
membership change or retryable write, the chosen map, the applied configuration (or nil) and the result tables follow.
`recovery` reads it.
"""

import sys
from collections.abc import Sequence
from typing import Final

import msgpack

from paxoskv.raft.context import Context
from paxoskv.raft.election import Election
from paxoskv.raft.journal import Journal
from paxoskv.raft.log import Log
from paxoskv.raft.machine import StateMachine
from paxoskv.raft.purge import Purge

BASE_KEY: Final = b""
"""Storage key of the checkpoint metadata. Client keys are never empty."""


class Checkpointer:
    """Produces the records of one checkpoint at a time."""

    def __init__(
        self, context: Context, log: Log, machine: StateMachine, election: Election, journal: Journal, purge: Purge
    ) -> None:
        self._context = context
        self._log = log
        self._machine = machine
        self._election = election
        self._journal = journal
        self._purge = purge
        self._base_blob: bytes | None = None
        """Metadata record that completes the current checkpoint."""
        self._base_index = 0
        """Last log index that the current checkpoint covers."""
        self.may_trim = True

    def begin(self, recovered_index: int) -> int:
        """Start a checkpoint and return its record count. `recovered_index` is the commit index at startup."""
        self._purge.checkpoint_begins()
        # Recovery may have left most of a long journal unapplied for lack of memory. Rather than copy it into every
        # base, keep the journal and flush only records, which frees memory to apply more.
        self.may_trim = (
            self._machine.applied >= recovered_index
            or self._log.unapplied_bytes <= self._context.capacity.unapplied_bytes
        )
        if not self.may_trim:
            return self._machine.records.begin_checkpoint()
        # The journal will be trimmed, so the base must preserve the term, the vote and the unapplied entries.
        base = self._machine.base()
        tail = [entry.encoded for entry in self._log.after(base.index, sys.maxsize)]
        fields: list[object] = [base.index, base.term, base.sessions, self._election.term, self._election.vote, tail]
        if self._context.map.epoch or base.retries:
            configuration = None if base.configuration is None else base.configuration.encode()
            fields += [self._context.map.encode(), configuration, base.retries]
        self._base_blob = msgpack.packb(fields)
        self._base_index = base.index
        return self._machine.records.begin_checkpoint() + 1

    def next_slice(self, limit: int, bytes_max: int) -> list[tuple[bytes, bytes | None]]:
        """Return the next records to write, or an empty list when the checkpoint is complete."""
        blobs = self._machine.records.checkpoint_slice(limit, bytes_max)
        if not blobs and self._base_blob is not None:
            # The base goes last because it asserts that all records are stored (L12).
            blobs = [(BASE_KEY, self._base_blob)]
            self._base_blob = None
        return blobs

    def flushed(self, keys: Sequence[bytes]) -> None:
        """Record that a slice is durable."""
        self._machine.records.flushed(keys)
        self._journal.record_flush()
        if BASE_KEY in keys:
            self._purge.base = self._base_index
