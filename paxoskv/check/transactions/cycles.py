"""Finds a shortest example of each kind of cycle that a consistency level forbids.

Strongly connected components decide in linear time whether there is such a cycle. Only inside them does a breadth-first
search look for short ones, once per `_Shape`.

Real time adds no edges to the graph. If A finished before B began, and C before D, then A finished before D began or C
before B. A shortest cycle therefore has at most one real-time edge, and is a path from a transaction to one that had
finished before the first began. Under snapshot isolation, that path has no two rw edges in a row.
"""

import math
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

from paxoskv.check.transactions.graph import PROCESS, RW, WR, WW, Dependency, Graph, components
from paxoskv.check.transactions.history import Transaction
from paxoskv.check.transactions.levels import Isolation, Level, Ordering
from paxoskv.check.transactions.links import Link, name_cycle, shortened, to_anomaly
from paxoskv.check.transactions.progress import Progress
from paxoskv.check.transactions.result import Anomaly

_EDGES_PER_SHAPE_MAX: Final = 1_000_000
"""Once there is a cycle to show, the search for other or shorter ones stops after this much work."""


class _Shape(NamedTuple):
    """A finite automaton over the kinds of a path's edges. It starts in state 0, and takes a session edge for ww."""

    name: str
    transitions: tuple[dict[int, int], ...]
    final: tuple[int, ...]


_G0: Final = _Shape("G0", ({WW: 0},), (0,))
_G1C: Final = _Shape("G1c", ({WR: 1}, {WW: 1, WR: 1}), (1,))
_G_SINGLE: Final = _Shape("G-single", ({RW: 1}, {WW: 1, WR: 1}), (1,))
_G_NONADJACENT: Final = _Shape("G-nonadjacent", ({RW: 1}, {WW: 2, WR: 2}, {WW: 2, WR: 2, RW: 1}), (2,))
_G2_ITEM: Final = _Shape("G2-item", ({RW: 1}, {WW: 2, WR: 2, RW: 1}, {WW: 2, WR: 2, RW: 1}), (1,))
# The shapes of the paths that a real-time edge closes. Each also accepts the stronger anomalies.
_ANY_REAL_TIME: Final = _Shape("G2-item-realtime", ({WW: 0, WR: 0, RW: 0},), (0,))
_G_NONADJACENT_REAL_TIME: Final = _Shape("G-nonadjacent-realtime", ({WW: 0, WR: 0, RW: 1}, {WW: 0, WR: 0}), (0, 1))
_G_SINGLE_REAL_TIME: Final = _Shape("G-single-realtime", ({WW: 0, WR: 0, RW: 1}, {WW: 1, WR: 1}), (0, 1))
_G1C_REAL_TIME: Final = _Shape("G1c-realtime", ({WW: 0, WR: 0},), (0,))
_G0_REAL_TIME: Final = _Shape("G0-realtime", ({WW: 0},), (0,))


def find_cycles(
    graph: Graph, transactions: Sequence[Transaction], level: Level, progress: Progress, found: dict[str, Anomaly]
) -> None:
    """Add an example of each forbidden kind of cycle to `found`, which keeps them if the time runs out."""
    search = _CycleSearch(graph, transactions, level.isolation, progress, found)
    everything = list(components(range(graph.size), graph.successors.__getitem__, progress))
    search.find_dependency_cycles(_regions(everything))
    if level.ordering is Ordering.REAL_TIME:
        search.find_real_time_cycles(everything)


def _regions(found: Iterable[Sequence[int]]) -> dict[int, int]:
    """The number of its component, for each node that is on a cycle."""
    return {node: number for number, component in enumerate(found) if len(component) > 1 for node in component}


