"""Searches for an order of events that explains a group of transactions.

The search places the transactions in the order in which they finished, which is usually close to a valid one. Before it
places an event, it places what that event waits for:

- Its predecessors in the graph.
- For a commit, the readers of the values that it replaces.
- For a writer's snapshot, the commit of another writer of the key that has taken its snapshot.
- If possible, the writer that the times of reads suggest as the previous one. That is only a guess.

Placing a writer chooses that it precedes the key's remaining writers. If events then wait for each other, the choices
that cause those waits form a `_Conflict`: no execution has them all. The search learns it, as a SAT solver learns a
clause, and takes back the last of them. That writer then waits until the conflict can no longer arise. A deadlock that
needs no choice proves that there is no execution.
"""

import itertools
import math
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from paxoskv.check.key_value.normal import OutOfBudget
from paxoskv.check.transactions.events import Events
from paxoskv.check.transactions.graph import components
from paxoskv.check.transactions.history import Transaction
from paxoskv.check.transactions.inference import OpenOrder
from paxoskv.check.transactions.result import NO_VALID_ORDER, Anomaly
from paxoskv.check.transactions.text import show_key

_KEYS_MAX: Final = 8

_Choice = tuple[int, int]
"""The snapshots of two writers of a key, of which the first is placed before the second."""


class _Key:
    def __init__(self, order: OpenOrder) -> None:
        self.order = order
        self.started: list[int] = []
        """The writers whose snapshot is placed, in order."""
        self.read_from: dict[int, int | None] = dict.fromkeys(order.initial_readers)
        """For each reader, the writer of the value that it read, or None for the initial value."""
        self.read_from.update((reader, writer) for writer, readers in order.readers.items() for reader in readers)


@dataclass(frozen=True, slots=True, eq=False)
class _Conflict:
    """Choices that lead to a deadlock, and what that consists of."""

    choices: frozenset[_Choice]
    events: list[int]
    keys: list[_Key]
    earlier: list[_Conflict]


class _Wait(NamedTuple):
    """An event must follow all of `events`, or at least one if the cause is a conflict."""

    events: list[int]
    cause: _Key | _Conflict | None
    """None for edges of the graph."""

    def needed(self) -> list[int]:
        """Events that end the wait once they are placed."""
        return self.events[:1] if isinstance(self.cause, _Conflict) else self.events


def _guess_order(order: OpenOrder, transactions: Sequence[Transaction]) -> list[int]:
    """The writers by the middle of the time in which their values were seen, which tolerates somewhat stale reads."""

    def middle(writer: int) -> float:
        written = transactions[writer].deadline if transactions[writer].outcome == "ok" else transactions[writer].start
        return written + max([written, *(transactions[reader].start for reader in order.readers[writer])])

    return sorted(order.values, key=middle)


