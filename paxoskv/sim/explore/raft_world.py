"""Raft states and transitions for the exhaustive search, checked against the paper's five safety properties.

Time advances only in explicit steps. Each fires one node's timer while the other nodes have not yet checked theirs, so
time determines only the order of events. Each entry is sent in its own message, so any log prefix can be delivered.
"""

import pickle
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Any, ClassVar, Final

from paxoskv.core import operations
from paxoskv.core.limits import Flow
from paxoskv.raft import describe
from paxoskv.raft.context import Timing
from paxoskv.raft.engine import RaftEngine
from paxoskv.sim.engine.raft_invariants import Properties
from paxoskv.sim.explore import raft_canonical
from paxoskv.sim.explore.world import FIRST, SETTLE_TICKS, Bounds, Ignored, Transition, World
from paxoskv.wire import peer, raft

HEARTBEAT_S: Final = 1.0
ELECTION_S: Final = 4.0
# Stall and lag detection are disabled because the search does not model durations.
_TIMING: Final = Timing(
    heartbeat_s=HEARTBEAT_S,
    election_s=ELECTION_S,
    resend_s=ELECTION_S,
    resend_large_s=ELECTION_S,
    transit_s_max=0.0,
    disk_timeout_s=1e9,
    lag_s=float("inf"),
)
_FLOW: Final = Flow(append_bytes=1)


class RaftWorld(World):
    """One state of a Raft cluster."""

    codec: ClassVar[peer.Codec[Any]] = raft.CODEC

    def __init__(self, bounds: Bounds) -> None:
        self._properties: Properties | None = Properties()
        self._packed = b""
        super().__init__(bounds)
        BEGINNINGS[bounds.begin](self)

    @property
    def watch(self) -> Properties:
        if self._properties is None:
            self._properties = pickle.loads(self._packed)
        assert self._properties is not None
        self._packed = b""
        return self._properties

    def past(self) -> bytes:
        if not self._packed:
            self._packed = pickle.dumps(self._properties, protocol=5)
        return self._packed

    def recall(self, past: bytes) -> None:
        self._properties, self._packed = None, past

    def seal(self) -> None:
        super().seal()
        self.recall(self.past())

    # Transitions.

    def build(self, number: int) -> RaftEngine:
        engine = RaftEngine(
            number,
            self.nodes[number].incarnation,
            self.map_at_start(number),
            FIRST,
            timing=_TIMING,
            flow=_FLOW,
            stored=0,
        )
        engine._counters = Ignored()
        engine.follower.counters = Ignored()
        engine.election.counters = Ignored()
        engine.origin.counters = Ignored()
        # The first tick starts the election timer.
        engine.tick(self.now)
        return engine

    @staticmethod
    def fixed(bounds: Bounds) -> Collection[int]:
        return {node for node, _ in bounds.operations} | _PAST_LEADERS[bounds.begin]

    def passing(self) -> Iterator[Transition]:
        for number in self.nodes:
            if self.timeouts:

                def expire(after: World, number: int = number) -> None:
                    assert isinstance(after, RaftWorld)
                    after.timeouts -= 1
                    after.expire(number)

                yield Transition(f"node {number}'s election time-out passes", expire)
            if self.ticks and self._engine(number).leader is not None:

                def beat(after: World, number: int = number) -> None:
                    assert isinstance(after, RaftWorld)
                    after.ticks -= 1
                    after.beat(number)

                yield Transition(f"node {number}'s heartbeat is due", beat)

    def _engine(self, number: int) -> RaftEngine:
        """Return a node's engine for read-only use."""
        engine = self.nodes[number].peek()
        assert isinstance(engine, RaftEngine)
        return engine

    def expire(self, number: int) -> None:
        """Advance time by an election timeout and fire this node's timer."""
        self._advance_time(ELECTION_S, number)

    def beat(self, number: int) -> None:
        """Advance time by a heartbeat interval and fire this node's timer."""
        self._advance_time(HEARTBEAT_S, number)

    def _advance_time(self, seconds: float, number: int) -> None:
        self.now += seconds
        for node in self.nodes.values():
            # Advance every clock so that no node detects a process pause.
            node.engine.context.advance(self.now)
        self.nodes[number].engine.tick(self.now)
        self.end_iteration(number)

    def settle(self) -> None:
        for passed in range(SETTLE_TICKS):
            self.drain()
            if self._is_quiescent():
                return
            # Fire timers round-robin to avoid endless split votes, which real nodes avoid by randomization.
            for number in self.nodes:
                if self._engine(number).leader is not None:
                    self.beat(number)
            self.beat(list(self.nodes)[passed % len(self.nodes)])
        raise AssertionError("liveness violation: the cluster did not converge")

    def _is_quiescent(self) -> bool:
        """Whether there is a leader, all nodes have applied its log and no client is waiting."""
        engines = [self._engine(number) for number in self.nodes]
        leading = max(engines, key=lambda engine: (engine.leader is not None, engine.election.term))
        last = leading.log.last_index
        engines = [engine for engine in engines if engine.node in leading.cluster_map.ids]
        return (
            leading.leader is not None
            and leading.context.is_member
            and all(
                engine.election.term == leading.election.term
                and engine.machine.applied == engine.log.last_index == last
                and not engine.context.in_flight
                for engine in engines
            )
        )

    def prune(self) -> None:
        raft_canonical.prune(self)

    def identity(self) -> bytes:
        return raft_canonical.identity(self)

    def form(self, number: int) -> object:
        return raft_canonical.find_form(self, number)

    def describe(self, message: Any) -> list[dict[str, Any]]:
        return describe.message(message)

    # Initial states.

    def elect(self, number: int, voters: Iterable[int]) -> None:
        """Elect a node with the given voters, leaving only its first messages as leader in flight."""
        self.frames.clear()
        self.expire(number)
        reached = {number, *voters}
        before = 0
        while self._engine(number).leader is None:
            source, target, frame = self.frames.pop(0)
            before = len(self.frames)
            if {source, target} <= reached:
                self.deliver(source, target, frame)
            for each in self.nodes:
                while self.nodes[each].queued:
                    if self._engine(number).leader is None:
                        before = len(self.frames)
                    self.commit(each)
        self.frames = [frame for frame in self.frames[before:] if frame[0] == number]

    def drop_and_commit(self) -> None:
        """Complete all disk writes and drop all messages."""
        for number, node in self.nodes.items():
            while node.queued:
                self.commit(number)
        self.frames.clear()


