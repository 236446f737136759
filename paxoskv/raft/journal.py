"""Builds journal rows and tracks which are durable.

The journal is the persistent Raft log. Each iteration writes at most one row: the term and vote if they changed,
followed by the Append, Chunk, Install and ChosenMap messages that had an effect.

Entries and votes are acknowledged only once durable (L6). This includes a node's own contribution to a quorum: the
leader's disk counts like any follower's.
"""

from collections import deque
from typing import Final

from paxoskv.core.engine import Effects
from paxoskv.raft.context import Context
from paxoskv.raft.messages import Append, ChosenMap, Chunk, HardState, Install, Message

# Timeout for a checkpoint slice, as a multiple of the timeout for a journal commit.
_SLICE_TIMEOUT_FACTOR: Final = 5


class Journal:
    """One engine's pending journal rows and disk backpressure state."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self.sequence = 1
        """Sequence number of the row being built."""
        self.durable_sequence = 0
        """Sequence number of the last durable row."""
        self.durable_index = 0
        """Last durable log index."""
        self._messages: list[Message] = []
        """Messages in the row being built."""
        self._row_bytes = 0
        """Payload size of the row being built."""
        self._appended: deque[tuple[int, int]] = deque()
        """(sequence, last log index) for appends that are not yet durable."""
        self._backlog: deque[tuple[int, int, float]] = deque()
        """(sequence, bytes, submission time) for rows that are not yet durable."""
        self._backlog_bytes = 0
        self._committed_at = float("-inf")
        """Time of the last completed commit."""
        self.is_full = False
        """Whether dirty records have filled memory."""
        self._stuck_since = 0.0
        """Time since which memory has been full without checkpoint progress."""
        self.full_s = 0.0
        """Total time that memory has been full. The engine resets it."""
        self._sampled_at = 0.0

    # Building a row.

    def append(self, message: Append, first: int) -> None:
        """Journal entries that now end the log. `first` is the index of the first new one."""
        if self.durable_index >= first or (self._appended and self._appended[-1][1] >= first):
            self.rewind(first - 1)
        self._add(message, sum([len(entry.encoded) for entry in message.entries]))
        self._appended.append((self.sequence, message.previous_index + len(message.entries)))

    def store(self, message: Chunk) -> None:
        """Journal a snapshot chunk."""
        self._add(message, sum(map(len, message.records)))

    def store_map(self, message: ChosenMap) -> None:
        """Journal a committed cluster map."""
        self._add(message, 0)

    def install(self, message: Install, last_index: int) -> None:
        """Journal a snapshot installation, after which the log ends at `last_index`."""
        self._add(message, 0)
        self._appended.append((self.sequence, last_index))

    def _add(self, message: Message, size: int) -> None:
        self._messages.append(message)
        self._row_bytes += size

    def rewind(self, index: int) -> None:
        """Stop counting entries after `index` as durable or pending, because the log was truncated."""
        self.durable_index = min(self.durable_index, index)
        self._appended = deque([(sequence, min(last, index)) for sequence, last in self._appended])

    def end_iteration(self, state: HardState | None, effects: Effects[Message]) -> None:
        """Emit the row, if any. `state` is the new term and vote, or None if they are unchanged."""
        if state is not None:
            self._messages.insert(0, state)
        if not self._messages:
            return
        effects.journal, self._messages = self._messages, []
        effects.sequence = self.sequence
        self._backlog.append((self.sequence, self._row_bytes, self._context.now))
        self._backlog_bytes += self._row_bytes
        self._row_bytes = 0
        self.sequence += 1

    # Durability and backpressure.

    def committed(self, sequence: int) -> None:
        """Record that all rows up to `sequence` are durable."""
        self._committed_at = self._context.now
        self.durable_sequence = sequence
        appended = self._appended
        while appended and appended[0][0] <= sequence:
            self.durable_index = appended.popleft()[1]
        backlog = self._backlog
        while backlog and backlog[0][0] <= sequence:
            self._backlog_bytes -= backlog.popleft()[1]

    def set_full(self, is_full: bool) -> None:
        """Record whether memory is full at the end of an iteration."""
        now = self._context.now
        if self.is_full:
            self.full_s += now - self._sampled_at
        else:
            self._stuck_since = now
        self.is_full, self._sampled_at = is_full, now

    def record_flush(self) -> None:
        """Record checkpoint progress."""
        self._stuck_since = self._context.now

    @property
    def awaited(self) -> int:
        """Sequence number of the newest row that is not yet durable, or 0 if there is none."""
        if self._messages:
            return self.sequence
        return self.sequence - 1 if self.sequence - 1 > self.durable_sequence else 0

    @property
    def is_backlogged(self) -> bool:
        """Whether the disk is too far behind to accept more data."""
        return self.is_full or self._backlog_bytes > self._context.capacity.backlog_bytes

    def takes_entries(self, open_term: bool) -> bool:
        """Whether to accept entries. Those up to a term's first (`open_term`) bypass the memory limit, because all
        reads wait for them."""
        return (open_term or not self.is_full) and self._backlog_bytes <= self._context.capacity.backlog_bytes

    @property
    def hangs(self) -> bool:
        """Whether a pending commit or an urgent checkpoint has made no progress within its timeout.

        A disk that is merely behind does not count: the other disks have the same load, so a transfer would not help.
        """
        context = self._context
        if self.is_full and self._stuck_since + _SLICE_TIMEOUT_FACTOR * context.timing.disk_timeout_s <= context.now:
            return True
        if not self._backlog:
            return False
        return max(self._backlog[0][2], self._committed_at) + context.timing.disk_timeout_s <= context.now
