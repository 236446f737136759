"""States of the leaderless engine's exhaustive search."""

from collections.abc import Collection, Iterator
from typing import Any, ClassVar, Final

from paxoskv.core import features, operations
from paxoskv.core.limits import Capacity
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos import describe
from paxoskv.paxos.context import Timing
from paxoskv.paxos.engine import PaxosEngine
from paxoskv.paxos.register import descends, is_tombstone
from paxoskv.sim.explore import paxos_canonical
from paxoskv.sim.explore.world import FIRST, HELD, SETTLE_TICKS, Bounds, Ignored, Transition, World
from paxoskv.wire import paxos, peer

_TICK_S: Final = 0.25


class PaxosWorld(World):
    """One state of a Paxos cluster."""

    codec: ClassVar[peer.Codec[Any]] = paxos.CODEC

    def __init__(self, bounds: Bounds) -> None:
        self._take_over = bounds.take_over
        self._keys = bounds.keys
        super().__init__(bounds)
        if bounds.take_over:
            self.drain()
        if bounds.crowded:
            # Negative numbers keep these writes apart from the explored operations.
            for index, key in enumerate(bounds.keys):
                self.submit(1, ~index, (operations.PUT, key, HELD, None))
                self.drain()

    def build(self, number: int) -> PaxosEngine:
        engine = PaxosEngine(
            number,
            self.nodes[number].incarnation,
            self.map_at_start(number),
            FIRST,
            timing=Timing(forget_s=0.0),
            capacity=Capacity(tombstones=1),
            stored=0,
        )
        engine.counters = engine.service.counters = Ignored()
        engine.proposer.counters = Ignored()
        engine.reader.counters = engine.reader.repair.counters = Ignored()
        engine.handoff.counters = Ignored()
        return engine

    def _start(self, number: int) -> None:
        super()._start(number)
        if self._take_over:
            engine = self.nodes[number].engine
            engine.use_features(features.ALL)
            engine.proposer.take_overs.reserve_beyond(ballots.round_of(engine.acceptor.promise_floor))

    def end_iteration(self, number: int) -> None:
        super().end_iteration(number)
        assert not self.nodes[number].engine.acceptor.conflicts, "(A3) a step conflicts with a stored one"

    def crash(self, number: int, keeping: int) -> None:
        # Announcements may be lost, and a peer that has one would never test the restarted node's promise floor.
        for node in self.nodes.values():
            node.engine.proposer.take_overs.peer_reservations.clear()
        super().crash(number, keeping)

    @staticmethod
    def fixed(bounds: Bounds) -> Collection[int]:
        if bounds.forgets or any(request[0] == operations.GET for _, request in bounds.operations):
            # Nodes are not interchangeable here: only a key's home collects its tombstone, and a reader always fetches
            # from the first candidate.
            return range(1, bounds.nodes + 1)
        asked = {node for node, _ in bounds.operations}
        return asked | {1} if bounds.crowded else asked

    def passing(self) -> Iterator[Transition]:
        if self.ticks:

            def tick(after: World) -> None:
                assert isinstance(after, PaxosWorld)
                after.ticks -= 1
                after.tick()

            yield Transition("time passes", tick)

        if self.forgets:
            for number, node in self.nodes.items():
                yield from self._forgetting(number, node.peek())

    def _forgetting(self, number: int, engine: PaxosEngine) -> Iterator[Transition]:
        """Yield a step for each tombstone that this node, as its home, could collect."""
        for key, record in engine.records.resident.items():
            if is_tombstone(record.register) and engine.context.placement.home(key) == number:

                def forget(after: World, key: bytes = key, version: int = record.accepted) -> None:
                    after.forgets -= 1
                    forgetting = after.nodes[number].engine.tombstone_gc
                    forgetting.offer(key, version)
                    forgetting.tick()
                    after.end_iteration(number)

                yield Transition(f"node {number} has {key!r} forgotten", forget)

    def tick(self) -> None:
        """Advance time on all nodes far enough for timeouts to fire."""
        self.now += _TICK_S
        for number, node in self.nodes.items():
            node.engine.tick(self.now)
            self.end_iteration(number)

    def conclude(self) -> None:
        """Check the protocol's invariant before settling, because a repair could overwrite the vote that breaks it."""
        for key in self._keys:
            durable = [node.peek().acceptor.store.read([key], use=False) for node in self.nodes.values()]
            votes = [(version, register) for [version], [register] in durable if version]
            for chosen in votes:
                if 2 * votes.count(chosen) > len(self.nodes):
                    is_kept = all(descends(register, chosen[1]) for version, register in votes if version > chosen[0])
                    assert is_kept, "a vote above a chosen version does not descend from it"
        super().conclude()

    def settle(self) -> None:
        for _ in range(SETTLE_TICKS):
            self.drain()
            if all(node.engine.deadline() is None for node in self.nodes.values()):
                return
            self.tick()
        raise AssertionError("somebody waits for what will not come")

    def prune(self) -> None:
        paxos_canonical.prune(self)

    def identity(self) -> bytes:
        return paxos_canonical.identity(self)

    def form(self, number: int) -> object:
        return paxos_canonical.find_form(self, number).told

    def describe(self, message: Any) -> list[dict[str, Any]]:
        return describe.message(message)
