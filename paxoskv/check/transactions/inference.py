"""What the inference of dependencies has in common for lists and registers."""

import abc
from collections.abc import Iterable
from typing import Any, NamedTuple

from paxoskv.check.transactions.findings import Findings
from paxoskv.check.transactions.graph import Graph
from paxoskv.check.transactions.history import Atom, TransactionHistory
from paxoskv.check.transactions.levels import Isolation, Level
from paxoskv.check.transactions.progress import Progress
from paxoskv.check.transactions.validation import Write, index_writes


class OpenOrder(NamedTuple):
    """The writes to one key whose order the graph does not settle."""

    key: Atom
    values: dict[int, Atom]
    """What each writer wrote."""
    readers: dict[int, list[int]]
    """For each writer, the transactions that must read its value before the next writer replaces it."""
    initial_readers: list[int]


class Inference(abc.ABC):
    """Derives the graph and the anomalies of single reads. Transactions are named by their index in the history."""

    def __init__(self, history: TransactionHistory, level: Level, progress: Progress) -> None:
        self.history = history
        self.transactions = history.transactions
        self.level = level
        self.allows_dirty_reads = level.isolation is Isolation.READ_UNCOMMITTED
        self.has_snapshots = level.isolation >= Isolation.SNAPSHOT
        """Whether a transaction reads one state. If not, reads need not repeat and rw edges constrain nothing."""
        self.progress = progress
        self.writes = index_writes(history, progress.over(history))
        self.findings = Findings(self.transactions)
        self.graph = Graph(len(self.transactions))
        self.committed = {index for index, each in enumerate(self.transactions) if each.outcome == "ok"}
        """Grows by the unanswered transactions whose writes were read. The others count as aborted."""

    @abc.abstractmethod
    def run(self) -> None:
        """Fill in `findings`, `graph` and `committed`."""

    @abc.abstractmethod
    def open_orders(self) -> list[OpenOrder]:
        """What a search must decide before the history is known to satisfy the level."""

    def trace(self, reader: int, key: Atom, result: Any, value: Atom | None) -> Write | None:
        """The write of a `value` in the `result` of a read, or None after reporting that it cannot have been read."""
        write = None if value is None else self.writes.get(key, {}).get(value)
        if write is None:
            template = "{0} read {key} = {result}, but no transaction wrote {value} to {key}."
            self.findings.add("garbage-read", template, reader, key=key, result=result, value=value)
        elif self.allows_dirty_reads:
            return write
        elif self.transactions[write.writer].outcome == "failed":
            template = "{0} read {key} = {result}, but {1}, which wrote {value}, failed (an aborted read)."
            self.findings.add("G1a", template, reader, write.writer, key=key, result=result, value=value)
        else:
            self.committed.add(write.writer)
            return write
        return None

    def report_future_read(self, reader: int, key: Atom, result: Any, value: Atom) -> None:
        """Report a read of the transaction's own later write."""
        template = "{0} read {key} = {result} before it wrote {value} itself."
        self.findings.add("future-read", template, reader, key=key, result=result, value=value)

    def report_intermediate_read(self, reader: int, writer: int, key: Atom, result: Any, value: Atom) -> None:
        """Report a read of a state that existed only inside another transaction."""
        template = (
            "{0} read {key} = {result}, but {value} was not the last write of {1} to {key} (an intermediate read)."
        )
        self.findings.add("G1b", template, reader, writer, key=key, result=result, value=value)

    def check_lost_update(self, key: Atom, result: Any, updaters: Iterable[int]) -> None:
        """Report transactions that each read the same version and then wrote the key."""
        distinct = list(dict.fromkeys(updaters))
        if len(distinct) > 1:
            template = "{0} and {1} both read {key} = {result}, then wrote {key} and committed. Neither saw the other."
            self.findings.add("lost-update", template, *distinct[:2], key=key, result=result)
