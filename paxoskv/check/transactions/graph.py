"""The dependency graph between transactions, and its strongly connected components."""

import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from paxoskv.check.transactions.history import Atom
from paxoskv.check.transactions.progress import Progress

WW: Final = 0
PROCESS: Final = 1
"""One client ran the source and then the target. Such edges exist only at the strong session levels."""
WR: Final = 2
RW: Final = 3
KINDS: Final = ("ww", "process", "wr", "rw")


class Dependency(NamedTuple):
    """An edge, and the facts that justify it."""

    kind: int
    template: str
    """A sentence about {source}, {target}, {key}, {old}, {new}, and the transactions below."""
    key: Atom
    old: Any
    new: Any = None
    real_time: tuple[int, int] | None = None
    """If the edge holds only because one transaction finished before another began: {earlier} and {later}."""
    writers: tuple[int, int] | None = None
    """If the edge follows from an order of two writers that the reads do not show: {first} and {second}."""


class Graph:
    """Nodes below `size` are transactions, by index. The others are hubs.

    A hub stands for rw edges from each of its predecessors to each of its successors, which could otherwise be
    quadratic in number. No transaction is on both sides of a hub.
    """

    def __init__(self, size: int) -> None:
        self.size = size
        self.successors: list[dict[int, Dependency]] = [{} for _ in range(size)]

    def add(self, source: int, target: int, dependency: Dependency) -> None:
        """Add an edge. Of parallel edges the lowest kind stays, because a cycle through it violates the most levels."""
        edges = self.successors[source]
        if source != target and (target not in edges or dependency.kind < edges[target].kind):
            edges[target] = dependency

    def add_anti_dependencies(self, readers: Iterable[int], writers: Mapping[int, Atom], reason: Dependency) -> None:
        """Add rw edges from the readers of a version to the writers of later values.

        Of readers that are also writers, only the first gets edges. A second one is reported as a lost update.
        """
        sources = dict.fromkeys(readers)
        if not sources or not writers:
            return
        updaters = [reader for reader in sources if reader in writers]
        others = [reader for reader in sources if reader not in writers]
        if len(others) > 1 and len(writers) > 1:
            hub = len(self.successors)
            self.successors.append({})
            for reader in others:
                self.add(reader, hub, reason)
            others = [hub]
        for source in (*updaters[:1], *others):
            for writer, value in writers.items():
                self.add(source, writer, reason._replace(new=value))

    def event_successors(self, event: int) -> list[int]:
        """The graph for snapshot isolation, in which node n has a snapshot event, 2n, and a commit event, 2n + 1.

        It has a cycle exactly if the transactions have one without two consecutive rw edges.
        """
        node, is_commit = divmod(event, 2)
        edges = self.successors[node].items()
        if is_commit:
            return [2 * target for target, dependency in edges if dependency.kind != RW]
        return [event + 1, *(2 * target + (target < self.size) for target, each in edges if each.kind == RW)]


def components[Node](
    nodes: Iterable[Node], successors: Callable[[Node], Iterable[Node]], progress: Progress
) -> Iterator[Sequence[Node]]:
    """Yield the strongly connected components that `nodes` reach, each after all that it leads to (Tarjan)."""
    finished = 1 << 62
    lowest: dict[Node, int] = {}
    unassigned: list[Node] = []
    numbers = itertools.count()
    for root in nodes:
        if root in lowest:
            continue
        lowest[root] = number = next(numbers)
        path = [(root, number, len(unassigned), iter(successors(root)))]
        unassigned.append(root)
        while path:
            node, number, position, following = path[-1]
            for target in following:
                if target not in lowest:
                    lowest[target] = number = next(numbers)
                    path.append((target, number, len(unassigned), iter(successors(target))))
                    unassigned.append(target)
                    break
                if lowest[target] < lowest[node]:
                    lowest[node] = lowest[target]
            else:
                progress.advance()
                path.pop()
                if lowest[node] == number:
                    component = unassigned[position:]
                    del unassigned[position:]
                    for member in component:
                        lowest[member] = finished
                    yield component
                elif lowest[node] < lowest[path[-1][0]]:
                    lowest[path[-1][0]] = lowest[node]
