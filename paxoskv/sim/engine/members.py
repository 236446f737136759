"""The nodes of a simulated cluster."""

from collections.abc import Callable

from paxoskv.core.cluster.map import ClusterMap
from paxoskv.sim.engine.mode import Mode
from paxoskv.sim.engine.parameters import Configuration
from paxoskv.sim.engine.replica import Replica


class Members:
    """The cluster's nodes. `Moves` adds and removes them."""

    def __init__(self, configuration: Configuration, build: Callable[[int], Replica]) -> None:
        self.present = {number: build(number) for number in range(1, configuration.nodes + 1)}
        """The nodes that clients may contact, by id."""
        self.everybody = dict(self.present)
        self.cluster_map = ClusterMap.of(self.present, configuration.replicas)
        """The newest map of any node."""
        self._build = build
        for replica in self.present.values():
            replica.set_membership(self.cluster_map, self.present)

    def now(self, number: int) -> int:
        """Return the node that a fault drawn for node `number` hits, now that members may have changed."""
        return list(self.present)[(number - 1) % len(self.present)]

    def leader(self, mode: Mode) -> Replica | None:
        """Return a node that considers itself the leader, if any."""
        leads = mode.leads
        if leads is not None:
            for replica in self.present.values():
                if replica.engine is not None and leads(replica.engine):
                    return replica
        return None

    def add(self, number: int) -> Replica:
        """Create a node that the newest map lists. It stays down until `let_up`."""
        newcomer = self._build(number)
        newcomer.keep_down()
        newcomer.set_membership(self.cluster_map, self.present)
        for replica in self.present.values():
            replica.peers[number] = newcomer
        self.everybody[number] = self.present[number] = newcomer
        return newcomer

    def remove(self, removed: Replica) -> None:
        """Stop a node permanently."""
        removed.keep_down()
        del self.present[removed.number]
