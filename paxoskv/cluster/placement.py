"""Placement: each key's replicas, quorum size and preferred coordinator."""

import zlib
from typing import NamedTuple, Protocol


class ReplicaSet(NamedTuple):
    """The nodes that replicate a group of keys, ascending, and their quorum size."""

    nodes: tuple[int, ...]
    quorum: int


class Placement(Protocol):
    """Maps keys to replicas. Equal replica sets are the same object, so callers may group by identity."""

    def replicas(self, key: bytes) -> ReplicaSet: ...

    def home(self, key: bytes) -> int:
        """Return the key's preferred coordinator. All nodes compute the same one."""
        ...


def home_index(key: bytes, nodes: int) -> int:
    """Return the index of the key's preferred coordinator among `nodes` sorted nodes."""
    return zlib.crc32(key) % nodes


class FullReplication:
    """All nodes vote on every key; a majority is a quorum."""

    def __init__(self, nodes: tuple[int, ...]) -> None:
        self._all = ReplicaSet(tuple(sorted(nodes)), len(nodes) // 2 + 1)

    def replicas(self, key: bytes) -> ReplicaSet:
        return self._all

    def home(self, key: bytes) -> int:
        nodes = self._all.nodes
        return nodes[home_index(key, len(nodes))]
