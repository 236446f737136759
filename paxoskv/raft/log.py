"""The in-memory suffix of the log. Entries up to `base_index` have been applied and compacted."""

from collections.abc import Iterable, Sequence
from typing import Final

from paxoskv.raft.configuration import Configuration
from paxoskv.raft.entry import Entry

# Memory overhead of an applied entry: the Entry, its timestamp, the bytes header and a list slot.
ENTRY_BYTES: Final = 160


def _size(entries: Iterable[Entry]) -> int:
    return sum([len(entry.encoded) + ENTRY_BYTES for entry in entries])


class Log:
    """Entries with consecutive indexes, the first of which is `base_index + 1`.

    Terms never decrease along the log (L8). Nothing up to `committed` is ever truncated (L9).
    """

    def __init__(self) -> None:
        self.base_index = 0
        self.base_term = 0
        self.committed = 0
        self.bytes = 0
        """Size of all entries that are in memory."""
        self.unapplied_bytes = 0
        """Size of the entries that are not yet applied."""
        self.truncations = 0
        self.configurations: list[tuple[int, Configuration]] = []
        """(index, configuration), ascending, including compacted ones. Empty until the first membership change."""
        self._entries: list[Entry] = []

    @property
    def last_index(self) -> int:
        return self.base_index + len(self._entries)

    @property
    def last_term(self) -> int:
        return self._entries[-1].term if self._entries else self.base_term

    def term_at(self, index: int) -> int | None:
        """Return an entry's term, or None if the index is compacted or past the end."""
        offset = index - self.base_index
        if 0 < offset <= len(self._entries):
            return self._entries[offset - 1].term
        return self.base_term if offset == 0 else None

    def at(self, index: int) -> Entry:
        """Return an entry, which must be in memory."""
        assert index > self.base_index
        return self._entries[index - self.base_index - 1]

    def append(self, entry: Entry) -> int:
        """Append an entry and return its index."""
        assert entry.term >= self.last_term, "(L8)"
        self._entries.append(entry)
        if entry.configuration is not None:
            self.configurations.append((self.last_index, entry.configuration))
        size = len(entry.encoded) + ENTRY_BYTES
        self.bytes += size
        self.unapplied_bytes += size
        return self.last_index

    def applied(self, index: int) -> None:
        """Record that the entry at `index` has been applied."""
        self.unapplied_bytes -= len(self.at(index).encoded) + ENTRY_BYTES

    def is_behind(self, applied_index: int, unapplied_bytes_max: int) -> bool:
        """Whether the apply backlog is too large to accept more entries."""
        return self.unapplied_bytes > unapplied_bytes_max and applied_index < self.committed

    def fits(self, previous_index: int, previous_term: int, entries: Sequence[Entry]) -> bool:
        """The AppendEntries consistency check (3.5)."""
        if previous_index >= self.base_index:
            return self.term_at(previous_index) == previous_term
        # Entries before the base are committed, so they match every leader's log.
        overlap = self.base_index - previous_index
        return overlap > len(entries) or entries[overlap - 1].term == self.base_term

    def merge(self, previous_index: int, entries: Sequence[Entry]) -> int:
        """Merge entries that passed the consistency check (figure 3.1).

        Returns the index of the first new entry, or 0. Later entries are kept unless there is a conflict, because the
        message may have been delayed.
        """
        if previous_index < self.base_index:
            entries = entries[self.base_index - previous_index :]
            previous_index = self.base_index
        assert previous_index <= self.last_index
        for skipped, entry in enumerate(entries):
            index = previous_index + 1 + skipped
            term = self.term_at(index)
            if term == entry.term:
                continue
            if term is not None:
                self.truncate(index)
            for added in entries[skipped:]:
                self.append(added)
            return index
        return 0

    def truncate(self, index: int) -> None:
        """Remove the entries from `index` on."""
        assert index > self.committed, "(L9)"
        offset = index - self.base_index - 1
        size = _size(self._entries[offset:])
        self.bytes -= size
        self.unapplied_bytes -= size
        del self._entries[offset:]
        self.configurations = [each for each in self.configurations if each[0] < index]
        self.truncations += 1

    def after(self, index: int, bytes_max: int) -> list[Entry]:
        """Return the entries after `index` that fit in `bytes_max`, but at least one if any exist."""
        start = index - self.base_index
        assert start >= 0
        size = 0
        for end in range(start, len(self._entries)):
            size += len(self._entries[end].encoded)
            if size > bytes_max and end > start:
                return self._entries[start:end]
        return self._entries[start:]

    def last_with_term_up_to(self, index: int, term: int) -> int:
        """Return the greatest index up to `index` whose term is at most `term`.

        Leader and follower both use this to skip whole terms after a mismatch (3.5). If no such entry is in memory, the
        result is below the base.
        """
        index = min(index, self.last_index)
        while index >= self.base_index and (self.term_at(index) or 0) > term:
            index -= 1
        return index

    def compact(self, bytes_max: int, up_to: int) -> None:
        """Drop the oldest entries, none beyond `up_to`, until at most `bytes_max` remain."""
        count = size = 0
        while self.bytes - size > bytes_max and self.base_index + count < up_to:
            size += len(self._entries[count].encoded) + ENTRY_BYTES
            count += 1
        if count:
            self.base_term = self._entries[count - 1].term
            del self._entries[:count]
            self.bytes -= size
            self.base_index += count

    def rebase(self, index: int, term: int, configuration: Configuration | None = None) -> bool:
        """Move the base to a snapshot. Returns whether the log matched there; if not, all entries are discarded."""
        follows = self.term_at(index) == term
        if follows:
            del self._entries[: index - self.base_index]
        else:
            assert index > self.committed, "(L9)"
            self._entries = []
        self.configurations = [each for each in self.configurations if follows and each[0] > index]
        if configuration is not None:
            self.configurations.insert(0, (index, configuration))
        self.bytes = self.unapplied_bytes = _size(self._entries)
        self.base_index, self.base_term = index, term
        self.committed = max(self.committed, index)
        return follows
