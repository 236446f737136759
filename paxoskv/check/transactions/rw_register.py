"""Infers dependencies between transactions that write and read registers.

A register hides the order of its writes. Three rules recover part of it:

- The initial value precedes every other.
- A value that a transaction read precedes the value that it then wrote.
- Only at a level with real time: one value precedes another if a transaction that wrote or read the first finished
  before one that wrote or read the second began.
"""

import bisect
from collections import defaultdict
from typing import Final, NamedTuple

from paxoskv.check.transactions.graph import RW, WR, Dependency
from paxoskv.check.transactions.history import Atom, Transaction, TransactionHistory
from paxoskv.check.transactions.inference import Inference, OpenOrder
from paxoskv.check.transactions.levels import Level, Ordering
from paxoskv.check.transactions.progress import Progress

_SAW: Final = "{target} read {key} = {old}, which {source} wrote"
_MISSED_FIRST: Final = "{source} read {key} = {old}, the initial value, and {target} wrote {new} to it"
_MISSED_UPDATE: Final = "{source} read {key} = {old}, which {target} also read and then replaced with {new}"
_MISSED_LATER: Final = (
    "{source} read {key} = {old}, and {target} wrote {new}, which is newer: {earlier} wrote or read {old} and finished "
    "before the start of {later}, which wrote or read {new}"
)


class _Span(NamedTuple):
    """A value existed by the end of one transaction, and was still or not yet current at the start of another."""

    earliest_finish: float
    latest_start: float
    finisher: int
    starter: int
    writer: int
    value: Atom


class RwRegister(Inference):
    def __init__(self, history: TransactionHistory, level: Level, progress: Progress) -> None:
        super().__init__(history, level, progress)
        self._readers: defaultdict[Atom, dict[Atom | None, list[int]]] = defaultdict(dict)
        """By key, then by value. It leaves out reads that are anomalies, and those of a transaction's own writes."""
        self._open_orders: list[OpenOrder] = []

    def run(self) -> None:
        for index, transaction in enumerate(self.progress.over(self.transactions)):
            if transaction.outcome == "ok":
                self._collect_reads(index, transaction)
        if not self.has_snapshots:
            return
        installed = {key: self._installed_values(key) for key in self.writes}
        for key, values in installed.items():
            self._add_anti_dependencies(key, values)
        # Last, so that an edge assumes real time only if nothing else justifies it.
        if self.level.ordering is Ordering.REAL_TIME:
            for key, values in installed.items():
                self._add_real_time_anti_dependencies(key, values)

    def open_orders(self) -> list[OpenOrder]:
        # Under read committed there are none: any order of the wr edges can serve as the order of all writes.
        return self._open_orders

    def _collect_reads(self, index: int, transaction: Transaction) -> None:
        written: dict[Atom, Atom] = {}
        first_reads: dict[Atom, Atom | None] = {}
        for action, key, value in transaction.steps:
            self.progress.advance()
            if action != "r":
                written[key] = value
            elif self.allows_dirty_reads:
                if value != self.history.initial.get(key):
                    self.trace(index, key, value, value)
            elif key in written:
                if value != written[key]:
                    template = "{0} wrote {own} to {key} and then read {result}."
                    self.findings.add("internal", template, index, key=key, own=written[key], result=value)
            elif key not in first_reads:
                first_reads[key] = value
                self._add_read(index, key, value)
            elif value != first_reads[key]:
                self._add_read(index, key, value)
                if self.has_snapshots:
                    template = "{0} read {key} = {first} and later {result}, without writing it in between."
                    self.findings.add("internal", template, index, key=key, first=first_reads[key], result=value)

    def _add_read(self, reader: int, key: Atom, value: Atom | None) -> None:
        if value != self.history.initial.get(key):
            write = self.trace(reader, key, value, value)
            if write is None:
                return
            assert value is not None
            if write.writer == reader:
                self.report_future_read(reader, key, value, value)
                return
            self.graph.add(write.writer, reader, Dependency(WR, _SAW, key, value, value))
            if not write.is_final:
                self.report_intermediate_read(reader, write.writer, key, value, value)
                return
        self._readers[key].setdefault(value, []).append(reader)

    def _installed_values(self, key: Atom) -> dict[int, Atom]:
        """The last value that each committed transaction wrote to `key`."""
        writes = self.progress.over(self.writes[key].items())
        return {write.writer: value for value, write in writes if write.is_final and write.writer in self.committed}

    def _add_anti_dependencies(self, key: Atom, installed: dict[int, Atom]) -> None:
        by_value, initial = self._readers[key], self.history.initial.get(key)
        for value, readers in self.progress.over(by_value.items()):
            updaters = [reader for reader in readers if reader in installed]
            self.check_lost_update(key, value, updaters)
            if value == initial:
                self.graph.add_anti_dependencies(readers, installed, Dependency(RW, _MISSED_FIRST, key, value))
            else:
                later = {updater: installed[updater] for updater in updaters}
                self.graph.add_anti_dependencies(readers, later, Dependency(RW, _MISSED_UPDATE, key, value))
        if len(installed) > 1:
            by_writer = {writer: by_value.get(value, []) for writer, value in installed.items()}
            self._open_orders.append(OpenOrder(key, installed, by_writer, by_value.get(initial, [])))

    def _add_real_time_anti_dependencies(self, key: Atom, installed: dict[int, Atom]) -> None:
        """Link the readers of each value to the one later value that is known to have existed first.

        That edge closes a cycle whenever the reads and writes of this key alone are not linearizable.
        """
        spans = [self._span(key, writer, value) for writer, value in self.progress.over(installed.items())]
        spans.sort(key=lambda span: span.latest_start)
        starts = [span.latest_start for span in spans]
        # The two that existed first among spans[i:]. Two, because one may be the value in question.
        firsts: list[list[_Span]] = [[]]
        for span in reversed(spans):
            firsts.append(sorted([span, *firsts[-1]], key=lambda each: each.earliest_finish)[:2])
        firsts.reverse()
        for span in self.progress.over(spans):
            later = [each for each in firsts[bisect.bisect_right(starts, span.earliest_finish)] if each is not span]
            if later:
                newer = later[0]
                missed = Dependency(RW, _MISSED_LATER, key, span.value, newer.value, (span.finisher, newer.starter))
                for reader in self._readers[key].get(span.value, ()):
                    self.graph.add(reader, newer.writer, missed)

    def _span(self, key: Atom, writer: int, value: Atom) -> _Span:
        transactions = self.transactions
        witnesses = [writer, *self._readers[key].get(value, ())]
        finisher = min(witnesses, key=lambda index: transactions[index].deadline)
        starter = max(witnesses, key=lambda index: transactions[index].start)
        return _Span(transactions[finisher].deadline, transactions[starter].start, finisher, starter, writer, value)
