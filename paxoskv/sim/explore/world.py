"""One state of the model checker: a cluster's engines and disks, and the frames in flight.

`sim.explore.paxos_world` and `sim.explore.raft_world` supply the engine-specific parts.
"""

import copy
import pickle
import random
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Hashable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, Final, NamedTuple, cast

import msgpack

from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.engine import Engine
from paxoskv.core.operations import Operation
from paxoskv.core.results import Result
from paxoskv.sim.engine.mode import Watch
from paxoskv.sim.explore.canonical import Naming, namings
from paxoskv.sim.workload import Request
from paxoskv.wire import peer

_CLUSTER: Final = "explored"
_FRAME_BYTES_MAX: Final = 1 << 20
_DEADLINE_S: Final = 1e6
_OUTCOMES_MAX: Final = 50_000
SETTLE_TICKS: Final = 200
HELD: Final = b"0"


@dataclass(frozen=True, slots=True)
class Bounds:
    """The bounds of a search. `operations` lists (node, request) pairs, which each node receives in order."""

    operations: tuple[tuple[int, Request], ...]
    nodes: int = 3
    losses: int = 0
    duplicates: int = 0
    crashes: int = 0
    interrupt_first: bool = False
    """Crash only the node of the first operation, once it has that operation. The others wait for the last crash."""
    ticks: int = 0
    """Maximum clock advances. Each one expires all timers (Paxos) or lasts one heartbeat interval (Raft)."""
    forgets: int = 0
    """Paxos: maximum number of tombstone collections that a key's preferred coordinator may start."""
    crowded: bool = False
    """Paxos: start from a state in which node 1 has written HELD to every key and owns it."""
    take_over: bool = False
    """Paxos: enable one-round take-overs. Each node reserves ballots as it starts, so its first write can be one."""
    slow_disks: bool = False
    """Make each disk commit a separate step. Otherwise rows are durable at the end of their engine iteration."""
    states_max: int = 200_000
    mode: str = "paxos"
    timeouts: int = 0
    """Raft: maximum number of election timeouts."""
    reduced: bool = True
    """Prune deliveries whose only effect is to consume the frame."""
    symmetric: bool = True
    """Symmetry reduction: merge states that differ only by a permutation of the nodes without clients."""
    begin: str = "elected"
    """Raft: the initial state, one of `sim.explore.raft_world.BEGINNINGS`."""
    move_to: tuple[int, ...] = ()
    """Start near the end of a move to these members. The ids of those that join continue from `nodes`."""
    aborts: int = 1
    """With `move_to`: maximum number of requests to abort the move."""
    rivals: tuple[int, int] | None = None
    """Paxos, with `move_to`: search only the race of these two nodes' ballots. See `move_world.RivalsWorld`."""

    @property
    def size(self) -> int:
        """The number of nodes, including those that join."""
        return max((self.nodes, *self.move_to))

    @property
    def keys(self) -> list[bytes]:
        """The keys that the operations use, sorted."""
        return sorted({request[1] for _, request in self.operations})


class Ignored(dict[str, int]):
    """Counters that discard updates, so that statistics do not distinguish states.

    No disk is damaged here, so counting a conflict is a violation.
    """

    def __getitem__(self, name: str) -> int:
        return 0

    def __setitem__(self, name: str, value: int) -> None:
        assert name != "conflicting_messages", "a message conflicts with its receiver's state"


class _First:
    """A stateless stand-in for `random.Random` that picks the minimum, or the first node under a permutation."""

    def __init__(self, names: Naming | None = None) -> None:
        self._names = names

    def uniform(self, least: float, most: float) -> float:
        return least

    def choice(self, among: Sequence[int]) -> int:
        return among[0] if self._names is None else min(among, key=self._names.__getitem__)


FIRST: Final = cast(random.Random, _First())