class OrderSearch:
    """One search. Guesses help if reads are nearly fresh, and mislead if they come from a replica that lags."""

    def __init__(self, events: Events, *, guesses: bool) -> None:
        self._events = events
        self._progress = progress = events.progress
        self._transactions = transactions = events.inference.transactions
        members = sorted(events.members, key=lambda index: (transactions[index].deadline, transactions[index].start))
        self._goals = [events.commit(index) for index in members]
        self._ranks = [len(members)] * len(events.successors)
        """For each event, the position of its transaction among the goals."""
        for rank, index in enumerate(members):
            self._ranks[events.snapshot(index)] = self._ranks[events.commit(index)] = rank
        self._predecessors: list[list[int]] = [[] for _ in events.successors]
        for event, successors in enumerate(progress.over(events.successors)):
            for successor in successors:
                self._predecessors[successor].append(event)
        self._written: defaultdict[int, list[_Key]] = defaultdict(list)
        """The keys of each writer, under both its events."""
        self._guesses: defaultdict[int, list[int]] = defaultdict(list)
        """For each writer's snapshot, the commits that probably precede it."""
        for key in map(_Key, events.orders):
            for earlier, later in itertools.pairwise(_guess_order(key.order, transactions) if guesses else ()):
                self._guesses[events.snapshot(later)].append(events.commit(earlier))
            for writer in progress.over(key.order.values):
                for event in {events.snapshot(writer), events.commit(writer)}:
                    self._written[event].append(key)
        self._conflicts: defaultdict[int, list[_Conflict]] = defaultdict(list)
        """For each event, the conflicts with a choice that placing it makes."""
        self._placed: dict[int, int] = {}
        """The placed events in order, each with its position."""
        self.states = 0
        """The work that dead ends have caused."""

    def run(self, budget: float) -> Anomaly | None:
        """None if there is an execution. Raises OutOfBudget once `states` exceeds `budget`, and can then go on."""
        rank = 0
        while rank < len(self._goals):
            if (conflict := self._reach(self._goals[rank], budget)) is None:
                rank += 1
            elif not conflict.choices:
                return self._describe(conflict)
            else:
                firsts = {first for first, _ in conflict.choices}
                for first in firsts:
                    self._conflicts[first].append(conflict)
                undone = None
                while undone not in firsts:
                    rank = min(rank, self._ranks[undone := self._undo()])
        return None

    def _reach(self, goal: int, budget: float) -> _Conflict | None:
        """Place an event and all that it waits for, depth first, or return the deadlock that prevents it."""
        placed = self._placed
        path: dict[int, Iterator[int]] = {goal: iter(())}
        guessed: set[int] = set()
        while path:
            self._progress.advance()
            event, pending = path.popitem()
            if event in placed:
                continue
            if (awaited := next((each for each in pending if each not in placed), None)) is None:
                if self.states > budget:
                    raise OutOfBudget
                if (wait := next(waits := self._waits_of(event), None)) is not None:
                    path[event] = (each for one in itertools.chain([wait], waits) for each in one.needed())
                elif event in self._guesses and event not in guessed:
                    guessed.add(event)
                    path[event] = iter([each for each in self._guesses[event] if each not in path])
                else:
                    self._place(event)
                continue
            path[event] = pending
            if awaited not in path:
                path[awaited] = iter(())
            elif (conflict := self._resolve_cycle(event, path)) is not None:
                return conflict
        return None

    def _waits_of(self, event: int) -> Iterator[_Wait]:
        """What keeps an event from being placed, the earliest transaction first."""
        if awaited := self._unplaced(self._predecessors[event]):
            yield _Wait(awaited, None)
        events = self._events
        for key in self._written.get(event, ()):
            previous = self._previous_writer(key, waiter := self._writer(event))
            if previous is not None and events.commit(previous) not in self._placed:
                yield _Wait([events.commit(previous)], key)
            if event == events.commit(waiter):
                readers = key.order.initial_readers if previous is None else key.order.readers[previous]
                if awaited := self._unplaced([events.snapshot(each) for each in readers if each != waiter]):
                    yield _Wait(awaited, key)
        for conflict in self._conflicts.get(event, ()):
            self.states += 1
            if all(self._would_hold(choice, event) for choice in conflict.choices):
                yield _Wait(self._unplaced([second for first, second in conflict.choices if first == event]), conflict)

    def _unplaced(self, events: list[int]) -> list[int]:
        self._progress.advance(len(events))
        return sorted([each for each in events if each not in self._placed], key=self._ranks.__getitem__)

    def _writer(self, event: int) -> int:
        node = self._events.node(event)
        assert node is not None
        return node

    def _previous_writer(self, key: _Key, writer: int) -> int | None:
        return next((each for each in reversed(key.started) if each != writer), None)

    def _would_hold(self, choice: _Choice, event: int) -> bool:
        """Whether the choice has been made once `event` is placed."""
        first, second = choice
        if first == event:
            return second not in self._placed
        return self._placed.get(first, math.inf) < self._placed.get(second, math.inf)

    def _keys_started_by(self, event: int) -> list[_Key]:
        keys = self._written.get(event)
        return keys if keys and event == self._events.snapshot(self._writer(event)) else []

    def _place(self, event: int) -> None:
        self._placed[event] = len(self._placed)
        for key in self._keys_started_by(event):
            key.started.append(self._writer(event))

    def _undo(self) -> int:
        """Take back the last event, and return it."""
        event, _ = self._placed.popitem()
        self.states += 1
        self._progress.advance()
        for key in self._keys_started_by(event):
            key.started.pop()
        return event

    def _resolve_cycle(self, start: int, path: dict[int, Iterator[int]]) -> _Conflict | None:
        """Return events that wait only for each other, or else place one that offers a way out of the cycle."""
        waits: dict[int, _Wait] = {}

        def follow(event: int) -> list[int]:
            self.states += 1
            if (wait := next(self._waits_of(event), None)) is None:
                return []
            waits[event] = wait
            return (
                wait.events
                if isinstance(wait.cause, _Conflict)
                else [min(wait.events, key=lambda each: each not in path)]
            )

        deadlock = list(next(components([start], follow, self._progress)))
        if deadlock[0] not in waits:
            self._place(deadlock[0])
            return None
        causes = [waits[each].cause for each in deadlock]
        choices = frozenset(choice for each in deadlock for choice in self._choices_behind(each, waits[each].cause))
        self.states += len(choices)
        keys = [cause for cause in causes if isinstance(cause, _Key)]
        return _Conflict(choices, deadlock, keys, [cause for cause in causes if isinstance(cause, _Conflict)])

    def _choices_behind(self, event: int, cause: _Key | _Conflict | None) -> list[_Choice]:
        """The choices without which the event would not have to wait."""
        if not isinstance(cause, _Key):
            return [] if cause is None else [choice for choice in cause.choices if choice[0] != event]
        writer = self._previous_writer(cause, waiter := self._writer(event))
        # A writer that read the key directly follows the value that it read, so the choice was the last blind write.
        while writer in cause.read_from:
            self._progress.advance()
            writer = cause.read_from[writer]
        return [] if writer is None else [(self._events.snapshot(writer), self._events.snapshot(waiter))]

    def _describe(self, last: _Conflict) -> Anomaly:
        """Name the keys and transactions of the deadlocks that together rule out all choices."""
        conflicts = [each for [each] in components([last], lambda conflict: conflict.earlier, self._progress)]
        nodes = {self._events.node(event) for conflict in conflicts for event in conflict.events}
        keys = sorted({show_key(key.order.key) for conflict in conflicts for key in conflict.keys})
        rest = f" and {len(keys) - _KEYS_MAX:,} more keys" if len(keys) > _KEYS_MAX else ""
        sentence = (
            f"Each combination of the orders of the writes to {', '.join(keys[:_KEYS_MAX])}{rest} closes a cycle. "
            "The search found those cycles among these transactions."
        )
        involved = tuple(self._transactions[each] for each in self._events.members if each in nodes)
        return Anomaly(NO_VALID_ORDER, sentence, involved)
