"""Membership changes in a simulated cluster: replacing and adding nodes."""

import random
from collections.abc import Callable
from typing import Final

from paxoskv.cluster.map import ClusterMap
from paxoskv.cluster.membership import Identity, Membership
from paxoskv.sim.configuration import Configuration
from paxoskv.sim.replica import Replica
from paxoskv.sim.timeline import Timeline

_GROWS: Final = 0.2
_NODES_MAX: Final = 7


class Members:
    """The cluster's nodes. `moves` adds and removes them online.

    `replace` models the restart procedure: each node restarts with the new cluster.toml at an arbitrary time and uses
    the old membership until then. The node being replaced may still be running.
    """

    def __init__(self, timeline: Timeline, configuration: Configuration, build: Callable[[int], Replica]) -> None:
        self.present = {number: build(number) for number in range(1, configuration.nodes + 1)}
        """The nodes that clients may contact, by id."""
        self.everybody = dict(self.present)
        self.cluster_map = ClusterMap.of(self.present, configuration.replicas)
        """The newest map of any node."""
        self._moves = configuration.moves
        self._timeline = timeline
        self._build = build
        self._successors: dict[int, int] = {}
        self._epoch = 1
        for replica in self.present.values():
            replica.set_membership(self._epoch, self.cluster_map, self.present)

    def now(self, number: int) -> int:
        """Return the node that a fault drawn for node `number` hits, now that members may have changed."""
        if self._moves:
            return list(self.present)[(number - 1) % len(self.present)]
        while number in self._successors:
            number = self._successors[number]
        return number

    def add(self, number: int) -> Replica:
        """Create a node that the newest map lists. It stays down until `let_up`."""
        newcomer = self._build(number)
        newcomer.keep_down()
        newcomer.set_membership(self._epoch, self.cluster_map, self.present)
        for replica in self.present.values():
            replica.peers[number] = newcomer
        self.everybody[number] = self.present[number] = newcomer
        return newcomer

    def remove(self, removed: Replica) -> None:
        """Stop a node for good."""
        removed.keep_down()
        del self.present[removed.number]

    def replace(self, number: int, lasts_s: float, rng: random.Random) -> Callable[[], None] | None:
        """Start replacing node `number`, or occasionally add a node instead.

        Returns a function that completes the change immediately. Returns None if no change may start, because a
        caught-up majority must remain.
        """
        if len(self.present) < 3 or not all([self._is_settled(replica) for replica in self.present.values()]):
            return None
        self._epoch += 1
        epoch = self._epoch
        new = max(self.everybody) + 1
        replaced = self.present[number]
        newcomer = self._build(new)
        newcomer.disk.joining, newcomer.disk.founding = True, False
        newcomer.keep_down()  # Otherwise a healed fault could start it before it has a membership.
        self.everybody[new] = self.present[new] = newcomer
        members = dict(self.present)
        grows = rng.random() < _GROWS and len(members) <= _NODES_MAX
        if not grows:
            del members[number]
            self._successors[number] = new
        old, first_map = self.cluster_map.ids, ClusterMap.of(members)
        stored = Membership(epoch - 1, old, old, founding=False, joining=False)
        refusal = stored.check_change(Identity("", min(members), "", first_map.ids, epoch))
        assert refusal is None, f"a real node would refuse this change: {refusal}"
        self.cluster_map = first_map

        def move(replica: Replica) -> None:
            if replica.epoch < epoch:
                replica.crash()
                replica.set_membership(epoch, first_map, members)
                replica.let_up() if replica is newcomer else replica.start()

        def retire() -> None:
            if not grows and self.present.pop(number, None) is not None:
                replaced.keep_down()

        def end() -> None:
            retire()
            for replica in members.values():
                move(replica)

        for replica in members.values():
            self._timeline.after(lasts_s * rng.random(), move, replica)
        self._timeline.after(lasts_s * rng.choice((0.0, rng.random(), 1.0)), retire)
        return end

    def _is_settled(self, replica: Replica) -> bool:
        return replica.epoch == self._epoch and not replica.disk.joining