class Node:
    """An engine and its disk. Copies share the pickled engine and unpickle it on first use."""

    __slots__ = ("_engine", "_packed", "form", "incarnation", "queued", "rows", "seen")

    def __init__(self) -> None:
        self.incarnation = 0
        self.rows: tuple[bytes, ...] = ()
        self.queued: tuple[tuple[int, bytes], ...] = ()
        self.seen: dict[int, int] = {}
        self.form: dict[Hashable, Any] = {}
        """Cache of the engine's canonical form under each node permutation."""
        self._engine: Any = None
        self._packed = b""

    @property
    def engine(self) -> Any:
        """The engine, for modification. Access invalidates the cached pickle and canonical forms."""
        engine = self.peek()
        self.form, self._packed = {}, b""
        return engine

    @engine.setter
    def engine(self, engine: Engine[Any]) -> None:
        self.form, self._packed = {}, b""
        self._engine = engine

    def peek(self) -> Any:
        """Return the engine for read-only use."""
        if self._engine is None:
            self._engine = pickle.loads(self._packed)
        return self._engine

    def pack(self) -> bytes:
        """Return the pickled engine."""
        if not self._packed:
            self._packed = pickle.dumps(self._engine, protocol=5)
        return self._packed

    def seal(self) -> None:
        """Freeze the node and keep only the pickled engine. Further changes require a copy."""
        self.pack()
        self._engine = None

    def copy(self) -> Node:
        """Return a copy that shares the cache of canonical forms until either engine changes."""
        node = Node()
        node.incarnation, node.rows, node.queued = self.incarnation, self.rows, self.queued
        node.seen, node.form, node._packed = self.seen.copy(), self.form, self.pack()
        return node


Act = Callable[["World"], None]


class Transition(NamedTuple):
    """One enabled transition."""

    text: str
    act: Act
    """Applies the transition to a copy of the state."""
    target: int = 0
    """The receiving node if the step only delivers a frame, otherwise 0."""


class _Outcome(NamedTuple):
    """The memoized result of a step at one node."""

    node: Node
    rows: tuple[bytes, ...]
    """Journal rows added by the step. `frames` and `events` also hold only additions."""
    frames: list[tuple[int, int, bytes]]
    events: list[tuple[int, Result | None]]
    past: bytes


