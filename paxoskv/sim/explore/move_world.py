"""States of the exhaustive search in which a move is about to finish, and operators try to abort it."""

from collections.abc import Iterator
from functools import lru_cache
from typing import Any

from paxoskv.core.cluster.map import ClusterMap, Member
from paxoskv.core.cluster.quorum import is_majority
from paxoskv.core.system_keys import MAP_KEY
from paxoskv.paxos.ballot import round_of
from paxoskv.paxos.messages import MapStatus, Reads, Versions
from paxoskv.paxos.register import user_view
from paxoskv.sim.explore.canonical import namings
from paxoskv.sim.explore.paxos_world import PaxosWorld
from paxoskv.sim.explore.raft_world import RaftWorld
from paxoskv.sim.explore.world import SETTLE_TICKS, Bounds, Node, Transition, World
from paxoskv.wire import peer


class MoveWorld(World):
    """The steps and checks that both engines share."""

    joint: ClusterMap
    aborts: int
    aborters: tuple[int, ...]
    outcome: ClusterMap | None = None
    """The successor of the joint map, once any node has installed one."""

    def begin_move(self, bounds: Bounds) -> None:
        """Get the joint map chosen, and start the nodes that join."""
        self.aborts = bounds.aborts
        self.aborters = self.first_map.ids
        self.joint = self.first_map.begin_move(map(Member, bounds.move_to), 0)
        self.namings = namings(bounds.size, range(1, bounds.size + 1))
        self.order = self.namings[0]
        self.propose(1, self.joint)
        self.drain()
        for number in range(bounds.nodes + 1, bounds.size + 1):
            self.nodes[number] = Node()
            self._start(number)
            self._meet(number)

    def map_at_start(self, number: int) -> ClusterMap:
        return self.first_map if number in self.first_map.ids else self.joint

    def map_of(self, number: int) -> ClusterMap:
        """Return a node's installed map."""
        node = self.nodes[number]
        if "map" not in node.form:  # The cache saves unpickling the engines that a step has not changed.
            node.form["map"] = node.peek().cluster_map
        installed: ClusterMap = node.form["map"]
        return installed

    def propose(self, number: int, successor: ClusterMap) -> None:
        """Ask a node to get a map chosen."""
        self.nodes[number].engine.propose_map(successor, self.now)
        self.end_iteration(number)

    def passing(self) -> Iterator[Transition]:
        for number in self.aborters:
            if self.aborts and self.map_of(number) == self.joint:

                def abort(after: World, number: int = number) -> None:
                    assert isinstance(after, MoveWorld)
                    after.aborts -= 1
                    after.propose(number, after.joint.abort_move())

                yield Transition(f"an operator asks node {number} to abort the move", abort)

    def check(self) -> None:
        for number in self.nodes:
            if (installed := self.map_of(number)).epoch == self.joint.epoch + 1:
                self.outcome = self.outcome or installed
                assert installed == self.outcome, "(M1) the move has both finished and been aborted"

    def conclude(self) -> None:
        """Let the move end, stop the nodes that it has removed, and check that the rest can choose further maps."""
        self._run_until_epoch(self.joint.epoch + 1)
        assert self.outcome is not None
        for number in [number for number in self.nodes if number not in self.outcome.ids]:
            del self.nodes[number]
            for other, node in self.nodes.items():
                node.engine.peer_lost(number, self.now)
                self.end_iteration(other)
        self._run_until_epoch(self.outcome.epoch + 2, self.outcome.begin_move(self.outcome.members, 0))

    def _run_until_epoch(self, epoch: int, proposal: ClusterMap | None = None) -> None:
        for _ in range(SETTLE_TICKS):
            self.settle()
            self.check()
            if all(self.map_of(number).epoch >= epoch for number in self.nodes):
                return
            if proposal is not None:
                self.propose(min(self.nodes), proposal)
        raise AssertionError(f"no map is chosen for epoch {epoch}")

    def deliver(self, source: int, target: int, frame: bytes) -> None:
        if source in self.nodes and target in self.nodes:
            super().deliver(source, target, frame)

    def operators(self) -> tuple[Any, ...]:
        return self.aborts, b"" if self.outcome is None else self.outcome.encode()


class PaxosMoveWorld(MoveWorld, PaxosWorld):
    """Every new replica has synced, and one node may propose the final map."""

    def __init__(self, bounds: Bounds) -> None:
        super().__init__(bounds)
        self.may_finish = True
        self.begin_move(bounds)
        while not all(node.engine.sync.is_complete for node in self.nodes.values()):
            self.now += 1.0
            for number, node in self.nodes.items():
                node.engine.context.advance(self.now)
                node.engine.sync.tick()
                self.end_iteration(number)
            self.drain()

    def passing(self) -> Iterator[Transition]:
        yield from PaxosWorld.passing(self)
        yield from super().passing()
        for number in self.nodes:
            if self.may_finish and self.map_of(number) == self.joint:

                def finish(after: World, number: int = number) -> None:
                    assert isinstance(after, PaxosMoveWorld)
                    after.may_finish = False
                    after.propose(number, after.joint.finish_move())

                yield Transition(f"node {number} proposes to finish the move", finish)

    def check(self) -> None:
        was_open = self.outcome is None
        super().check()
        if was_open and self.outcome is not None:
            holders = [number for number in self.nodes if self._accepted_map(number) == self.outcome.encode()]
            assert is_majority(self.outcome.ids, holders), "(M13) a map is installed that most of its replicas lack"

    def _accepted_map(self, number: int) -> bytes | None:
        record = self.nodes[number].peek().records.resident.get(MAP_KEY)
        return None if record is None else user_view(record.register)[0]

    def operators(self) -> tuple[Any, ...]:
        return *super().operators(), self.may_finish


class RivalsWorld(PaxosMoveWorld):
    """A smaller search, which finishes with three old replicas.

    The first rival has read the joint map and begun to swap it. Only the second may abort, and its first ballot is
    already the highest. Nodes learn of a map from each other only once the search is quiescent.
    """

    def __init__(self, bounds: Bounds) -> None:
        super().__init__(bounds)
        assert bounds.rivals is not None
        finisher, aborter = bounds.rivals
        self.may_finish, self.aborters = False, (aborter,)
        self.propose(finisher, self.joint.finish_move())
        while reads := [each for each in self.frames if _has_only(each[2], (Reads, Versions))]:
            self.frames.remove(reads[0])
            self.deliver(*reads[0])
        promised = max(node.peek().records.resident[MAP_KEY].promised for node in self.nodes.values())
        self.nodes[aborter].engine.mover.abort._round = round_of(promised)

    def prune(self) -> None:
        self.frames = [each for each in self.frames if not _has_only(each[2], (MapStatus,))]
        super().prune()


@lru_cache(maxsize=100_000)
def _has_only(frame: bytes, kinds: tuple[type, ...]) -> bool:
    return all(isinstance(PaxosWorld.codec.decode(message), kinds) for message in peer.open_frame(frame)[1])


class RaftMoveWorld(MoveWorld, RaftWorld):
    """Node 1 leads, and has just appended the joint entry."""

    def __init__(self, bounds: Bounds) -> None:
        super().__init__(bounds)
        self.begin_move(bounds)
        while not self.nodes[1].engine.context.voters.is_joint:
            if self.frames:
                self.deliver(*self.frames.pop(0))
            elif waiting := [number for number, node in self.nodes.items() if node.queued]:
                self.commit(waiting[0])
            else:
                self.beat(1)

    def passing(self) -> Iterator[Transition]:
        yield from RaftWorld.passing(self)
        yield from super().passing()
