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
import random
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from paxoskv.check.normal import OutOfBudget
from paxoskv.check.transactions.inference import Inference, OpenOrder

_TESTS_PER_STATE: Final = 4
"""Testing this many waiting events counts as a state, so that the budget also limits time."""
_BLOCKED_MAX: Final = 8


class DeadEnd(NamedTuple):
    """The furthest that the search got."""

    placed: int
    remaining: list[int]
    """The earliest transactions that were left."""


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
        self._waiting = {number for number, missing in enumerate(self._missing) if not missing}
        self._placed: list[int] = []
        # A set of events is identified by the XOR of their random codes. At 128 bits a collision is negligible.
        generator = random.Random(0)
        self._codes = [generator.getrandbits(128) for _ in self._events]
        self._fingerprint = 0
        self._states = 0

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
        choices: list[tuple[int, Iterator[int]]] = []
        # The furthest state is the first `shared` placed events, followed by those in `undone`.
        furthest, shared, undone = -1, 0, list[int]()
        while True:
            candidates = self._place_safe_events()
            if len(self._placed) == len(self._events):
                return None
            if self._states > budget:
                raise OutOfBudget
            if len(self._placed) > furthest:
                furthest, shared, undone = len(self._placed), len(self._placed), []
            if self._fingerprint not in visited:
                visited.add(self._fingerprint)
                choices.append((len(self._placed), iter(candidates)))
            while choices and (chosen := next(choices[-1][1], None)) is None:
                choices.pop()
            if not choices:
                return self._describe({*self._placed[:shared], *undone})
            assert chosen is not None
            length = choices[-1][0]
            undone += self._placed[length:shared]
            shared = min(shared, length)
            while len(self._placed) > length:
                self._undo()
            self._place(chosen)

    def _place_safe_events(self) -> list[int]:
        """Place safe events while there are any. Return the others that could come next, the most urgent first."""
        events = self._events
        while True:
            self._states += len(self._waiting) // _TESTS_PER_STATE
            self._progress.advance(len(self._waiting))
            possible = list(filter(self._is_possible, self._waiting))
            safe = [number for number in possible if events[number].is_safe]
            if not safe:
                return sorted(possible, key=lambda number: (events[number].priority, number))
            while safe:
                if events[number := safe.pop()].is_safe and self._is_possible(number):
                    safe += self._place(number)

    def _is_possible(self, number: int) -> bool:
        counters = self._counters
        return all(counters[counter] == value for counter, value in self._events[number].conditions)

    def _place(self, number: int) -> list[int]:
        """Place an event, and return those whose last missing predecessor it was."""
        event, freed = self._events[number], []
        self._progress.advance()
        self._waiting.remove(number)
        self._placed.append(number)
        self._fingerprint ^= self._codes[number]
        for counter, amount in event.effects:
            self._counters[counter] += amount
        for successor in event.successors:
            self._missing[successor] -= 1
            if not self._missing[successor]:
                freed.append(successor)
        self._waiting.update(freed)
        return freed

    def _undo(self) -> None:
        number = self._placed.pop()
        event = self._events[number]
        self._states += 1
        self._fingerprint ^= self._codes[number]
        for counter, amount in event.effects:
            self._counters[counter] -= amount
        for successor in event.successors:
            self._missing[successor] += 1
            self._waiting.discard(successor)
        self._waiting.add(number)

    def _describe(self, placed: set[int]) -> DeadEnd:
        committed, transactions = self._inference.committed, self._inference.transactions
        remaining = [index for index in committed if self._commit(index) not in placed]
        remaining.sort(key=lambda index: (transactions[index].start, index))
        return DeadEnd(len(committed) - len(remaining), remaining[:_BLOCKED_MAX])
