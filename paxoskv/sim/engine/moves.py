"""Online membership changes in a simulated cluster. This plays the operators; the engines carry out each move."""

import random
from collections.abc import Callable
from math import inf
from typing import Final

from paxoskv.core.cluster.map import ClusterMap, Member
from paxoskv.sim.engine.members import Members
from paxoskv.sim.engine.parameters import Configuration
from paxoskv.sim.engine.replica import Replica
from paxoskv.sim.engine.timeline import Timeline

_NODES_MAX: Final = 7
_SHARD_REPLICAS: Final = 3
_POLL_S: Final = 0.02
_ABORT_SHARE: Final = 0.2
_ATTEMPTS_MAX: Final = 20
_LOSS_SHARE: Final = 0.25
_ABORT_INTERVAL_S: Final = 0.1
# How long the operator tries to abort before restoring joiners on which the move may have finished.
_PATIENCE_S: Final = 1.0


class Moves:
    """Proposes random changes, starts the nodes that join, and stops those that have left."""

    def __init__(self, timeline: Timeline, members: Members, configuration: Configuration) -> None:
        self.marks = {"moves begun": 0, "moves finished": 0, "moves aborted": 0, "lost joiners removed": 0}
        self.enabled = True
        self.admit_map: Callable[[ClusterMap], bool] = lambda successor: True
        """Called with the map of a move that is about to be proposed. Returns whether it may be."""
        self._timeline = timeline
        self._members = members
        self._changes_replicas = configuration.mode == "paxos"
        self._returning_share = configuration.returning_slots
        self._rng = random.Random(f"{configuration.seed} operators")
        self._loss_rng = random.Random(f"{configuration.seed} lost joiners")
        self._maps: dict[int, ClusterMap] = {}
        self._lost: list[Replica] = []
        """The joiners of the current move, if they have been lost."""

    def request(self, node: int) -> None:
        """Ask a node for a change. If a move is in progress, either abort it or wait for it."""
        self._attempt(node, self._rng.random() < _ABORT_SHARE, _ATTEMPTS_MAX)

    def _attempt(self, node: int, aborts: bool, attempts: int) -> None:
        replica = self._members.everybody[self._members.now(node)]
        if not self.enabled or not attempts:
            return
        current = replica.cluster_map
        if not replica.up or (current.move is not None and not aborts):
            self._timeline.after(_POLL_S, self._attempt, node, aborts, attempts - 1)
        elif current.move is not None:
            replica.propose_map(current.abort_move())
        elif self.admit_map(successor := self._draw_change(current)):
            replica.propose_map(successor)
        else:
            self._timeline.after(_POLL_S, self._attempt, node, aborts, attempts - 1)

    def _draw_change(self, current: ClusterMap) -> ClusterMap:
        rng = self._rng
        if self._returning_share:
            return self._draw_arrival(current)
        staying = max(len(current.ids) - rng.choice((0, 0, 1, 1, 1, 2, 3)), 0)
        added = min(rng.choice((0, 0, 1, 1, 2, 3)) if staying else 3, _NODES_MAX - staying)
        ids = rng.sample(current.ids, staying) + [current.last_id + 1 + index for index in range(added)]
        replicas = current.replicas
        if self._changes_replicas and (len(ids) == staying == len(current.ids) or rng.random() < 0.2):
            replicas = rng.choice((0, 1, 2, 3, 3, 3, 5))
        return current.begin_move([Member(node) for node in ids], replicas)

    def _draw_arrival(self, current: ClusterMap) -> ClusterMap:
        """Alternate between full replication and shards, so that slots leave and return. Or else replace one node."""
        if len(current.ids) > _SHARD_REPLICAS and self._rng.random() < self._returning_share:
            is_sharded = 0 < current.replicas < len(current.ids)
            return current.begin_move(current.members, 0 if is_sharded else _SHARD_REPLICAS)
        ids = [*self._rng.sample(current.ids, len(current.ids) - 1), current.last_id + 1]
        return current.begin_move([Member(node) for node in ids], current.replicas)

    def observe(self, installed: ClusterMap) -> None:
        """Check a map that some node has installed, and act on it if it is the newest."""
        members, previous = self._members, self._members.cluster_map
        known = self._maps.setdefault(installed.epoch, installed)
        assert known == installed, f"(M1) epoch {installed.epoch} has two maps"
        if installed.epoch <= previous.epoch:
            return
        assert installed.epoch == previous.epoch + 1, f"(M1) no node has installed epoch {installed.epoch - 1}"
        members.cluster_map = installed
        if installed.has_move_of(previous.epoch):
            return  # A staged move has become joint.
        if installed.move is not None:
            self.marks["moves begun"] += 1
            for node in installed.move.joining:
                self._timeline.after(self._draw_delay(), members.add(node).let_up)
            if installed.move.joining and self._loss_rng.random() < _LOSS_SHARE:
                delay_s = self._loss_rng.choice((0.0, 0.02, 0.3)) * self._loss_rng.random()
                self._timeline.after(delay_s, self._lose_joiners, installed, installed.move.joining)
            return
        if installed == previous.finish_move():
            assert not previous.is_staged, "(M16) a move has finished without a joint epoch"
            self.marks["moves finished"] += 1
            self._restore_joiners()
        else:
            self.marks["moves aborted"] += 1
            self.marks["lost joiners removed"] += len(self._lost)
            self._lost = []
        for node in previous.ids:
            if node not in installed.ids and node in members.present:
                self._timeline.after(self._draw_delay(), self._retire, members.everybody[node], installed.epoch)

    def _lose_joiners(self, joint: ClusterMap, joining: tuple[int, ...]) -> None:
        """Stop the joiners. Unless one of them may have synced, the move has to end without them."""
        members = self._members
        if not members.cluster_map.has_move_of(joint.epoch):
            return
        self._lost = [members.everybody[node] for node in joining]
        restore_at = self._timeline.now + _PATIENCE_S if any(map(_may_have_synced, self._lost)) else inf
        for replica in self._lost:
            members.remove(replica)
        node = self._loss_rng.choice([node for node in joint.ids if node not in joining])
        self._abort_until_ended(joint, members.everybody[node], restore_at)

    def _abort_until_ended(self, joint: ClusterMap, replica: Replica, restore_at: float) -> None:
        if not self._members.cluster_map.has_move_of(joint.epoch):
            return
        if self._timeline.now >= restore_at:
            self._restore_joiners()
            return
        replica.propose_map(self._members.cluster_map.abort_move())
        self._timeline.after(_ABORT_INTERVAL_S, self._abort_until_ended, joint, replica, restore_at)

    def _restore_joiners(self) -> None:
        for replica in self._lost:
            self._members.present[replica.number] = replica
            self._timeline.after(0.0, replica.let_up)
        self._lost = []

    def _draw_delay(self) -> float:
        return self._rng.choice((0.001, 0.01, 0.2)) * self._rng.random()

    def _retire(self, removed: Replica, epoch: int) -> None:
        """Stop a removed node once a majority of every replica set has stored the map that removed it."""
        present = self._members.present
        informed = [node for node, replica in present.items() if replica.durable_map_epoch() >= epoch]
        if self._members.cluster_map.tolerated_failures(informed) < 0:
            self._timeline.after(_POLL_S, self._retire, removed, epoch)
        else:
            self._members.remove(removed)

    def is_settled(self) -> bool:
        """Whether no move is in progress, and exactly the members are running with the newest map."""
        newest, present = self._members.cluster_map, self._members.present
        return (
            newest.move is None
            and tuple(sorted(present)) == newest.ids
            and all([replica.durable_map_epoch() == newest.epoch for replica in present.values()])
        )


def _may_have_synced(joiner: Replica) -> bool:
    return joiner.disk.incarnation > 0 if joiner.engine is None else joiner.engine.move_progress().synced
