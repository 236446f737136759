"""Rule D1: no promise or vote is revealed before it is on disk, not even to the local proposer.

The reference assumes this rule; this module enforces it. An iteration's changes form one journal row. The driver writes
it and reports the commit, which releases the replies.
"""

from collections import deque
from collections.abc import Callable
from math import inf

from paxoskv.core.engine import Effects
from paxoskv.paxos.admission.pending_loads import changes_bytes
from paxoskv.paxos.component import Component
from paxoskv.paxos.context import Context
from paxoskv.paxos.messages import (
    JournalEntry,
    Message,
    Refused,
    Shortened,
)
from paxoskv.paxos.vote_store import VoteStore


class Durability(Component):
    """Tracks journal entries until they are committed, and the replies that depend on them."""

    def __init__(self, context: Context, store: VoteStore, deliver_locally: Callable[[Message], None]) -> None:
        self._context = context
        self._store = store
        self._deliver_locally = deliver_locally
        self.entries: list[Message] = []
        """The entries of the next row."""
        self.is_row_due = False
        """The row must be written at the end of this iteration."""
        self._iteration_bytes = 0
        self._held: deque[tuple[int, int, list[Message]]] = deque()
        """Replies that wait for a commit: (sequence number, recipient, messages)."""
        self._large_batches: dict[int, dict[int, int]] = {}
        """By peer and batch number: the sequence number that the reply to a large batch waits for."""
        self._backlog: deque[tuple[int, int, float]] = deque()
        """Uncommitted journal rows, oldest first: (sequence number, size, time written)."""
        self._backlog_bytes = 0
        self.is_cache_full = False
        """Dirty records exceeded the cache limit at the end of the last iteration."""

    @property
    def is_stalled(self) -> bool:
        """Whether commits or checkpoints are so far behind that the acceptor must stop voting."""
        return self.is_cache_full or self._backlog_bytes > self._context.capacity.backlog_bytes

    @property
    def is_row_full(self) -> bool:
        """Whether this iteration's changes already take as much memory as an iteration should."""
        return self._iteration_bytes > self._context.capacity.iteration_bytes

    @property
    def uncommitted_since(self) -> float:
        """When the oldest uncommitted row was written; infinity if there is none."""
        return self._backlog[0][2] if self._backlog else inf

    def journal(self, message: JournalEntry, short_form: Shortened | None = None) -> None:
        """Add a message that changed the acceptor to this iteration's row, in its short form if it has one.

        The backlog counts the whole message, because the records keep whole registers until the commit.
        """
        self.journal_later(message)
        if short_form is not None:
            self.entries[-1] = short_form
        self.is_row_due = True

    def journal_later(self, message: JournalEntry) -> None:
        """Add a change that no reply waits for. It is written with the next one that is, or at the next tick."""
        self.entries.append(message)
        self._iteration_bytes += changes_bytes(message)

    @property
    def waiting(self) -> bool:
        """Whether entries wait for a row."""
        return bool(self.entries)

    def tick(self) -> None:
        """Write the entries that have waited."""
        self.is_row_due = bool(self.entries)

    def reply_when_durable(self, sequence: int, peer: int, messages: list[Message]) -> bool:
        """Send replies once row `sequence` is committed. Returns whether they were sent immediately."""
        if sequence <= self._store.durable:
            self.reply_now(peer, messages)
            return True
        self._held.append((sequence, peer, messages))
        return False

    def track_large_batch(self, sequence: int, peer: int, number: int) -> None:
        """Remember, until row `sequence` is committed, that a held reply belongs to a large batch."""
        self._large_batches.setdefault(peer, {})[number] = sequence

    def report_large_batches(self, peer: int) -> None:
        """Name the peer's large batches that wait for a commit. The answer to its ping would suggest their loss."""
        for number in self._large_batches.get(peer, {}):
            self._context.send(peer, Refused(number, ()))

    def reply_now(self, peer: int, messages: list[Message]) -> None:
        """Send replies that depend on no uncommitted change."""
        for message in messages:
            if peer == self._context.node:
                self._deliver_locally(message)
            else:
                self._context.send(peer, message)

    def seal_row(self, effects: Effects[Message]) -> None:
        """Hand this iteration's entries to the driver as one row, and advance the sequence number."""
        effects.journal, self.entries, self.is_row_due = self.entries, [], False
        effects.sequence = self._store.sequence
        self._backlog.append((effects.sequence, self._iteration_bytes, self._context.now))
        self._backlog_bytes += self._iteration_bytes
        self._iteration_bytes = 0
        self._store.end_iteration()

    def committed(self, sequence: int) -> None:
        """Release the replies that waited for rows up to `sequence`, which are now on disk."""
        self._store.committed(sequence)
        backlog = self._backlog
        while backlog and backlog[0][0] <= sequence:
            self._backlog_bytes -= backlog.popleft()[1]
        for batches in self._large_batches.values():
            for number in [number for number, awaited in batches.items() if awaited <= sequence]:
                del batches[number]
        held = self._held
        while held and held[0][0] <= sequence:
            _, peer, messages = held.popleft()
            self.reply_now(peer, messages)

    def peer_restarted(self, peer: int) -> None:
        """Drop replies to the peer's previous incarnation (B9)."""
        self._held = deque(held for held in self._held if held[1] != peer)
        self._large_batches.pop(peer, None)
