"""Searches for an execution that explains a history whose dependency graph has no forbidden cycle.

The search places events one at a time, each after its predecessors in the graph. A transaction is one event, or under
snapshot isolation two: its snapshot and its commit. Each `OpenOrder` adds two rules, kept as counters:

- A write must wait until all readers of the key's current value are placed.
- Between a writer's snapshot and its commit, no other writer of the key may take its snapshot.

With unique values, what can follow depends only on the set of placed events, not on their order (Biswas and Enea, "On
the complexity of checking transactional consistency", 2019). That set is remembered at each choice. An event is *safe*
if placing it early can never block another. Safe events are placed as soon as possible, without a choice.
"""

import bisect
import math
import random
from dataclasses import dataclass, field
from typing import Final, NamedTuple, Self

from paxoskv.check.key_value.normal import OutOfBudget
from paxoskv.check.transactions.inference import Inference, OpenOrder

_STATES_PER_FAILED_TEST: Final = 0.25
"""An event that cannot be placed yet counts as part of a state, so that the budget also limits time."""
_BEFORE_MAX: Final = 3
_REMAINING_MAX: Final = 8


_Rank = tuple[float, int]
"""An event's priority and number."""


class DeadEnd(NamedTuple):
    """The furthest that the search got."""

    placed: int
    nearby: list[int]
    """The last transactions that were placed, and the earliest that were left."""

    @classmethod
    def between(cls, placed: list[int], remaining: list[int]) -> Self:
        """The dead end after the transactions in `placed`."""
        return cls(len(placed), placed[-_BEFORE_MAX:] + remaining[:_REMAINING_MAX])


@dataclass(slots=True)
class _Event:
    successors: list[int]
    priority: float = 0.0
    is_safe: bool = True
    conditions: list[tuple[int, int]] = field(default_factory=list)
    """Counters, and the value that each must have."""
    effects: list[tuple[int, int]] = field(default_factory=list)
    """Counters, and the amount that is added to each."""


