"""Explains a contradiction among forced orders: two writers of a key, and the cycle that each of their orders closes.

A cycle may use the edges of orders that were forced earlier. The cycles that force those follow as further cases.
"""

import bisect
import heapq
import math
from dataclasses import replace
from typing import Final

from paxoskv.check.transactions.forcing import Forcing, WriteOrder
from paxoskv.check.transactions.graph import RW, WW, Dependency, components
from paxoskv.check.transactions.links import Link, shortened, to_anomaly
from paxoskv.check.transactions.result import NO_VALID_ORDER, Anomaly
from paxoskv.check.transactions.text import label, show_key

_CASES_MAX: Final = 50
_FORCED_EDGE_COST: Final = 8
"""A longer cycle is easier to follow than one that needs another case."""
_OVERWROTE: Final = "{second} wrote {new} to {key} after {first} wrote {old}"
_MISSED: Final = "{source} read {key} = {old}, which {first} wrote before {second} wrote {new}"

_Edge = tuple[int, int]


def explain_contradiction(forcing: Forcing) -> Anomaly:
    """The anomaly of a `Forcing` that has found a cycle."""
    events, transactions = forcing.events, forcing.events.inference.transactions
    proof = _Proof(forcing)
    position = proof.first_contradiction()
    conflict = forcing.forced[position]
    pending = [(conflict, position), (conflict.reversed(), position)]
    cycles: list[tuple[WriteOrder, list[_Edge]]] = []
    numbers: dict[int, int] = {}
    """The number of the case that forces each order, by the order's position."""
    for order, known in pending:
        cycles.append((order, cycle := proof.shortest_cycle(order, known)))
        for edge in cycle[1:]:
            if (
                (origin := forcing.origins.get(edge)) is not None
                and origin not in numbers
                and len(pending) < _CASES_MAX
            ):
                pending.append((forcing.forced[origin].reversed(), origin))
                numbers[origin] = len(pending)
    cases = tuple(proof.to_case(order, cycle, numbers) for order, cycle in cycles)
    writers = tuple(transactions[each] for each in sorted(conflict[1:]))
    key = show_key(events.orders[conflict.key].key)
    sentence = (
        f"{label(writers[0])} and {label(writers[1])} both wrote {key}, and each order of the two closes a cycle."
    )
    if len(cases) > 2:
        sentence += " Cases 1 and 2 show those cycles. The others rule out further orders of writes."
    return Anomaly(NO_VALID_ORDER, sentence, writers, cases=cases)


class _Proof:
    def __init__(self, forcing: Forcing) -> None:
        self._forcing = forcing
        self._events = forcing.events

    def _successors(self, event: int, known: int) -> list[int]:
        """The event's edges when only the first `known` orders had been forced."""
        origins = self._forcing.origins
        return [each for each in self._events.successors[event] if origins.get((event, each), -1) < known]

    def first_contradiction(self) -> int:
        """The position of the forced order that closed a cycle."""
        events = self._events
        everything = components(range(len(events.successors)), events.successors.__getitem__, events.progress)
        region = min((set(each) for each in everything if len(each) > 1), key=len)

        def has_cycle(last: int) -> bool:
            found = components(
                sorted(region),
                lambda event: filter(region.__contains__, self._successors(event, last + 1)),
                events.progress,
            )
            return any(len(each) > 1 for each in found)

        return bisect.bisect_left(range(len(self._forcing.forced)), True, key=has_cycle)

    def shortest_cycle(self, order: WriteOrder, known: int) -> list[_Edge]:
        """An edge of `order`, and a path back to its source that needs only the first `known` forced orders."""
        overwrite, *misses = order.edges(self._events)
        # Without snapshots, all these edges have one target.
        found = [self._shortest_path(overwrite[1], {overwrite[0]}, known)]
        found += [self._shortest_path(misses[0][1], {source for source, _ in misses}, known)] if misses else []
        _, path = min(found)
        return list(zip([path[-1], *path], path, strict=False))

    def _shortest_path(self, source: int, goals: set[int], known: int) -> tuple[float, list[int]]:
        events, previous = self._events, dict[int, int]()
        queue = [(0, source, source)]
        while queue:
            events.progress.advance()
            cost, event, before = heapq.heappop(queue)
            if event in previous:
                continue
            previous[event] = before
            if event in goals:
                path = [event]
                while path[-1] != source:
                    path.append(previous[path[-1]])
                return cost, path[::-1]
            for target in self._successors(event, known):
                step = int(events.node(event) != events.node(target))
                step = _FORCED_EDGE_COST if (event, target) in self._forcing.origins else step
                heapq.heappush(queue, (cost + step, target, event))
        return math.inf, []

    def to_case(self, assumed: WriteOrder, cycle: list[_Edge], numbers: dict[int, int]) -> Anomaly:
        """The cycle between transactions that the assumed order closes with its first edge."""
        events, graph, transactions = self._events, self._events.inference.graph, self._events.inference.transactions
        links, source = [], events.node(cycle[0][0])
        dependency: Dependency | None
        for at, edge in enumerate(cycle):
            before, target = map(events.node, edge)
            if target is None or target >= graph.size or target == before:
                continue
            assert source is not None
            if at == 0:
                dependency = self._dependency(assumed, source, " (assumed)")
            elif (origin := self._forcing.origins.get(edge)) is not None:
                reason = f" (by case {numbers[origin]})" if origin in numbers else " (by a case that is not shown)"
                dependency = self._dependency(self._forcing.forced[origin], source, reason)
            else:
                dependency = None if before is None else graph.successors[before][target]
            links.append(Link(source, target, dependency))
            source = target
        first, second = label(transactions[assumed.first]), label(transactions[assumed.second])
        case = to_anomaly(links := shortened(links), transactions)
        key = show_key(events.orders[assumed.key].key)
        sentence = f"If {first} wrote {key} before {second}, {len(links):,} transactions form a {case.name} cycle."
        sentence += f" So {second} would have to be first."
        return replace(case, sentence=sentence)

    def _dependency(self, order: WriteOrder, source: int, reason: str) -> Dependency:
        key, values, *_ = self._events.orders[order.key]
        kind, template = (WW, _OVERWROTE) if source == order.first else (RW, _MISSED)
        old, new = values[order.first], values[order.second]
        return Dependency(kind, template + reason, key, old, new, writers=(order.first, order.second))
