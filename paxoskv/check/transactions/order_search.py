"""Searches for an order of events that explains a group of transactions.

The search places events one at a time, each after its predecessors in the graph. Each `OpenOrder` adds two rules, kept
as counters:

- A write must wait until all readers of the key's current value are placed.
- Between a writer's snapshot and its commit, no other writer of the key may take its snapshot.

With unique values, what can follow depends only on the set of placed events, not on their order (Biswas and Enea, "On
the complexity of checking transactional consistency", 2019). That set is remembered at each choice. An event is *safe*
if placing it early can never block another. Safe events are placed as soon as possible, without a choice.

At a dead end, some events wait for each other in a cycle. The search returns to the last choice that this deadlock
depends on, and skips the unrelated ones that it has made since.
"""

import bisect
import math
import random
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from paxoskv.check.key_value.normal import OutOfBudget
from paxoskv.check.transactions.events import Events
from paxoskv.check.transactions.inference import OpenOrder
from paxoskv.check.transactions.result import NO_VALID_ORDER, Anomaly
from paxoskv.check.transactions.text import label, show_key

_STATES_PER_FAILED_TEST: Final = 0.25
"""An event that cannot be placed yet counts as part of a state, so that the budget also limits time."""
_NAMES_MAX: Final = 8

_Rank = tuple[float, int]
"""An event's priority and number."""
_FIRST: Final[_Rank] = (-math.inf, -1)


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
    """Lists of placed writers, and the transaction that is appended to each."""


class _Key(NamedTuple):
    order: OpenOrder
    started: list[int]
    """The writers whose snapshot is placed."""
    committed: list[int]
    """The writers whose commit is placed."""
    blind: list[int]
    """Those of `started` that did not read the key."""


