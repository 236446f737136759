"""Canonical form of explored states: states that behave identically get the same digest.

This module is engine-independent. `sim.explore.paxos_canonical` and `sim.explore.raft_canonical` handle each engine's
fields.
"""

import hashlib
import itertools
import marshal
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Collection, Iterable, Mapping
from types import MethodType
from typing import Any, Final

from msgspec.structs import astuple

from paxoskv.core.results import Result

_ATOMS: Final = frozenset((int, bytes, bool, float, str, type(None)))

# Symmetry reduction permutes at most three nodes, which gives six permutations.
_FREE_MAX: Final = 3

Naming = tuple[int, ...]
"""A permutation of node ids, indexed by node id. 0 means "no node" and maps to itself."""


def namings(nodes: int, fixed: Collection[int] = ()) -> tuple[Naming, ...]:
    """Return permutations of nodes 1 to `nodes` that leave `fixed` in place, starting with the identity.

    Their number is capped because every state is canonicalized once per permutation.
    """
    free = [number for number in range(1, nodes + 1) if number not in fixed][:_FREE_MAX]
    found = []
    for permuted in itertools.permutations(free):
        names = list(range(nodes + 1))
        for number, name in zip(free, permuted, strict=True):
            names[number] = name
        found.append(tuple(names))
    return tuple(found)


class Walk(ABC):
    """Traverses an engine's object graph, visiting each object once and permuting node ids by `names`."""

    def __init__(self, names: Naming) -> None:
        self.names = names
        self._visited: dict[int, int] = {}

    @abstractmethod
    def attributes(self, kind: type, value: Any) -> Iterable[Any]:
        """Return an object's canonical attributes, in an order independent of how the state was reached."""

    @abstractmethod
    def mapping(self, value: dict[Any, Any]) -> Any:
        """Return the canonical form of a dictionary."""

    def by_node(self, value: dict[int, Any]) -> Any:
        """Return the canonical form of a dictionary keyed by node id."""
        names = self.names
        return tuple([(names[node], self.of(value[node])) for node in sorted(value, key=names.__getitem__)])

    def nodes(self, value: Iterable[int]) -> Any:
        """Return the canonical form of a set of node ids."""
        return tuple(sorted([self.names[node] for node in value]))

    def bits(self, value: int) -> Any:
        """Return the canonical form of a bitmask of node ids."""
        return self.nodes([node for node in range(len(self.names)) if value >> node & 1])

    def of(self, value: Any) -> Any:
        """Return the canonical form of any value, suitable for `digest`."""
        kind = type(value)
        if kind in _ATOMS:
            return value
        if kind is dict:
            return self.mapping(value)
        if isinstance(value, tuple | list | deque):
            return tuple([self.of(item) for item in value])
        if kind is Result:
            return astuple(value)
        if isinstance(value, set | frozenset):
            return tuple(sorted(value))
        if kind is MethodType:
            return None
        visited = self._visited.get(id(value))
        if visited is not None:
            return b"again", visited
        self._visited[id(value)] = len(self._visited)
        return (kind.__name__, *self.attributes(kind, value))


def attribute_names(kind: type, value: Any, ignored: Mapping[type, str]) -> list[str]:
    """Return the sorted attribute names of `value`, an instance of `kind`, without the ignored ones.

    `ignored` has the names for a class and its subclasses, separated by spaces. Each must exist.
    """
    names = {name for parent in kind.__mro__ for name in getattr(parent, "__slots__", ())} or set(value.__dict__)
    omitted = {name for parent in kind.__mro__ for name in ignored.get(parent, "").split()}
    if unknown := omitted - names:
        raise ValueError(f"{kind.__name__} has no attributes {sorted(unknown)} to ignore")
    return sorted(names - omitted)


def history(events: Iterable[tuple[int, Any]]) -> tuple[Any, ...]:
    """Return the canonical form of a history. Order is irrelevant among adjacent calls and among adjacent returns."""
    runs: list[list[Any]] = []
    last: bool | None = None
    for number, result in events:
        if (result is None) != last:
            last = result is None
            runs.append([])
        runs[-1].append((number, *(() if result is None else astuple(result))))
    return tuple([tuple(sorted(run, key=lambda event: event[0])) for run in runs])


def digest(found: Any) -> bytes:
    """Hash a canonical form, which consists of nested tuples and scalars."""
    return hashlib.blake2b(marshal.dumps(found, 2), digest_size=16).digest()
