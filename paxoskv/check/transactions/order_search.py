"""Searches for an order of events that explains a group of transactions.

The search places events one at a time, each after its predecessors in the graph. Each `OpenOrder` adds two rules, kept
as counters:

- A write must wait until all readers of the key's current value are placed.
- Between a writer's snapshot and its commit, no other writer of the key may take its snapshot.

An event is *safe* if placing it early can never block another. Safe events are placed as soon as possible. The others
begin a blind write, and placing one chooses that it precedes the key's remaining writers.

At a dead end, some events wait for each other. The choices that cause those waits form a `_Conflict`: no execution has
them all. The search learns it, as a SAT solver learns a clause, and takes back the last of them. That event then waits
until the conflict can no longer arise. A deadlock that needs no choice proves that there is no execution.
"""

import bisect
import math
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from paxoskv.check.key_value.normal import OutOfBudget
from paxoskv.check.transactions.events import Events
from paxoskv.check.transactions.graph import components
from paxoskv.check.transactions.inference import OpenOrder
from paxoskv.check.transactions.result import NO_VALID_ORDER, Anomaly
from paxoskv.check.transactions.text import show_key

_STATES_PER_FAILED_TEST: Final = 0.25
"""An event that cannot be placed yet counts as part of a state, so that the budget also limits time."""
_KEYS_MAX: Final = 8

_Rank = tuple[float, int]
"""An event's priority and number."""
_Choice = tuple[int, int]
"""The snapshots of two writers of a key, of which the first is placed before the second."""


@dataclass(frozen=True, slots=True, eq=False)
class _Conflict:
    """Choices that lead to a deadlock, and what it consists of."""

    choices: frozenset[_Choice]
    events: list[int]
    keys: list[int]
    earlier: list["_Conflict"]


class _Wait(NamedTuple):
    """Given `choices`, an event cannot be placed before at least one of `events` is."""

    events: list[int]
    choices: list[_Choice]
    cause: int | _Conflict | None
    """The number of the key whose rule says so, a conflict, or None for an edge."""


@dataclass(slots=True)
class _Event:
    successors: list[int]
    predecessors: list[int] = field(default_factory=list)
    priority: float = 0.0
    is_safe: bool = True
    conditions: list[tuple[int, int]] = field(default_factory=list)
    """Counters, and the value that each must have."""
    effects: list[tuple[int, int]] = field(default_factory=list)
    """Counters, and the amount that is added to each."""
    writes: list[tuple[list[int], int]] = field(default_factory=list)
    """Lists of started writers, and the transaction that is appended to each."""
    conflicts: list[_Conflict] = field(default_factory=list)
    """Those with a choice that placing this event makes."""


class _Key(NamedTuple):
    order: OpenOrder
    started: list[int]
    """The writers whose snapshot is placed, in order."""
    read_from: dict[int, int | None]
    """For each reader, the writer of the value that it read, or None for the initial value."""


