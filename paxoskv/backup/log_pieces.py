"""Joins the readable pieces of several nodes' Raft logs.

An index and a term identify an entry and its whole prefix (log matching, L3), and every journaled Append names the
entry before its first. The readable entries therefore form a tree, whose branches are the logs of different leaders.
A log is only ever continued along one branch, never by index alone.

The continuation that ends highest wins, as in an election. If it ends at least as high as the logs of nodes that
intersect every majority, it has every committed entry (leader completeness, L4). `merge` checks that.
"""

from collections.abc import Iterable
from typing import NamedTuple

from paxoskv.raft.entry import decode_entry, unpack
from paxoskv.raft.log import Log
from paxoskv.raft.messages import Append, Install, Message


class Position(NamedTuple):
    """Identifies an entry. A log that ends at a higher position is more up to date."""

    term: int
    number: int
    """The entry's index."""


class _Link(NamedTuple):
    previous: Position
    encoded: bytes


class LogPieces:
    """The entries that are readable in any directory."""

    def __init__(self) -> None:
        self.highest = Position(0, 0)
        """The highest position of any entry, checkpoint or snapshot that a directory shows."""
        self._links: dict[Position, _Link] = {}

    def add_directory(self, base: bytes | None, runs: Iterable[Iterable[Message]]) -> Position | None:
        """Collect a node's entries from its checkpoint and its journal, in which a gap precedes each run but the first.

        Return a bound on where its log ended after the last run, or None if a gap may hide a higher end.
        """
        entries: dict[int, tuple[Position, _Link]] = {}
        highest, is_bounded = Position(0, 0), True
        if base is not None:
            index, term, _, _, _, tail, *_ = unpack(base)
            highest = _merge(entries, Append(term, index, term, index, 0, [decode_entry(each) for each in tail]))
        for gaps, run in enumerate(runs):
            is_bounded = not gaps
            for message in run:
                if isinstance(message, Append):
                    # An Append is journaled only if the log then ends with its last entry.
                    highest, is_bounded = max(highest, _merge(entries, message)), True
                elif isinstance(message, Install):
                    highest = max(highest, Position(message.base.term, message.base.index))
        self._links.update(entries.values())
        self.highest = max(self.highest, highest)
        return highest if is_bounded else None

    def continuation(self, log: Log) -> Append | None:
        """Return the entries that bring a log furthest, if any. They may replace its uncommitted ones."""

        def is_in_log(position: Position) -> bool:
            return position.number >= log.committed and log.term_at(position.number) == position.term

        reachable: set[Position] = set()
        for position in sorted(self._links):
            previous = self._links[position].previous
            if previous in reachable or is_in_log(previous):
                reachable.add(position)
        position = last = max(reachable, default=Position(0, 0))
        if last <= (log.last_term, log.last_index):
            return None
        entries = []
        while not is_in_log(position):
            position, encoded = self._links[position]
            entries.append(decode_entry(encoded))
        return Append(last.term, position.number, position.term, 0, 0, entries[::-1])

    def count_after(self, end: Position) -> tuple[int, int]:
        """Return the number of entries above a position, and of the operations in them."""
        later = [link.encoded for position, link in self._links.items() if position > end]
        return len(later), sum(len(batch.keys) for each in later for batch in decode_entry(each).batches)


def _merge(entries: dict[int, tuple[Position, _Link]], message: Append) -> Position:
    """Add a message to one node's entries by index, without those that it truncated. Return where it ends."""
    previous = Position(message.previous_term, message.previous_index)
    for entry in message.entries:
        position = Position(entry.term, previous.number + 1)
        if position.number in entries and entries[position.number][0] != position:
            for index in [index for index in entries if index > position.number]:
                del entries[index]
        entries[position.number] = (position, _Link(previous, entry.encoded))
        previous = position
    return previous
