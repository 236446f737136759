"""Infers dependencies between transactions that append to lists and read them whole.

All reads of a key must be prefixes of the longest one, which is therefore the order of its appends. Committed appends
that no read shows come after it, in an unknown order.
"""

from collections import defaultdict
from typing import Final, NamedTuple

from paxoskv.check.transactions.dirty_appends import DirtyAppends, find_dirty_appends
from paxoskv.check.transactions.graph import RW, WR, WW, Dependency
from paxoskv.check.transactions.history import Atom, Transaction, TransactionHistory
from paxoskv.check.transactions.inference import Inference, OpenOrder
from paxoskv.check.transactions.levels import Isolation, Level
from paxoskv.check.transactions.progress import Progress
from paxoskv.check.transactions.validation import Write

_FOLLOWS: Final = "{target} appended {new} to {key} directly after {source} appended {old}"
_UNREAD: Final = "{source} appended {old} to {key}, and a read shows {old} without the {new} that {target} appended"
_SAW: Final = "{target} read {key} = {old}, which includes the {new} that {source} appended"
_MISSED: Final = "{source} read {key} = {old}, which lacks the {new} that {target} appended"


class _Read(NamedTuple):
    reader: int
    elements: tuple[Atom, ...]
    foreign: int
    """How many of the elements precede the reader's own appends."""


def _have_same_snapshot(one: _Read, other: _Read) -> bool:
    return one.foreign == other.foreign and one.elements[: one.foreign] == other.elements[: other.foreign]