class OrderSearch:
    """One search. With `is_split` it looks for snapshots and commits, otherwise for a serial order."""

    def __init__(self, inference: Inference, *, is_split: bool, respects_real_time: bool) -> None:
        self._inference = inference
        self._progress = progress = inference.progress
        self._width = 2 if is_split else 1
        graph = inference.graph
        nodes = progress.over(range(self._width * len(graph.successors)))
        self._events = [_Event(graph.event_successors(n) if is_split else list(graph.successors[n])) for n in nodes]
        self._counters: list[int] = []
        for index in inference.committed:
            self._events[self._snapshot(index)].priority = inference.transactions[index].deadline
        for order in inference.open_orders():
            self._add_rules(order)
        if respects_real_time:
            self._add_real_time()
        self._missing = [0] * len(self._events)
        """How many predecessors of each event are not placed."""
        for event in progress.over(self._events):
            for successor in event.successors:
                self._missing[successor] += 1
        ready = [number for number, missing in enumerate(self._missing) if not missing]
        self._safe = {number for number in ready if self._events[number].is_safe}
        """The safe events that are not placed, although all their predecessors are."""
        self._unsafe = sorted(self._rank(number) for number in ready if number not in self._safe)
        """The other such events, the most urgent first."""
        self._placed: list[int] = []
        # A set of events is identified by the XOR of their random codes. At 128 bits a collision is negligible.
        generator = random.Random(0)
        self._codes = [generator.getrandbits(128) for _ in self._events]
        self._fingerprint = 0
        self._states = 0.0

    def _snapshot(self, transaction: int) -> int:
        return self._width * transaction

    def _commit(self, transaction: int) -> int:
        return self._width * transaction + self._width - 1

    def _add_rules(self, order: OpenOrder) -> None:
        events, transactions, is_split = self._events, self._inference.transactions, self._width == 2
        unplaced_readers, open_writers = len(self._counters), len(self._counters) + 1
        self._counters += [len(order.initial_readers), 0]
        all_readers = set(order.initial_readers).union(*order.readers_by_writer.values())
        for reader in self._progress.over(all_readers):
            events[self._snapshot(reader)].effects.append((unplaced_readers, -1))
        for writer, readers in self._progress.over(order.readers_by_writer.items()):
            snapshot, commit = events[self._snapshot(writer)], events[self._commit(writer)]
            is_updater = writer in all_readers
            commit.conditions.append((unplaced_readers, int(is_updater and not is_split)))
            commit.effects.append((unplaced_readers, len(readers)))
            if is_split:
                snapshot.conditions.append((open_writers, 0))
                snapshot.effects.append((open_writers, 1))
                commit.effects.append((open_writers, -1))
            # No other write can come between an updater and the value that it read.
            if not is_updater and (is_split or readers):
                snapshot.is_safe = False
            snapshot.priority = min([snapshot.priority, *(transactions[reader].deadline for reader in readers)])

    def _add_real_time(self) -> None:
        """Add a chain with one event per finish time. Each transaction waits for the last one before its start."""
        events, transactions = self._events, self._inference.transactions
        committed = sorted(self._inference.committed, key=lambda index: transactions[index].deadline)
        finishes, first = [transactions[index].deadline for index in committed], len(events)
        events += [_Event([first + rank + 1]) for rank in range(len(committed))]
        events.append(_Event([]))
        for rank, index in enumerate(self._progress.over(committed)):
            events[self._commit(index)].successors.append(first + rank)
            if earlier := bisect.bisect_left(finishes, transactions[index].start):
                events[first + earlier - 1].successors.append(self._snapshot(index))

    def run(self, budget: int) -> DeadEnd | None:
        """None if there is an execution. Raises OutOfBudget after `budget` states of backtracking."""
        visited: set[int] = set()
        # For each open choice, how many events were placed before it, and the last alternative that was tried.
        choices: list[tuple[int, _Rank]] = []
        # The furthest state is the first `shared` placed events, followed by those in `undone` from last to first.
        furthest, shared, undone = -1, 0, list[int]()
        while True:
            self._place_safe_events()
            if len(self._placed) == len(self._events):
                return None
            if len(self._placed) > furthest:
                furthest, shared, undone = len(self._placed), len(self._placed), []
            if self._fingerprint not in visited:
                visited.add(self._fingerprint)
                choices.append((len(self._placed), (-math.inf, -1)))
            chosen = None
            while chosen is None:
                if not choices:
                    return self._describe([*self._placed[:shared], *reversed(undone)])
                if self._states > budget:
                    raise OutOfBudget
                length, tried = choices.pop()
                undone += reversed(self._placed[length:shared])
                shared = min(shared, length)
                while len(self._placed) > length:
                    self._undo()
                chosen = self._next_alternative(tried)
            choices.append((length, chosen))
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
                self._states += _STATES_PER_FAILED_TEST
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
        self._placed.append(number)
        self._fingerprint ^= self._codes[number]
        for counter, amount in event.effects:
            self._counters[counter] += amount
        for successor in event.successors:
            self._missing[successor] -= 1
            if not self._missing[successor]:
                self._add_ready(successor)
                freed.append(successor)
        return freed

    def _undo(self) -> None:
        number = self._placed.pop()
        event = self._events[number]
        self._states += 1
        self._fingerprint ^= self._codes[number]
        for counter, amount in event.effects:
            self._counters[counter] -= amount
        for successor in event.successors:
            if not self._missing[successor]:
                self._remove_ready(successor)
            self._missing[successor] += 1
        self._add_ready(number)

    def _describe(self, events: list[int]) -> DeadEnd:
        by_commit = {self._commit(index): index for index in self._inference.committed}
        placed = [by_commit.pop(number) for number in events if number in by_commit]
        remaining = sorted(by_commit.values(), key=lambda index: (self._inference.transactions[index].start, index))
        return DeadEnd.between(placed, remaining)
