"""Key names and key distributions for the load generator."""

import bisect
import itertools
import os
import random
from collections.abc import Callable, Mapping
from typing import Final

from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.cluster.placement import Placement, home_index
from paxoskv.core.cluster.quorum import ReplicaSet
from paxoskv.tools.load.plan import Plan

# YCSB's constant.
_ZIPF_THETA: Final = 0.99
_SHUFFLED: Final = "hot keys are spread over all keys"


class Keys:
    """All keys of one process's part of a load, by index."""

    def __init__(self, plan: Plan, rng: random.Random, nodes: int) -> None:
        """`nodes` is the number of coordinators that share the keys."""
        self._prefix = os.fsencode(plan.prefix)
        self._nodes = nodes
        self._placement: Placement | None = None
        self._coordinators: dict[ReplicaSet, list[int]] = {}
        self.names = [
            self._prefix + b"%d" % number for number in range(1 if plan.distribution == "one-key" else plan.keys)
        ]
        self.homes = [home_index(name, nodes) for name in self.names]
        """Each key's preferred coordinator, as in the client library."""
        self._inserts = itertools.count(plan.keys + plan.part, plan.parts)
        self.draw = self._drawer(plan, rng)
        """Draws a key index from the plan's distribution."""

    def follow(self, cluster_map: ClusterMap, coordinators: Mapping[int, int]) -> None:
        """Send each key to one of its replicas. `coordinators` has the index of each node that is an endpoint."""
        self._placement = Placement(cluster_map)
        self._coordinators = {
            group: [coordinators[node] for node in group.new if node in coordinators]
            for group in self._placement.groups
        }
        self.homes = [self._home(name) for name in self.names]

    def _home(self, name: bytes) -> int:
        replicas = [] if self._placement is None else self._coordinators[self._placement.replicas(name)]
        return replicas[home_index(name, len(replicas))] if replicas else home_index(name, self._nodes)

    def insert(self) -> int:
        """Add a new key and return its index."""
        self.names.append(self._prefix + b"%d" % next(self._inserts))
        self.homes.append(self._home(self.names[-1]))
        return len(self.names) - 1

    def _drawer(self, plan: Plan, rng: random.Random) -> Callable[[], int]:
        names = self.names
        count = len(names)
        uniform = rng.random
        if plan.distribution in ("zipf", "latest"):
            weights = list(itertools.accumulate(1 / rank**_ZIPF_THETA for rank in range(1, count + 1)))
            total = weights[-1]
            if plan.distribution == "latest":
                return lambda: len(names) - 1 - bisect.bisect_left(weights, uniform() * total)
            order = list(range(count))
            # Use a fixed seed, so that all processes agree on the hot keys.
            random.Random(_SHUFFLED).shuffle(order)
            return lambda: order[bisect.bisect_left(weights, uniform() * total)]
        if plan.distribution == "sequential":
            turn = itertools.cycle(range(plan.part % count, count, plan.parts))
            return lambda: next(turn)
        return lambda: int(uniform() * count)
