"""What one node journals, and how far that is on its disk.

A turn's row holds the Append, Chunk and Install messages that changed something, behind the term and vote if those
changed: the journal is the log.

(D1) Nothing that a row holds is acknowledged before it is on disk: not entries, not votes, not this node's own share in
a majority; the leader's own disk is one among the others.
"""

from collections import deque
from typing import Final

from paxoskv.core.engine import Effects
from paxoskv.raft.context import Context
from paxoskv.raft.messages import Append, Chunk, HardState, Install, Message

# A slice of a checkpoint may take so many times as long as a commit.
_SLICE_PATIENCE: Final = 5


class Journal:
    """Of one engine."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self.sequence = 1
        """The turn whose row will hold what is journaled now."""
        self.durable_sequence = 0
        """The last turn whose row is on disk."""
        self.durable_index = 0
        """The log is on disk up to there."""
        self._messages: list[Message] = []
        """Of this turn's row,"""
        self._turn_bytes = 0
        """and how large they are."""
        self._appended: deque[tuple[int, int]] = deque()
        """(turn, last index of the log after it), as far as not on disk."""
        self._backlog: deque[tuple[int, int, float]] = deque()
        """(turn, bytes, when) of what is journaled and not on disk."""
        self._backlog_bytes = 0
        self._committed_at = float("-inf")
        """When the disk last ended something."""
        self.is_full = False
        """Memory, of what no checkpoint has written;"""
        self._stuck_since = 0.0
        """and since when it has been, and none has got on."""
        self.full_s = 0.0
        """For how long in all, until somebody begins to count anew."""
        self._looked_at = 0.0

    # What goes into this turn's row.

    def append(self, message: Append, first: int) -> None:
        """The log ends with the message's entries now, and has from index `first` on what it did not have before."""
        if self.durable_index >= first or (self._appended and self._appended[-1][1] >= first):
            self.take_back(first - 1)
        self._add(message, sum([len(entry.encoded) for entry in message.entries]))
        self._appended.append((self.sequence, message.previous_index + len(message.entries)))

    def store(self, message: Chunk) -> None:
        """The records have what this part of a snapshot brought."""
        self._add(message, sum(map(len, message.records)))

    def install(self, message: Install, last_index: int) -> None:
        """The log begins at the message's base now, and ends there."""
        self._add(message, 0)
        self._appended.append((self.sequence, last_index))

    def _add(self, message: Message, size: int) -> None:
        self._messages.append(message)
        self._turn_bytes += size

    def take_back(self, index: int) -> None:
        """What is on disk of the log beyond that index, or on its way there, is the log's no more."""
        self.durable_index = min(self.durable_index, index)
        self._appended = deque([(sequence, min(last, index)) for sequence, last in self._appended])

    def end_iteration(self, state: HardState | None, effects: Effects[Message]) -> None:
        """Hand over the row, if there is one; `state` is what has changed of term and vote."""
        if state is not None:
            self._messages.insert(0, state)
        if not self._messages:
            return
        effects.journal, self._messages = self._messages, []
        effects.sequence = self.sequence
        self._backlog.append((self.sequence, self._turn_bytes, self._context.now))
        self._backlog_bytes += self._turn_bytes
        self._turn_bytes = 0
        self.sequence += 1

    # What is on disk.

    def committed(self, sequence: int) -> None:
        """All rows up to that turn's are on disk."""
        self._committed_at = self._context.now
        self.durable_sequence = sequence
        appended = self._appended
        while appended and appended[0][0] <= sequence:
            self.durable_index = appended.popleft()[1]
        backlog = self._backlog
        while backlog and backlog[0][0] <= sequence:
            self._backlog_bytes -= backlog.popleft()[1]

    def set_full(self, is_full: bool) -> None:
        """How memory is at the end of a turn."""
        now = self._context.now
        if self.is_full:
            self.full_s += now - self._looked_at
        else:
            self._stuck_since = now
        self.is_full, self._looked_at = is_full, now

    def folded(self) -> None:
        """A checkpoint has got on."""
        self._stuck_since = self._context.now

    @property
    def awaited(self) -> int:
        """The turn with whose row all that was journaled so far will be on disk, 0 if it is."""
        if self._messages:
            return self.sequence
        return self.sequence - 1 if self.sequence - 1 > self.durable_sequence else 0

    @property
    def is_muted(self) -> bool:
        """The disk is so far behind that this node takes nothing more."""
        return self.is_full or self._backlog_bytes > self._context.capacity.backlog_bytes

    def takes_entries(self, open_term: bool) -> bool:
        """Those that `open_term`, or lead up to that, are taken though memory is full: all reads wait for them."""
        return (open_term or not self.is_full) and self._backlog_bytes <= self._context.capacity.backlog_bytes

    @property
    def hangs(self) -> bool:
        """Rows wait for the disk, or memory for a checkpoint, and nothing of that has ended for too long.

        One that is merely behind does not hang: others' are no better off, and leadership would only wander.
        """
        context = self._context
        if self.is_full and self._stuck_since + _SLICE_PATIENCE * context.timing.disk_patience_s <= context.now:
            return True
        if not self._backlog:
            return False
        return max(self._backlog[0][2], self._committed_at) + context.timing.disk_patience_s <= context.now