class ListAppend(Inference):
    def __init__(self, history: TransactionHistory, level: Level, progress: Progress) -> None:
        super().__init__(history, level, progress)
        self._reads: defaultdict[Atom, list[_Read]] = defaultdict(list)
        self._open_orders: list[OpenOrder] = []
        self._dirty: dict[Atom, DirtyAppends] = {}

    def run(self) -> None:
        if self.allows_dirty_reads:
            self._forget_uncommitted_appends()
        for index, transaction in enumerate(self.progress.over(self.transactions)):
            if transaction.outcome == "ok":
                self._collect_reads(index, transaction)
        # All keys first, because a read of any key can show that an unanswered transaction committed.
        orders = {key: self._find_order(key) for key in dict.fromkeys([*self._reads, *self.writes])}
        for key, dirty in self._dirty.items():
            dirty.check(orders[key], self.findings, self.progress)
        for key, order in orders.items():
            self.progress.advance(1 + len(self._reads[key]) + len(self.writes.get(key, ())))
            if order is not None:
                self._add_dependencies(key, order)
                continue
            for read in self._reads[key]:
                self._add_read_dependency(key, read)

    def open_orders(self) -> list[OpenOrder]:
        # Unread appends can take any order that the graph allows, unless their writers must also not overlap.
        return self._open_orders if self.level.isolation is Isolation.SNAPSHOT else []

    def _forget_uncommitted_appends(self) -> None:
        """An element that may have been rolled back says nothing about the order of the committed ones."""
        self._dirty = find_dirty_appends(self.history, self.progress)
        for key, dirty in self._dirty.items():
            for element in dirty.elements:
                del self.writes[key][element]

    def _collect_reads(self, index: int, transaction: Transaction) -> None:
        appended: dict[Atom, list[Atom]] = {}
        first_reads: dict[Atom, _Read] = {}
        for action, key, value in transaction.steps:
            self.progress.advance()
            if action != "r":
                appended.setdefault(key, []).append(value)
                continue
            elements, own = value or (), appended.get(key, ())
            if self.allows_dirty_reads:
                # The read shows the order of appends, but need not follow any of them.
                committed = self._dirty[key].remove_from(elements) if key in self._dirty else elements
                self._reads[key].append(_Read(index, committed, 0))
                continue
            read = _Read(index, elements, len(elements) - len(own))
            if own and list(elements[-len(own) :]) != own:
                template = "{0} read {key} = {result}, which does not end with its own appends up to {own}."
                self.findings.add("internal", template, index, key=key, own=own[-1], result=elements)
                continue
            first = first_reads.setdefault(key, read)
            if self.has_snapshots and first is not read and not _have_same_snapshot(first, read):
                template = "{0} read {key} = {first} and later {result}, which its own appends do not explain."
                self.findings.add("internal", template, index, key=key, first=first.elements, result=elements)
            self._reads[key].append(read)

    def _find_order(self, key: Atom) -> tuple[Atom, ...] | None:
        """The longest state of a key, or None after reporting why the reads show no valid order."""
        reads, initial = self._reads[key], self.history.initial.get(key) or ()
        if not reads:
            return initial
        longest = max(reads, key=lambda read: len(read.elements))
        is_valid = self._check_elements(key, longest, initial)
        for read in self.progress.over(reads):
            elements = read.elements
            if elements[: len(initial)] != initial:
                template = "{0} read {key} = {result}, which does not start with the initial list {initial}."
                self.findings.add(
                    "incompatible-order", template, read.reader, key=key, result=elements, initial=initial
                )
                is_valid = False
            elif elements != longest.elements[: len(elements)]:
                at = next(at for at, element in enumerate(elements) if element != longest.elements[at])
                template = (
                    "{0} read {key} = {one} and {1} read {other}. Neither is a prefix of the other: element number "
                    "{position} is {first} in one and {second} in the other."
                )
                values = {"position": at + 1, "first": elements[at], "second": longest.elements[at]}
                readers = read.reader, longest.reader
                self.findings.add(
                    "incompatible-order", template, *readers, key=key, one=elements, other=longest.elements, **values
                )
                self._check_elements(key, read, initial)
                is_valid = False
        return longest.elements if is_valid else None

    def _check_elements(self, key: Atom, read: _Read, initial: tuple[Atom, ...]) -> bool:
        """Whether each element was appended by a transaction that may have committed, once and in its order."""
        is_valid = True
        seen, initial_elements = set[Atom](), set(initial)
        self.progress.advance(len(read.elements))
        for element in read.elements:
            if element in seen:
                template = "{0} read {key} = {result}, which has {element} more than once."
                self.findings.add(
                    "duplicate-elements", template, read.reader, key=key, result=read.elements, element=element
                )
                is_valid = False
            elif element not in initial_elements:
                write = self.trace(read.reader, key, read.elements, element)
                if write is None:
                    is_valid = False
                elif write.previous in self.writes[key] and write.previous not in seen:
                    template = "{0} read {key} = {result}, but {1} appended {previous} before {element}."
                    values = {"key": key, "result": read.elements, "previous": write.previous, "element": element}
                    self.findings.add("incompatible-order", template, read.reader, write.writer, **values)
                    is_valid = False
            seen.add(element)
        return is_valid

    def _add_read_dependency(self, key: Atom, read: _Read) -> bool:
        """Add the wr edge from the last element that the reader did not append. False if the read is an anomaly."""
        if not read.foreign:
            return True
        element = read.elements[read.foreign - 1]
        write = self.writes.get(key, {}).get(element)
        if write is None or write.writer not in self.committed:
            return True  # It is in the initial list, or has been reported.
        if write.writer == read.reader:
            return False
        self.graph.add(write.writer, read.reader, Dependency(WR, _SAW, key, read.elements, element))
        if not write.is_final:
            self.report_intermediate_read(read.reader, write.writer, key, read.elements, element)
        return write.is_final

    def _add_dependencies(self, key: Atom, order: tuple[Atom, ...]) -> None:
        graph, writes = self.graph, self.writes.get(key, {})
        first_positions: dict[int, int] = {}
        last: Write | None = None
        for position in range(len(self.history.initial.get(key) or ()), len(order)):
            write = writes[order[position]]
            first_positions.setdefault(write.writer, position)
            if last is not None:
                graph.add(
                    last.writer, write.writer, Dependency(WW, _FOLLOWS, key, order[position - 1], order[position])
                )
            last = write
        shown = set(order)
        unread: dict[int, Atom] = {}
        for element, write in writes.items():
            if element not in shown and write.writer in self.committed and write.writer not in unread:
                unread[write.writer] = element
                if last is not None:
                    graph.add(last.writer, write.writer, Dependency(WW, _UNREAD, key, order[-1], element))
        if len(unread) > 1:
            self._open_orders.append(OpenOrder(key, unread, {writer: [] for writer in unread}, []))
        self._add_reads(key, order, first_positions, unread)

    def _add_reads(
        self, key: Atom, order: tuple[Atom, ...], first_positions: dict[int, int], unread: dict[int, Atom]
    ) -> None:
        readers_of_all = []
        updaters: defaultdict[int, list[int]] = defaultdict(list)
        for read in self.progress.over(self._reads[key]):
            reader, elements, foreign = read
            if (position := first_positions.get(reader, foreign)) < foreign:
                self.report_future_read(reader, key, elements, order[position])
            elif self._add_read_dependency(key, read) and self.has_snapshots and foreign == len(elements):
                if reader in first_positions or reader in unread:
                    updaters[foreign].append(reader)
                if foreign == len(order):
                    readers_of_all.append(reader)
                else:
                    missed = Dependency(RW, _MISSED, key, elements, order[foreign])
                    self.graph.add(reader, self.writes[key][order[foreign]].writer, missed)
        self.graph.add_anti_dependencies(readers_of_all, unread, Dependency(RW, _MISSED, key, order))
        for length, readers in updaters.items():
            if len(readers) > 1:
                self.check_lost_update(key, order[:length], readers)
