"""Checks the reads of failed and unanswered appends, which read uncommitted allows.

Such a dirty element may be rolled back at any time, so any read may lack it, and it orders no transactions. But whether
or not it commits, it is applied at most once, and keeps its place among the other elements.
"""

import itertools
from collections import Counter, defaultdict
from collections.abc import Iterator

from paxoskv.check.transactions.findings import Findings
from paxoskv.check.transactions.graph import components
from paxoskv.check.transactions.history import Atom, TransactionHistory
from paxoskv.check.transactions.progress import Progress

_List = tuple[Atom, ...]


class DirtyAppends:
    """The dirty elements of one list. Transactions are named by their index in the history."""

    def __init__(self, key: Atom, initial: _List) -> None:
        self._key = key
        self._initial = initial
        self.elements: set[Atom] = set()
        self._appends: defaultdict[int, list[Atom]] = defaultdict(list)
        self._attempts: Counter[Atom] = Counter()
        """A retry may append the same element again. Then a read does not tell which of the two it shows."""
        self._reads: list[tuple[int, _List]] = []

    def add_append(self, writer: int, element: Atom, *, is_committed: bool) -> None:
        self._attempts[element] += 1
        if not is_committed and element not in self._initial:
            self.elements.add(element)
            self._appends[writer].append(element)

    def add_read(self, reader: int, elements: _List) -> None:
        self._reads.append((reader, elements))

    def remove_from(self, elements: _List) -> _List:
        """A list without its dirty elements."""
        return tuple([each for each in elements if each not in self.elements])

    def check(self, order: _List | None, findings: Findings, progress: Progress) -> None:
        """Report dirty elements that repeat or move. `order` is that of the others, if the reads agree on one."""
        repeats: dict[Atom, tuple[int, _List]] = {}
        for reader, elements in self._reads:
            progress.advance(1 + len(elements))
            for element, count in Counter(filter(self.elements.__contains__, elements)).items():
                if count > self._attempts[element]:
                    repeats.setdefault(element, (reader, elements))
        for element, (reader, elements) in repeats.items():
            template = "{0} read {key} = {result}, which has {element} more often than it was appended."
            findings.add("duplicate-elements", template, reader, key=self._key, result=elements, element=element)
        if order is not None and not repeats and (cycle := self._find_cycle(order, progress)):
            template = "These transactions disagree about the order of {elements} in {key}, which no rollback explains."
            findings.add("incompatible-order", template, *sorted(cycle.values()), key=self._key, elements=tuple(cycle))

    def _sequences(self, order: _List) -> Iterator[tuple[int, _List]]:
        """Yield a transaction, and elements whose order it shows."""
        for writer, appended in self._appends.items():
            yield writer, (*self._initial[-1:], *appended)
        for reader, elements in self._reads:
            # A committed element that the read lacks was appended after all that it shows.
            committed = len(self.remove_from(elements))
            yield reader, elements + order[committed : committed + 1]

    def _find_cycle(self, order: _List, progress: Progress) -> dict[Atom, int]:
        """Elements that each precede the next, with the transactions that show it. Empty if there is no cycle."""
        retried = {each for each in self.elements if self._attempts[each] > 1}
        later: defaultdict[Atom, dict[Atom, int]] = defaultdict(dict)
        for witness, elements in self._sequences(order):
            progress.advance(1 + len(elements))
            for first, second in itertools.pairwise(each for each in elements if each not in retried):
                later[first].setdefault(second, witness)
        for component in components(list(later), later.__getitem__, progress):
            if len(component) > 1:
                members, element, path = set(component), component[0], dict[Atom, int]()
                while element not in path:
                    following = next(each for each in later[element] if each in members)
                    path[element] = later[element][following]
                    element = following
                return dict(list(path.items())[list(path).index(element) :])
        return {}


def find_dirty_appends(history: TransactionHistory, progress: Progress) -> dict[Atom, DirtyAppends]:
    """By key, for the lists that have any."""
    found: dict[Atom, DirtyAppends] = {}
    for index, transaction in enumerate(history):
        for action, key, value in progress.over(transaction.steps):
            if key not in found:
                found[key] = DirtyAppends(key, history.initial.get(key) or ())
            if action != "r":
                found[key].add_append(index, value, is_committed=transaction.outcome == "ok")
            elif transaction.outcome == "ok":
                found[key].add_read(index, value or ())
    return {key: dirty for key, dirty in found.items() if dirty.elements}
