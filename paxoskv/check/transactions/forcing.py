"""Forces the order of two writers of a key whenever the other order would close a cycle, and repeats.

This is the pruning of Cobra (OSDI 2020) and PolySI (VLDB 2023). If A writes a key before B, then A commits before B's
snapshot, and every reader of A's value takes its snapshot before B commits. So B cannot be first if A's snapshot leads
to B's commit, or A's commit leads to the snapshot of a reader of B's value.

The edges of each forced order hold in every execution. They may force further orders, or close a cycle, which proves
that there is no execution.

Pairs of writers are never listed, because a key can have thousands. Instead each event gets a bit mask of the writes
that it leads to, and only the nearest of those get edges.
"""

from collections import defaultdict
from collections.abc import Iterator
from typing import Final, NamedTuple

from paxoskv.check.transactions.events import Events

_WRITES_PER_PASS: Final = 4096
"""Limits the size of the masks, to 1 KB per event."""
_ROUNDS_MAX: Final = 64
_EDGES_PER_EVENT_MAX: Final = 64
"""Past either limit, the remaining orders are left to the search."""


class WriteOrder(NamedTuple):
    """`first` wrote the key of `Events.orders[key]` before `second`."""

    key: int
    first: int
    second: int

    def reversed(self) -> WriteOrder:
        return WriteOrder(self.key, self.second, self.first)

    def edges(self, events: Events) -> Iterator[tuple[int, int]]:
        """The edges between events that follow from it."""
        yield events.commit(self.first), events.snapshot(self.second)
        for reader in events.orders[self.key].readers[self.first]:
            if reader != self.second:
                yield events.snapshot(reader), events.commit(self.second)


class Forcing:
    """Adds the edges of forced orders to `events`."""

    def __init__(self, events: Events) -> None:
        self.events = events
        self.forced: list[WriteOrder] = []
        """Each follows from the dependency graph and those before it."""
        self.origins: dict[tuple[int, int], int] = {}
        """For each added edge, the position in `forced` of the first order that has it."""
        self._known: set[WriteOrder] = set()

    def run(self) -> bool:
        """False if the forced orders close a cycle."""
        events = self.events
        for _ in range(_ROUNDS_MAX):
            if (ordered := events.sort()) is None:
                return False
            edges = len(self.origins)
            for order in self._find_forced(ordered):
                if len(self.origins) > _EDGES_PER_EVENT_MAX * len(ordered):
                    break
                self._add(order)
            if len(self.origins) == edges:
                return True
        return events.sort() is not None

    def _add(self, order: WriteOrder) -> None:
        self._known.add(order)
        successors = self.events.successors
        for source, target in order.edges(self.events):
            self.events.progress.advance(1 + len(successors[source]) // 64)
            if target not in successors[source]:
                successors[source].append(target)
                self.origins[source, target] = len(self.forced)
        self.forced.append(order)

    def _find_forced(self, ordered: list[int]) -> list[WriteOrder]:
        """The new orders that the present edges force. A contradiction comes alone, which keeps its proof short."""
        events = self.events
        positions = [0] * len(ordered)
        for position, event in enumerate(ordered):
            positions[event] = position
        # The writers of each key in the order of events, and the keys by their first writer.
        by_key = [
            sorted((positions[events.commit(each)], key, each) for each in order.values)
            for key, order in enumerate(events.orders)
        ]
        writes = [(key, writer) for each in sorted(by_key) for _, key, writer in each]
        found: list[WriteOrder] = []
        for at in range(0, len(writes), _WRITES_PER_PASS):
            batch = writes[at : at + _WRITES_PER_PASS]
            later = self._find_later_writes(batch, ordered, positions)
            bits = {write: 1 << bit for bit, write in enumerate(batch)}
            for (key, first), mask in later.items():
                while mask and len(found) < _EDGES_PER_EVENT_MAX * len(ordered):
                    events.progress.advance()
                    nearest = batch[(mask & -mask).bit_length() - 1]
                    order = WriteOrder(key, first, nearest[1])
                    if later[nearest] & bits.get((key, first), 0):
                        return [order]
                    if order not in self._known:
                        found.append(order)
                    mask &= ~(later[nearest] | bits[nearest])
        return found

    def _find_later_writes(
        self, batch: list[tuple[int, int]], ordered: list[int], positions: list[int]
    ) -> dict[tuple[int, int], int]:
        """For each write to a key in `batch`, a mask of the writes in `batch` that must follow it on that key."""
        events, size = self.events, len(batch)
        # The low half of a label stands for commits, and the high half for reads.
        labels: defaultdict[int, int] = defaultdict(int)
        key_masks: defaultdict[int, int] = defaultdict(int)
        for bit, (key, writer) in enumerate(events.progress.over(batch)):
            key_masks[key] |= 1 << bit
            labels[events.commit(writer)] |= 1 << bit
            for reader in events.orders[key].readers[writer]:
                labels[events.snapshot(reader)] |= 1 << (size + bit)
        writes = [(key, writer) for key in key_masks for writer in events.orders[key].values]
        first = min(positions[events.snapshot(writer)] for _, writer in writes)
        last = max(positions[event] for event in labels)
        reached: dict[int, int] = {}

        def labels_after(event: int) -> int:
            found, targets = 0, events.successors[event]
            events.progress.advance(1 + len(targets))
            for target in targets:
                if target in reached:
                    found |= reached[target]
            return found

        for event in reversed(ordered[first : last + 1]):
            reached[event] = labels_after(event) | labels.get(event, 0)
        own_bits = {write: 1 << bit for bit, write in enumerate(batch)}
        return {
            (key, writer): (labels_after(events.snapshot(writer)) | labels_after(events.commit(writer)) >> size)
            & key_masks[key]
            & ~own_bits.get((key, writer), 0)
            for key, writer in writes
        }