class _Deadlock(NamedTuple):
    events: list[int]
    """Each waits for the next, and the last for the first."""
    keys: list[_Key]
    """The keys whose rules cause a wait."""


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
        # A set of events is identified by the XOR of their random codes. At 128 bits a collision is negligible.
        generator = random.Random(0)
        self._codes = [generator.getrandbits(128) for _ in self._events]
        self._fingerprint = 0
        self.states = 0.0

    def _add_rules(self, order: OpenOrder) -> _Key:
        events, graph, is_split = self._events, self._graph, self._graph.is_split
        key = _Key(order, [], [], [])
        unplaced_readers, open_writers = len(self._counters), len(self._counters) + 1
        initial_readers = set(order.initial_readers)
        self._counters += [len(initial_readers), 0]
        all_readers = initial_readers.union(*order.readers.values())
        for reader in self._progress.over(all_readers):
            events[graph.snapshot(reader)].effects.append((unplaced_readers, -1))
        for writer, readers in self._progress.over(order.readers.items()):
            snapshot, commit = events[graph.snapshot(writer)], events[graph.commit(writer)]
            is_updater = writer in all_readers
            commit.conditions.append((unplaced_readers, int(is_updater and not is_split)))
            commit.effects.append((unplaced_readers, len(readers)))
            commit.writes.append((key.committed, writer))
            if is_split:
                snapshot.conditions.append((open_writers, 0))
                snapshot.effects.append((open_writers, 1))
                snapshot.writes.append((key.started, writer))
                commit.effects.append((open_writers, -1))
            # No other write can come between an updater and the value that it read.
            if not is_updater and (is_split or readers):
                snapshot.is_safe = False
                snapshot.writes.append((key.blind, writer))
            snapshot.priority = min([snapshot.priority, *(self._transactions[reader].deadline for reader in readers)])
        return key

    def run(self, budget: float) -> Anomaly | None:
        """None if there is an execution. Raises OutOfBudget after `budget` states of backtracking."""
        visited: set[int] = set()
        # For each open choice, how many events were placed before it, and the last alternative that was tried.
        choices: list[tuple[int, _Rank]] = []
        furthest, furthest_deadlock = -1, _Deadlock([], [])
        while True:
            self._place_safe_events()
            if len(self._placed) == len(self._events):
                return None
            chosen = None
            if self._fingerprint not in visited:
                visited.add(self._fingerprint)
                if (chosen := self._next_alternative(_FIRST)) is None:
                    deadlock = self._find_deadlock()
                    if len(self._placed) > furthest:
                        furthest, furthest_deadlock = len(self._placed), deadlock
                    cause = self._last_cause(deadlock)
                    while choices and choices[-1][0] > cause:
                        choices.pop()
            while chosen is None:
                if not choices:
                    return self._describe(furthest_deadlock)
                if self.states > budget:
                    raise OutOfBudget
                length, tried = choices.pop()
                while len(self._placed) > length:
                    self._undo()
                chosen = self._next_alternative(tried)
            choices.append((len(self._placed), chosen))
            self._place(chosen[1])

    def _place_safe_events(self) -> None:
        while possible := list(filter(self._is_possible, self._safe)):
            while possible:
                if (number := possible.pop()) in self._safe and self._is_possible(number):
                    possible += self._place(number)

    def _next_alternative(self, tried: _Rank) -> _Rank | None:
        unsafe = self._unsafe
        later = (unsafe[index] for index in range(bisect.bisect_right(unsafe, tried), len(unsafe)))
        return next((rank for rank in later if self._is_possible(rank[1])), None)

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
        self._fingerprint ^= self._codes[number]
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

    def _undo(self) -> None:
        number, _ = self._placed.popitem()
        event = self._events[number]
        self.states += 1
        self._progress.advance()
        self._fingerprint ^= self._codes[number]
        for counter, amount in event.effects:
            self._counters[counter] -= amount
        for writers, _ in event.writes:
            writers.pop()
        for successor in event.successors:
            if not self._missing[successor]:
                self._remove_ready(successor)
            self._missing[successor] += 1
        self._add_ready(number)

    def _find_deadlock(self) -> _Deadlock:
        """Follow what each event waits for, at a dead end, until an event repeats."""
        ready = min([*map(self._rank, self._safe), *self._unsafe[:1]], default=None)
        # With real time that the level does not promise, the graph itself may have a cycle.
        number = ready[1] if ready else next(each for each, missing in enumerate(self._missing) if missing)
        waits: dict[int, _Key | None] = {}
        while number not in waits:
            self._progress.advance()
            waits[number], number = self._wait_of(number)
        cycle = list(waits)[list(waits).index(number) :]
        return _Deadlock(cycle, [key for each in cycle if (key := waits[each]) is not None])

    def _wait_of(self, number: int) -> tuple[_Key | None, int]:
        """An unplaced event that this one waits for, with the key whose rule says so, if it is not an edge."""
        event, graph, placed = self._events[number], self._graph, self._placed
        if self._missing[number]:
            return None, next(each for each in event.predecessors if each not in placed)
        counter = next(counter for counter, value in event.conditions if self._counters[counter] != value)
        key = self._keys[counter // 2]
        if counter % 2:
            return key, graph.commit(key.started[-1])
        readers = key.order.readers[key.committed[-1]] if key.committed else key.order.initial_readers
        return key, next(each for each in map(graph.snapshot, readers) if each != number and each not in placed)

    def _last_cause(self, deadlock: _Deadlock) -> int:
        """The position of the event from which on the deadlock was certain. Updaters only continue a blind write."""
        return max(
            (self._placed[self._graph.snapshot(key.blind[-1])] for key in deadlock.keys if key.blind), default=-1
        )

    def _describe(self, deadlock: _Deadlock) -> Anomaly:
        nodes = {self._graph.node(event) for event in deadlock.events}
        waiting = tuple(self._transactions[index] for index in self._graph.members if index in nodes)
        keys = list(dict.fromkeys(show_key(key.order.key) for key in deadlock.keys))
        sentence = (
            f"Every order of the writes closes a cycle. In the longest attempt, "
            f"{_listed(list(map(label, waiting)))} had to precede each other, given the writes to {_listed(keys)}."
        )
        return Anomaly(NO_VALID_ORDER, sentence, waiting)


def _listed(names: list[str]) -> str:
    rest = f" and {len(names) - _NAMES_MAX:,} more" if len(names) > _NAMES_MAX else ""
    return ", ".join(names[:_NAMES_MAX]) + rest
