"""The graph of events in which the open orders of writes are decided, one per group of related transactions.

A transaction is one event, or under snapshot isolation two: its snapshot and its commit. An execution is an order of
the events that follows every edge, so at all levels a forbidden cycle of transactions is simply a cycle of events.
"""

import bisect
import heapq
import math
from collections import defaultdict
from collections.abc import Iterator
from typing import NamedTuple

from paxoskv.check.transactions.graph import components
from paxoskv.check.transactions.inference import Inference, OpenOrder
from paxoskv.check.transactions.levels import Isolation


class Group(NamedTuple):
    """Transactions that share no dependency and no written key with the others, so that they can be ordered alone."""

    nodes: list[int]
    """Those of the dependency graph, in ascending order."""
    orders: list[OpenOrder]


def find_groups(inference: Inference) -> list[Group]:
    """The groups that have an open order, the smallest first."""
    progress, orders = inference.progress, inference.open_orders()
    if not orders:
        return []
    neighbours = [list(edges) for edges in inference.graph.successors]
    for source, edges in enumerate(progress.over(inference.graph.successors)):
        for target in edges:
            neighbours[target].append(source)
    by_first_writer = defaultdict(list)
    for order in progress.over(orders):
        first, *others = order.values
        by_first_writer[first].append(order)
        neighbours[first] += others
        for other in others:
            neighbours[other].append(first)
    groups = [
        Group(sorted(nodes), [order for node in sorted(nodes) for order in by_first_writer.get(node, ())])
        for nodes in components(list(by_first_writer), neighbours.__getitem__, progress)
    ]
    return sorted(groups, key=lambda group: len(group.nodes))


class Events:
    """The events of one group, numbered from 0. Those of its nodes come first, and then any that stand for times."""

    def __init__(self, inference: Inference, group: Group, *, respects_real_time: bool) -> None:
        self.inference = inference
        self.progress = inference.progress
        self.orders = group.orders
        self.is_split = inference.level.isolation is Isolation.SNAPSHOT
        self.members = [node for node in group.nodes if node < inference.graph.size]
        """The transactions, without the hubs."""
        self._nodes = group.nodes
        self._width = 1 + self.is_split
        self._snapshots = {node: self._width * at for at, node in enumerate(group.nodes)}
        self.successors = [each for node in self.progress.over(group.nodes) for each in self._edges_from(node)]
        if respects_real_time:
            self._add_real_time()

    def snapshot(self, transaction: int) -> int:
        return self._snapshots[transaction]

    def commit(self, transaction: int) -> int:
        return self._snapshots[transaction] + self.is_split

    def node(self, event: int) -> int | None:
        """The transaction or hub to which an event belongs, or None if it stands for a time."""
        at = event // self._width
        return self._nodes[at] if at < len(self._nodes) else None

    def _edges_from(self, node: int) -> Iterator[list[int]]:
        graph, snapshots = self.inference.graph, self._snapshots
        if not self.is_split:
            yield [snapshots[target] for target in graph.successors[node]]
            return
        for event in (2 * node, 2 * node + 1):
            yield [snapshots[each // 2] + each % 2 for each in graph.event_successors(event)]

    def _add_real_time(self) -> None:
        """Add a chain with one event per finish time. Each transaction waits for the last one before its start."""
        successors, transactions = self.successors, self.inference.transactions
        members = sorted(self.members, key=lambda index: transactions[index].deadline)
        finishes, first = [transactions[index].deadline for index in members], len(successors)
        successors += [[first + rank + 1] for rank in range(len(members))]
        successors.append([])
        for rank, index in enumerate(self.progress.over(members)):
            successors[self.commit(index)].append(first + rank)
            if earlier := bisect.bisect_left(finishes, transactions[index].start):
                successors[first + earlier - 1].append(self.snapshot(index))

    def sort(self) -> list[int] | None:
        """An order that follows all edges, and otherwise the transactions' start times. None if there is a cycle."""
        successors = self.successors
        missing, starts = [0] * len(successors), [-math.inf] * len(successors)
        for index in self.members:
            starts[self.snapshot(index)] = self.inference.transactions[index].start
        for targets in self.progress.over(successors):
            for target in targets:
                missing[target] += 1
        ready = sorted((starts[event], event) for event, count in enumerate(missing) if not count)
        ordered = []
        while ready:
            self.progress.advance()
            ordered.append(event := heapq.heappop(ready)[1])
            for target in successors[event]:
                missing[target] -= 1
                if not missing[target]:
                    heapq.heappush(ready, (starts[target], target))
        return ordered if len(ordered) == len(successors) else None