class World(ABC):
    """One state of the whole cluster."""

    codec: ClassVar[peer.Codec[Any]]

    def __init__(self, bounds: Bounds) -> None:
        self.now = 1.0
        self.nodes = {number: Node() for number in range(1, bounds.nodes + 1)}
        self.first_map = ClusterMap.of(self.nodes)
        self.frames: list[tuple[int, int, bytes]] = []
        self.next: dict[int, int] = {}
        """Number of operations submitted so far, by node."""
        self.losses = bounds.losses
        self.duplicates = bounds.duplicates
        self.crashes = bounds.crashes
        self.ticks = bounds.ticks
        self.timeouts = bounds.timeouts
        self.forgets = bounds.forgets
        self.events: list[tuple[int, Result | None]] = []
        """The history as (operation number, result) pairs. A result of None marks an invocation."""
        self.slow_disks = bounds.slow_disks
        all_nodes = range(1, bounds.nodes + 1)
        self.namings = namings(bounds.nodes, self.fixed(bounds) if bounds.symmetric else all_nodes)
        """The node permutations under which states are equivalent."""
        self.order = self.namings[0]
        """The permutation that orders the nodes when one step involves several of them."""
        self._outcomes: dict[Hashable, _Outcome] = {}
        """Memoized single-node steps, shared by all copies."""
        for number in self.nodes:
            self._start(number)
        for number in self.nodes:
            self._meet(number)

    def copy(self) -> World:
        """Return an independent copy of a sealed state."""
        world = copy.copy(self)
        world.nodes = {number: node.copy() for number, node in self.nodes.items()}
        world.frames, world.next, world.events = self.frames.copy(), self.next.copy(), self.events.copy()
        return world

    def seal(self) -> None:
        """Freeze the state. Further changes require a copy."""
        for node in self.nodes.values():
            node.seal()

    # Engine-specific behaviour.

    @staticmethod
    @abstractmethod
    def fixed(bounds: Bounds) -> Collection[int]:
        """Return the nodes excluded from symmetry reduction, which must include all nodes with clients."""

    @abstractmethod
    def build(self, number: int) -> Engine[Any]:
        """Build a node's engine, before recovery."""

    @abstractmethod
    def passing(self) -> Iterator[Transition]:
        """Yield the enabled transitions that advance time."""

    @abstractmethod
    def settle(self) -> None:
        """Deliver, commit and retry until no operation is pending.

        Raises AssertionError if an operation cannot complete.
        """

    @abstractmethod
    def prune(self) -> None:
        """Remove the frames that their recipients would ignore."""

    @abstractmethod
    def identity(self) -> bytes:
        """Return a digest that is equal for equivalent states."""

    @abstractmethod
    def form(self, number: int) -> object:
        """Return the canonical form of one node's engine."""

    def is_noop_delivery(self, before: World, target: int) -> bool:
        """Whether delivering a frame to `target` in state `before` only consumed the frame."""
        node, then = self.nodes[target], before.nodes[target]
        return (
            len(self.frames) == len(before.frames) - 1
            and len(self.events) == len(before.events)
            and node.rows == then.rows
            and node.queued == then.queued
            and node.seen == then.seen
            and self.form(target) == before.form(target)
        )

    @abstractmethod
    def describe(self, message: Any) -> list[dict[str, Any]]:
        """Return the trace fields of a message."""

    @property
    def watch(self) -> Watch | None:
        """The checker of cluster-wide invariants, if any."""
        return None

    def map_at_start(self, number: int) -> ClusterMap:
        """Return the map with which a node first started."""
        return self.first_map

    def check(self) -> None:  # noqa: B027
        """Assert the invariants that span nodes, after each step."""

    def conclude(self) -> None:
        """Bring a quiescent state to the point where the final reads begin."""
        self.settle()

    def operators(self) -> tuple[Any, ...]:
        """Return the part of the state that concerns a move, for `identity`."""
        return ()

    def past(self) -> bytes:
        """Serialize the invariant checker's state."""
        return b""

    def recall(self, past: bytes) -> None:
        """Restore the invariant checker's state from a result of `past`."""
        assert not past

    # Transitions.

    def at(self, number: int, act: Callable[..., None], *arguments: Hashable) -> None:
        """Apply `act(self, *arguments)`, which must affect only node `number`.

        The result is memoized. The cluster's state space is the product of much smaller per-node spaces, so the same
        step on the same node state recurs often.
        """
        node = self.nodes[number]
        state = (node.pack(), node.incarnation, node.queued, tuple(node.seen.items()))
        memo_key = (state, self.now, self.order, self.past(), act, arguments)
        known = self._outcomes.get(memo_key)
        if known is None:
            rows, frames, events = len(node.rows), len(self.frames), len(self.events)
            act(self, *arguments)
            if len(self._outcomes) >= _OUTCOMES_MAX:
                self._outcomes.clear()
            self._outcomes[memo_key] = _Outcome(
                node.copy(), node.rows[rows:], self.frames[frames:], self.events[events:], self.past()
            )
            return
        self.nodes[number] = known.node.copy()
        self.nodes[number].rows = node.rows + known.rows
        self.frames += known.frames
        self.events += known.events
        self.recall(known.past)

    def _start(self, number: int) -> None:
        node = self.nodes[number]
        node.incarnation += 1
        engine = self.build(number)
        for row in node.rows:
            decode = self.codec.decode
            assert not engine.recover([decode(encoded) for encoded in msgpack.unpackb(row, use_list=False)])
        node.seen = {}
        node.engine = engine
        if self.watch is not None:
            self.watch.started(number, engine)

    def _meet(self, number: int) -> None:
        """Connect a node to all its peers."""
        node = self.nodes[number]
        for other, peer_node in self.nodes.items():
            if other != number:
                self.introduce(number, other, peer_node.incarnation)
                self.introduce(other, number, node.incarnation)
                self.end_iteration(other)
        self.end_iteration(number)

    def introduce(self, number: int, other: int, incarnation: int) -> None:
        """Tell node `number` the incarnation of node `other`."""
        node = self.nodes[number]
        if node.seen.get(other) != incarnation:
            node.seen[other] = incarnation
            node.engine.peer_up(other, incarnation, self.now)

    def end_iteration(self, number: int) -> None:
        """Execute the engine's pending effects."""
        node = self.nodes[number]
        engine = node.engine
        while True:
            effects = engine.take_effects()
            if self.watch is not None:
                self.watch.check_iteration(number, engine, effects)
                if effects.journal:
                    self.watch.journaled(number, effects.sequence, effects.journal)
            for target in sorted(effects.sends, key=self.order.__getitem__):
                messages = effects.sends[target]
                header = peer.Header(_CLUSTER, 1, number, node.incarnation, node.seen.get(target, 0))
                encoded = [self.codec.encode(message) for message in messages]
                self.frames += [
                    (number, target, frame) for frame in peer.pack_frames(header, encoded, _FRAME_BYTES_MAX)
                ]
            for operation, result in effects.answers:
                reply = operation.reply
                assert isinstance(reply, int)
                self.events.append((reply, result))
            if effects.journal:
                row: bytes = msgpack.packb([self.codec.encode(message) for message in effects.journal])
                node.queued = (*node.queued, (effects.sequence, row))
            for scan in effects.scans:
                engine.scanned(scan.number, (), None, self.now)  # Without checkpoints, storage has no records.
            if effects.journal and not self.slow_disks:
                self.commit_row(number)
            elif not effects.scans:
                return

    def commit_row(self, number: int) -> None:
        """Make the node's oldest queued row durable."""
        node = self.nodes[number]
        (sequence, row), *rest = node.queued
        node.queued = tuple(rest)
        node.rows = (*node.rows, row)
        if self.watch is not None:
            self.watch.committed(number, sequence)
        node.engine.committed(sequence, self.now)

    def commit(self, number: int) -> None:
        """Commit the node's oldest queued row and execute the resulting effects."""
        self.commit_row(number)
        self.end_iteration(number)

    def deliver(self, source: int, target: int, frame: bytes) -> None:
        """Deliver a frame unless its incarnations are stale."""
        node = self.nodes[target]
        header, encoded = peer.open_frame(frame)
        if header.recipient_incarnation != node.incarnation or node.seen.get(source, 0) > header.incarnation:
            return
        self.introduce(target, source, header.incarnation)
        node.engine.receive(source, [self.codec.decode(message) for message in encoded], self.now)
        self.end_iteration(target)

    def submit(self, node: int, number: int, request: Request) -> None:
        """Submit a client request to a node."""
        kind, key, argument, condition = request
        self.events.append((number, None))
        operation = Operation(kind, key, argument, condition, _DEADLINE_S, reply=number)
        self.nodes[node].engine.submit([operation], self.now)
        self.end_iteration(node)

    def crash(self, number: int, keeping: int) -> None:
        """Crash and restart a node. The first `keeping` uncommitted rows survive."""
        node = self.nodes[number]
        if keeping:
            node.rows += tuple([row for _, row in node.queued[:keeping]])
            if self.watch is not None:
                self.watch.committed(number, node.queued[keeping - 1][0])
        node.queued = ()
        for other in self.nodes.values():
            if other is not node:
                other.engine.peer_lost(number, self.now)
        self._start(number)
        self._meet(number)

    def call(self, names: Naming) -> None:
        """Order the nodes by the permutation `names` in all later steps that involve several nodes."""
        self.order = names
        self.frames.sort(key=lambda frame: (names[frame[0]], names[frame[1]]))
        self.nodes = {number: self.nodes[number] for number in sorted(self.nodes, key=names.__getitem__)}
        for node in self.nodes.values():
            node.engine.context.rng = cast(random.Random, _First(names))

    def drain(self) -> None:
        """Deliver frames and commit rows until none are in flight."""
        busy = True
        while busy:
            busy = False
            while self.frames:
                self.deliver(*self.frames.pop(0))
                busy = True
            for number, node in self.nodes.items():
                while node.queued:
                    self.commit(number)
                    busy = True