def _cold(world: RaftWorld) -> None:
    """There is no leader and every log is empty."""
    world.drain()


def _elected(world: RaftWorld) -> None:
    """Node 1 leads term 1, and all nodes have its first entry."""
    world.elect(1, world.nodes)
    world.drain()


def _earlier_term(world: RaftWorld) -> None:
    """Figure 3.7 (c) of the dissertation, with three nodes.

    Node 1 led term 1 and has an unreplicated entry at index 2. Node 3 won term 2, wrote a different unreplicated entry
    there and restarted. Node 1 has won term 3 with node 2's vote, but has not yet replicated to it.
    """
    _elected(world)
    # This write is not part of the client history.
    world.submit(1, -1, (operations.PUT, b"earlier", b"term", None))
    world.events.clear()
    world.drop_and_commit()
    world.elect(3, (2,))
    world.drop_and_commit()
    world.crash(3, 0)
    world.expire(1)
    world.expire(1)
    while world.frames:
        source, target, frame = world.frames.pop(0)
        if {source, target} == {1, 2}:
            world.deliver(source, target, frame)
    world.elect(1, (2, 3))
    world.frames = [frame for frame in world.frames if frame[1] == 2]


_PAST_LEADERS: Final = {"cold": set[int](), "elected": {1}, "earlier-term": {1, 3}}
"""Past leaders in each initial state. The checker remembers them, so their ids are not permuted."""

BEGINNINGS: Final[dict[str, Callable[[RaftWorld], None]]] = {
    "cold": _cold,
    "elected": _elected,
    "earlier-term": _earlier_term,
}