class OrderSearch:
    """One search."""

    def __init__(self, events: Events) -> None:
        self._graph = events
        self._progress = progress = events.progress
        self._transactions = events.inference.transactions
        self._events = [_Event(successors) for successors in progress.over(events.successors)]
        for number, event in enumerate(progress.over(self._events)):
            for successor in event.successors:
                self._events[successor].predecessors.append(number)
        for index in events.members:
            self._events[events.snapshot(index)].priority = self._transactions[index].deadline
        self._counters: list[int] = []
        self._keys = [self._add_rules(order) for order in events.orders]
        self._missing = [len(event.predecessors) for event in self._events]
        """How many predecessors of each event are not placed."""
        ready = [number for number, missing in enumerate(self._missing) if not missing]
        self._safe = {number for number in ready if self._events[number].is_safe}
        """The safe events that are not placed, although all their predecessors are."""
        self._unsafe = sorted(self._rank(number) for number in ready if number not in self._safe)
        """The other such events, the most urgent first."""
        self._placed: dict[int, int] = {}
        """The placed events in order, each with its position."""
        self.states = 0.0

    def _add_rules(self, order: OpenOrder) -> _Key:
        events, graph, is_split = self._events, self._graph, self._graph.is_split
        key = _Key(order, [], dict.fromkeys(order.initial_readers))
        unplaced_readers, open_writers = len(self._counters), len(self._counters) + 1
        self._counters += [len(key.read_from), 0]
        key.read_from.update((reader, writer) for writer, readers in order.readers.items() for reader in readers)
        for reader in self._progress.over(key.read_from):
            events[graph.snapshot(reader)].effects.append((unplaced_readers, -1))
        for writer, readers in self._progress.over(order.readers.items()):
            snapshot, commit = events[graph.snapshot(writer)], events[graph.commit(writer)]
            is_updater = writer in key.read_from
            commit.conditions.append((unplaced_readers, int(is_updater and not is_split)))
            commit.effects.append((unplaced_readers, len(readers)))
            snapshot.writes.append((key.started, writer))
            if is_split:
                snapshot.conditions.append((open_writers, 0))
                snapshot.effects.append((open_writers, 1))
                commit.effects.append((open_writers, -1))
            # No other write can come between an updater and the value that it read.
            if not is_updater and (is_split or readers):
                snapshot.is_safe = False
            snapshot.priority = min([snapshot.priority, *(self._transactions[reader].deadline for reader in readers)])
        return key

    def run(self, budget: float) -> Anomaly | None:
        """None if there is an execution. Raises OutOfBudget after `budget` states of backtracking."""
        while True:
            self._place_safe_events()
            if len(self._placed) == len(self._events):
                return None
            chosen = next(
                (each for _, each in self._unsafe if self._is_possible(each) and not self._conflict_of(each)), None
            )
            if chosen is not None:
                self._place(chosen)
                continue
            conflict = self._analyze_dead_end()
            if not conflict.choices:
                return self._describe(conflict)
            if self.states > budget:
                raise OutOfBudget
            firsts = {first for first, _ in conflict.choices}
            for first in firsts:
                self._events[first].conflicts.append(conflict)
            while self._undo() not in firsts:
                pass

    def _place_safe_events(self) -> None:
        while possible := list(filter(self._is_possible, self._safe)):
            while possible:
                if (number := possible.pop()) in self._safe and self._is_possible(number):
                    possible += self._place(number)

    def _conflict_of(self, number: int) -> _Conflict | None:
        """A conflict whose last choices would be made by placing this event."""
        placed = self._placed
        for conflict in reversed(self._events[number].conflicts):
            self.states += _STATES_PER_FAILED_TEST
            self._progress.advance()
            if all(
                second not in placed if first == number else placed.get(first, math.inf) < placed.get(second, math.inf)
                for first, second in conflict.choices
            ):
                return conflict
        return None

    def _is_possible(self, number: int) -> bool:
        for counter, value in self._events[number].conditions:
            if self._counters[counter] != value:
                self.states += _STATES_PER_FAILED_TEST
                self._progress.advance()
                return False
        return True

    def _rank(self, number: int) -> _Rank:
        return self._events[number].priority, number

    def _add_ready(self, number: int) -> None:
        if self._events[number].is_safe:
            self._safe.add(number)
        else:
            bisect.insort(self._unsafe, self._rank(number))

    def _remove_ready(self, number: int) -> None:
        if self._events[number].is_safe:
            self._safe.remove(number)
        else:
            del self._unsafe[bisect.bisect_left(self._unsafe, self._rank(number))]

    def _place(self, number: int) -> list[int]:
        """Place an event, and return those whose last missing predecessor it was."""
        event, freed = self._events[number], []
        self._progress.advance()
        self._remove_ready(number)
        self._placed[number] = len(self._placed)
        for counter, amount in event.effects:
            self._counters[counter] += amount
        for writers, writer in event.writes:
            writers.append(writer)
        for successor in event.successors:
            self._missing[successor] -= 1
            if not self._missing[successor]:
                self._add_ready(successor)
                freed.append(successor)
        return freed

    def _undo(self) -> int:
        """Take back the last event, and return it."""
        number, _ = self._placed.popitem()
        event = self._events[number]
        self.states += 1
        self._progress.advance()
        for counter, amount in event.effects:
            self._counters[counter] -= amount
        for writers, _ in event.writes:
            writers.pop()
        for successor in event.successors:
            if not self._missing[successor]:
                self._remove_ready(successor)
            self._missing[successor] += 1
        self._add_ready(number)
        return number

    def _analyze_dead_end(self) -> _Conflict:
        """Find events that wait only for each other."""
        ready = min([*map(self._rank, self._safe), *self._unsafe[:1]], default=None)
        # With real time that the level does not promise, the graph itself may have a cycle.
        start = ready[1] if ready else next(each for each, missing in enumerate(self._missing) if missing)
        waits: dict[int, _Wait] = {}

        def awaited(number: int) -> list[int]:
            waits[number] = wait = self._wait_of(number)
            self.states += 1 + len(wait.choices)
            return wait.events

        deadlock = list(next(components([start], awaited, self._progress)))
        causes = [waits[each].cause for each in deadlock]
        return _Conflict(
            frozenset(choice for each in deadlock for choice in waits[each].choices),
            deadlock,
            [cause for cause in causes if isinstance(cause, int)],
            [cause for cause in causes if isinstance(cause, _Conflict)],
        )

    def _wait_of(self, number: int) -> _Wait:
        """Why an unplaced event cannot be placed."""
        event, graph, placed = self._events[number], self._graph, self._placed
        if self._missing[number]:
            return _Wait([next(each for each in event.predecessors if each not in placed)], [], None)
        counter = next((counter for counter, value in event.conditions if self._counters[counter] != value), None)
        if counter is None:
            conflict = self._conflict_of(number)
            assert conflict is not None
            seconds = sorted(second for first, second in conflict.choices if first == number)
            return _Wait(seconds, [choice for choice in conflict.choices if choice[0] != number], conflict)
        key, waiter = self._keys[counter // 2], graph.node(number)
        writer = next((each for each in reversed(key.started) if each != waiter), None)
        assert waiter is not None
        if counter % 2 and writer is not None:
            awaited = graph.commit(writer)
        else:
            readers = key.order.initial_readers if writer is None else key.order.readers[writer]
            awaited = next(each for each in map(graph.snapshot, readers) if each != number and each not in placed)
        # Updaters directly follow the value that they read, so the choice was made at the last blind write.
        while writer in key.read_from:
            self._progress.advance()
            writer = key.read_from[writer]
        choices = [] if writer is None else [(graph.snapshot(writer), graph.snapshot(waiter))]
        return _Wait([awaited], choices, counter // 2)

    def _describe(self, last: _Conflict) -> Anomaly:
        """Name the keys and transactions of the deadlocks that together rule out all choices."""
        conflicts = [each for [each] in components([last], lambda conflict: conflict.earlier, self._progress)]
        nodes = {self._graph.node(event) for conflict in conflicts for event in conflict.events}
        keys = [
            show_key(self._keys[each].order.key) for each in sorted({key for each in conflicts for key in each.keys})
        ]
        rest = f" and {len(keys) - _KEYS_MAX:,} more keys" if len(keys) > _KEYS_MAX else ""
        sentence = (
            f"Each combination of the orders of the writes to {', '.join(keys[:_KEYS_MAX])}{rest} closes a cycle. "
            "The search found those cycles among these transactions."
        )
        return Anomaly(
            NO_VALID_ORDER, sentence, tuple(self._transactions[each] for each in self._graph.members if each in nodes)
        )
