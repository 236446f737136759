"""Chooses the replicas of each slot. Safety does not depend on the choice.

Nodes form disjoint *rows* of R nodes in different zones, and each row stores an equal share of the slots. A node that
is left over takes part of one node's share in every row. This keeps replica sets few, which matters because a batch of
writes splits by replica set. Rows and slots are then matched with the current layout, so that little data moves.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import count, pairwise

from paxoskv.core.slots import SLOTS

Nodes = tuple[int, ...]


def assign_slots(zones: Mapping[int, str], replicas: int, current: Sequence[Nodes]) -> list[Nodes]:
    """Return each slot's replicas, given each node's zone and each slot's current replicas."""
    held = Counter(current)
    wanted = _Planner(zones, replicas, held).slot_counts()
    destinations: dict[Nodes, list[Nodes]] = {source: [] for source in held}
    pairs = sorted([(len(set(target) - set(source)), source, target) for source in held for target in wanted])
    for _, source, target in pairs:
        moved = min(held[source] - len(destinations[source]), wanted[target])
        wanted[target] -= moved
        destinations[source] += [target] * moved
    queues = {source: iter(targets) for source, targets in destinations.items()}
    return [next(queues[source]) for source in current]


class _Planner:
    def __init__(self, zones: Mapping[int, str], replicas: int, held: Counter[Nodes]) -> None:
        assert 0 < replicas <= len(zones)
        # A node without a zone is its own failure domain.
        self._zones: dict[int, str | int] = {node: zone or node for node, zone in zones.items()}
        self._replicas = replicas
        self._held = held
        self._shares = {node: sum([slots for nodes, slots in held.items() if node in nodes]) for node in zones}
        sizes = Counter(self._zones.values()).values()
        self._per_zone = next(limit for limit in count(1) if sum([min(size, limit) for size in sizes]) >= replicas)
        """Maximum number of a slot's replicas in one zone. Above 1 only if there are too few zones."""

    def slot_counts(self) -> Counter[Nodes]:
        """Return the replica sets, and the number of slots that each should store."""
        free = sorted(self._zones)
        row_count = max([rows for rows in range(1, len(free) + 1) if self._can_fill([], free, rows)])
        rows = []
        for remaining in range(row_count, 0, -1):
            rows.append(self._choose_row(free, remaining))
            free = [node for node in free if node not in rows[-1]]
        counts: Counter[Nodes] = Counter()
        for index, row in enumerate(sorted(rows)):
            slots = SLOTS * (index + 1) // row_count - SLOTS * index // row_count
            # Each cell is divided into equal parts: `row_count` for the row's node, and one for each leftover node.
            cells = [[cell[0]] * row_count + cell[1:] for cell in self._share_row(row, free)]
            cuts = {-(-slots * part // len(cell)) for cell in cells for part in range(len(cell) + 1)}
            for start, end in pairwise(sorted(cuts)):
                counts[tuple(sorted([cell[start * len(cell) // slots] for cell in cells]))] += end - start
        return counts

    def _choose_row(self, free: list[int], rows: int) -> list[int]:
        """Choose a row that resembles a current replica set, and leaves enough zones for the other rows."""
        model = max(sorted(self._held), key=lambda nodes: (len(set(nodes).intersection(free)), self._held[nodes]))
        row: list[int] = []
        for node in sorted(free, key=lambda node: (node not in model, self._shares[node])):
            if len(row) < self._replicas and self._can_fill([*row, node], free, rows):
                row.append(node)
        return sorted(row)

    def _can_fill(self, begun: list[int], free: list[int], rows: int) -> bool:
        """Whether the free nodes can form this many rows, of which the first includes `begun`."""
        used = Counter([self._zones[node] for node in begun])
        left = Counter([self._zones[node] for node in free if node not in begun])
        limit, others = self._per_zone, rows - 1
        missing = self._replicas - len(begun)

        def supply(first: int, other: int) -> int:
            return sum([min(size, first * (limit - used[zone]) + other * limit) for zone, size in left.items()])

        # Hall's condition for the first row, for the other rows, and for all together.
        return max(used.values(), default=0) <= limit and all(
            [
                supply(first, other) >= first * missing + other * self._replicas
                for first, other in ((1, 0), (0, others), (1, others))
            ]
        )

    def _share_row(self, row: list[int], leftovers: list[int]) -> list[list[int]]:
        """Return, for each node of the row, a cell with that node and the leftover nodes that relieve it."""
        cells = [[node] for node in row]
        for node in leftovers:
            in_zone = [cell for cell in cells if self._zones[node] in [self._zones[other] for other in cell]]
            min(in_zone if len(in_zone) >= self._per_zone else cells, key=len).append(node)
        return cells
