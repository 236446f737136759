"""The simulator's adapter for an engine: how to build it, check its invariants and trace it."""

import random
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.cluster.reconfiguration import ClusterEngine
from paxoskv.core.engine import Effects, Engine
from paxoskv.core.operations import Operation
from paxoskv.sim.engine.disk import Disk
from paxoskv.sim.engine.parameters import Configuration
from paxoskv.wire import peer

VALUE_BYTES_MAX = 1 << 20

Build = Callable[[int, Disk, ClusterMap, random.Random, Configuration], ClusterEngine[Any]]
"""Builds an engine from (node id, disk, first map, random generator, configuration)."""
State = Callable[[Engine[Any], bytes | None, bytes], object]
"""Returns a replica's state for one key, given (engine, stored record, key)."""


class Watch(Protocol):
    """Observes all nodes and checks cluster-wide invariants. Raises AssertionError on a violation."""

    def started(self, node: int, engine: Engine[Any]) -> None:
        """Called after a node has recovered from its disk."""

    def check_iteration(self, node: int, engine: Engine[Any], effects: Effects[Any]) -> None:
        """Called after an engine iteration, before its effects are executed."""

    def journaled(self, node: int, sequence: int, journal: Sequence[Any]) -> None:
        """Called when a journal row is submitted to the disk."""

    def committed(self, node: int, sequence: int) -> None:
        """Called when all rows up to `sequence` are durable."""


class Specification(Protocol):
    """Compares a run with a reference implementation. The mode's `Watch` passes it the other events."""

    violation: str
    """The first difference, or empty."""
    counts: Counter[str]

    def submitted(self, node: int, operation: Operation) -> None:
        """Called when an operation on one key is queued for a node's engine."""


@dataclass(frozen=True, slots=True)
class Mode:
    """The adapter for one engine type. It is stateful, so each run needs its own."""

    codec: peer.Codec[Any]
    build: Build
    watch: Watch
    state: State
    """A key's state, which is equal on replicas that have converged."""
    content: State
    """Like `state`, but treats a tombstone and a missing key as equal."""
    progress: Callable[[Engine[Any], bytes | None, bytes], int]
    """A number that rises with each write of the key that a replica has received, given the same arguments."""
    guard: Callable[[Engine[Any], bytes | None, bytes], bytes]
    """A key's encoded guard, given the same arguments."""
    is_older: Callable[[Engine[Any], bytes, bytes], bool]
    """Given (engine, key, stored record), whether the engine's in-memory state is older than the record."""
    leads: Callable[[Engine[Any]], bool] | None
    """Whether a node is the leader, or None for a leaderless engine. Used to await the first election and to target
    faults."""
    describe: Callable[[Any], list[dict[str, Any]]]
    """Returns the trace fields of a message."""
    describe_state: Callable[[Engine[Any], bytes], dict[str, Any]]
    """Returns the trace fields of an engine's state for one key."""
    quiet: bool
    """Whether an idle engine has no timer set. False for engines that send heartbeats."""
    describe_node: Callable[[Engine[Any]], dict[str, Any]] = lambda engine: {}
    """Returns the trace fields of an engine's node-wide state."""
    specification: Specification | None = None
    refuses: Callable[[Engine[Any], bytes | None, bytes, list[Any]], bool] = lambda engine, stored, key, states: False
    """Whether a replica's promise makes it refuse the newest of these states, which it lacks."""
    may_lose: Callable[[int, Mapping[int, Engine[Any]], ClusterMap, bytes], bool] = lambda *arguments: True
    """Given (node, running engines, newest map, key), whether the loss of the node's stored row is a single fault."""
    on_damage: Callable[[int, Engine[Any] | None], None] = lambda node, engine: None
    """Called after one of the node's rows has been damaged."""