class _CycleSearch:
    def __init__(
        self,
        graph: Graph,
        transactions: Sequence[Transaction],
        isolation: Isolation,
        progress: Progress,
        found: dict[str, Anomaly],
    ) -> None:
        self._graph = graph
        self._transactions = transactions
        self._isolation = isolation
        self._progress = progress
        self._found = found
        self._work = 0

    def find_dependency_cycles(self, regions: dict[int, int]) -> None:
        """Search the cycles without a real-time edge. `regions` holds the nodes that are on any cycle."""
        graph, isolation = self._graph, self._isolation
        for shape, weakest in ((_G0, PROCESS), (_G1C, WR)):
            strong = _regions(components(regions, self._successors_up_to(weakest, regions), self._progress))
            self._search_regions(shape, strong, strong)
        if isolation < Isolation.SNAPSHOT:
            return

        def event_successors(event: int) -> list[int]:
            return [each for each in graph.event_successors(event) if each // 2 in regions]

        events = _regions(components((2 * node for node in regions), event_successors, self._progress))
        nonadjacent = {event // 2: regions[event // 2] for event in events}
        # The wider shape first: it succeeds at once, which lets the search for the narrower one give up.
        self._search_regions(_G_NONADJACENT, nonadjacent, nonadjacent)
        self._search_regions(_G_SINGLE, nonadjacent, nonadjacent)
        if isolation is Isolation.SERIAL:
            edges = (edge for node in regions for edge in graph.successors[node].items())
            pivots = {target for target, dependency in edges if dependency.kind == RW and target in regions}
            self._search_regions(_G2_ITEM, regions, pivots)

    def find_real_time_cycles(self, everything: list[Sequence[int]]) -> None:
        """Search the cycles with one real-time edge. `everything` lists the graph's components, targets first."""
        if self._isolation is Isolation.SERIAL:
            widest, earliest = _ANY_REAL_TIME, self._earliest_finishes(everything, self._graph.successors.__getitem__)
        else:
            widest, earliest = _G_NONADJACENT_REAL_TIME, self._earliest_finishes_after_snapshots()
        if not self._late_starters(earliest):
            return
        self._search_back_in_time(widest, earliest)
        self._search_back_in_time(_G_SINGLE_REAL_TIME, earliest)
        for shape, weakest in ((_G1C_REAL_TIME, WR), (_G0_REAL_TIME, WW)):
            successors = self._successors_up_to(weakest, earliest)
            earliest = self._earliest_finishes(components(earliest, successors, self._progress), successors)
            self._search_back_in_time(shape, earliest)

    def _successors_up_to(self, weakest: int, among: dict[int, int] | dict[int, float]) -> Callable[[int], list[int]]:
        edges = self._graph.successors
        return lambda node: [target for target, each in edges[node].items() if each.kind <= weakest and target in among]

    def _earliest_finishes(
        self, ordered: Iterable[Sequence[int]], successors: Callable[[int], Iterable[int]], width: int = 1
    ) -> dict[int, float]:
        """For each node, the earliest finish among the transactions that it reaches, itself included.

        Each transaction has `width` consecutive nodes.
        """
        earliest: dict[int, float] = {}
        for component in self._progress.over(ordered):
            times = [
                self._transactions[node // width].deadline for node in component if node // width < self._graph.size
            ]
            times += [earliest.get(target, math.inf) for node in component for target in successors(node)]
            earliest.update(dict.fromkeys(component, min(times, default=math.inf)))
        return earliest

    def _earliest_finishes_after_snapshots(self) -> dict[int, float]:
        """Like `_earliest_finishes`, but only along paths without two rw edges in a row."""
        successors, nodes = self._graph.event_successors, range(len(self._graph.successors))
        ordered = components((2 * node for node in nodes), successors, self._progress)
        by_event = self._earliest_finishes(ordered, successors, width=2)
        return {node: by_event[2 * node] for node in nodes}

    def _late_starters(self, earliest: dict[int, float]) -> list[int]:
        return [node for node, transaction in enumerate(self._transactions) if earliest[node] < transaction.start]

    def _search_regions(self, shape: _Shape, regions: dict[int, int], sources: Iterable[int]) -> None:
        self._work = 0
        for source in sorted(sources):
            if source >= self._graph.size or self._should_stop(shape):
                return
            self._search_region(shape, regions, source)

    def _search_region(self, shape: _Shape, regions: dict[int, int], source: int) -> None:
        region = regions[source]
        if path := self._shortest_path(shape, source, lambda node: regions.get(node) == region, source.__eq__, 0):
            self._record(_first_loop(path))

    def _search_back_in_time(self, shape: _Shape, earliest: dict[int, float]) -> None:
        self._work = 0
        for source in self._late_starters(earliest):
            if self._should_stop(shape):
                return
            self._search_before(shape, earliest, source)

    def _search_before(self, shape: _Shape, earliest: dict[int, float], source: int) -> None:
        transactions, start = self._transactions, self._transactions[source].start
        path = self._shortest_path(
            shape, source, lambda node: earliest[node] < start, lambda node: transactions[node].deadline < start, 1
        )
        if path and self._needs_real_time(path):
            self._record(_first_loop([*path, Link(path[-1].target, source, None)]))

    def _needs_real_time(self, path: list[Link]) -> bool:
        """False if a dependency also closes the path to a forbidden cycle."""
        closing = self._graph.successors[path[-1].target].get(path[0].source)
        if closing is None:
            return True
        return self._isolation is Isolation.SNAPSHOT and closing.kind == RW and RW in (path[0].kind, path[-1].kind)

    def _best(self, shape: _Shape) -> Anomaly | None:
        return self._found.get(shape.name) or self._found.get(f"{shape.name}-process")

    def _should_stop(self, shape: _Shape) -> bool:
        best = self._best(shape)
        return (best is not None and len(best.cycle) == 2) or (bool(self._found) and self._work > _EDGES_PER_SHAPE_MAX)

    def _shortest_path(
        self, shape: _Shape, source: int, may_visit: Callable[[int], bool], is_goal: Callable[[int], bool], closing: int
    ) -> list[Link]:
        """A path of this shape that, with `closing` more edges, beats the best cycle so far. Empty if none does."""
        best = self._best(shape)
        remaining = math.inf if best is None else len(best.cycle) - 1 - closing
        origins: dict[tuple[int, int], tuple[tuple[int, int], Dependency]] = {}
        expanded_hubs: set[tuple[int, int]] = set()
        frontier = [(source, 0)]
        while frontier and remaining > 0:
            remaining -= 1
            current, frontier = frontier, []
            for origin in current:
                for target, state, dependency in self._steps(shape, origin, expanded_hubs):
                    if (target, state) in origins or not may_visit(target):
                        continue
                    if state in shape.final and is_goal(target):
                        return self._path(origins, origin, target, dependency)
                    if target != source:
                        origins[target, state] = origin, dependency
                        frontier.append((target, state))
        return []

    def _steps(
        self, shape: _Shape, origin: tuple[int, int], expanded_hubs: set[tuple[int, int]]
    ) -> list[tuple[int, int, Dependency]]:
        """The transactions one edge away, each with the automaton's next state and the edge."""
        successors, transitions = self._graph.successors, shape.transitions[origin[1]]
        steps = []
        for target, dependency in successors[origin[0]].items():
            state = transitions.get(WW if dependency.kind == PROCESS else dependency.kind)
            if state is None:
                continue
            if target < self._graph.size:
                steps.append((target, state, dependency))
            elif (target, state) not in expanded_hubs:
                expanded_hubs.add((target, state))
                steps += [(writer, state, each) for writer, each in successors[target].items()]
        work = 1 + len(successors[origin[0]]) + len(steps)
        self._work += work
        self._progress.advance(work)
        return steps

    def _path(
        self,
        origins: dict[tuple[int, int], tuple[tuple[int, int], Dependency]],
        origin: tuple[int, int],
        target: int,
        dependency: Dependency,
    ) -> list[Link]:
        path = []
        while True:
            # An edge through a hub may have a parallel one of a lower kind.
            direct = self._graph.successors[origin[0]].get(target, dependency)
            path.append(Link(origin[0], target, direct if direct.kind < dependency.kind else dependency))
            if origin not in origins:
                return path[::-1]
            target = origin[0]
            origin, dependency = origins[origin]

    def _record(self, cycle: list[Link]) -> None:
        name = name_cycle(cycle := shortened(cycle))
        if name not in self._found or len(cycle) < len(self._found[name].cycle):
            self._found[name] = to_anomaly(cycle, self._transactions)


def _first_loop(path: list[Link]) -> list[Link]:
    """The first simple cycle in a closed path.

    A shortest path repeats a transaction only to leave by an rw edge after it first arrived by one. The loop in between
    neither starts nor ends with an rw edge, so snapshot isolation forbids it too.
    """
    positions: dict[int, int] = {}
    for position, link in enumerate(path):
        positions[link.source] = position
        if link.target in positions:
            return path[positions[link.target] : position + 1]
    raise AssertionError("the path is not closed")
