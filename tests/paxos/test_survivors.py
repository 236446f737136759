"""What a node that dies or pauses costs the clients of the others, where all want the same keys. In virtual time."""

import itertools
import random

import pytest
from harness.cluster import Cluster

from paxoskv.core import operations
from paxoskv.core.operations import Operation
from paxoskv.core.results import Result

STEP_S = 0.00025
CLIENTS_OF_A_NODE = 5
VICTIM = 2
ANSWERS = (operations.OK, operations.CONDITION_FAILED)


class Load:
    """Clients in closed loops; links that keep their order, and take some 0.4 ms; disks that take 0.6."""

    def __init__(self, seed: int, nodes: int) -> None:
        self.cluster = Cluster(nodes, seed)
        self.running = list(self.cluster.nodes)
        self.done: list[tuple[Operation, Result, float]] = []
        """Of survivors' clients, with the seconds that each took."""
        self._rng = random.Random(seed)
        self._open: dict[Operation, tuple[int, float]] = {}
        for node in self.running * CLIENTS_OF_A_NODE:
            self._begin(node)

    def _begin(self, node: int) -> None:
        rng = self._rng
        key, value = b"%d" % rng.randrange(2), b"%d" % rng.randrange(3)
        operation = rng.choice(
            (
                Operation(operations.INCR, b"counter", 1),
                Operation(operations.GET, key),
                Operation(operations.PUT, key, value),
                Operation(operations.SWAP, key, value),
                Operation(operations.CAS, key, value, b"0"),
            )
        )
        self._open[operation] = node, self.cluster.now
        self.cluster.submit(node, operation)

    def run(self, seconds: float, begins_more: bool = True) -> None:
        cluster = self.cluster
        for _ in range(round(seconds / STEP_S)):
            for source, target in itertools.product(cluster.nodes, self.running):
                if self._rng.random() < 0.6 and (packets := cluster.of(source, target)):
                    for packet in packets:
                        cluster.receive(packet)
                    cluster.turn(target)
            for node in self.running:
                if self._rng.random() < 0.4:
                    while cluster.commit(node):
                        pass
            cluster.packets = [packet for packet in cluster.packets if packet.target in self.running]
            cluster.tick(STEP_S, *self.running)
            answers, cluster.answers = cluster.answers, []
            for operation, result in answers:
                node, began = self._open.pop(operation)
                if node != VICTIM:
                    self.done.append((operation, result, cluster.now - began))
                if begins_more and node in self.running:
                    self._begin(node)

    def strike(self, fault: str) -> None:
        """Its last words reach some, and not others."""
        cluster = self.cluster
        self.running.remove(VICTIM)
        for node in self.running:
            last = cluster.of(VICTIM, node)
            for packet in last[: self._rng.choice((0, len(last)))]:
                cluster.deliver(packet)
        cluster.packets = [packet for packet in cluster.packets if packet.source != VICTIM]
        if fault == "kill":
            cluster.crash(VICTIM)

    @property
    def is_over(self) -> bool:
        return all(node == VICTIM for node, _ in self._open.values())


def survive(seed: int, nodes: int, fault: str) -> list[tuple[Operation, Result, float]]:
    load = Load(seed, nodes)
    load.run(0.02)
    load.strike(fault)
    load.run(0.04)
    while not load.is_over:
        assert load.cluster.now < 10
        load.run(0.005, begins_more=False)
    return load.done


@pytest.mark.parametrize(("nodes", "seeds"), [(3, 40), (5, 10)])
@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_survivors_clients_see_no_error_and_wait_for_less_than_50_ms(fault: str, nodes: int, seeds: int) -> None:
    for seed in range(seeds):
        done = survive(seed, nodes, fault)
        assert [result for _, result, _ in done if result.status not in ANSWERS] == [], seed
        assert max(seconds for _, _, seconds in done) < 0.050, seed
        counted = [result.value for operation, result, _ in done if operation.kind == operations.INCR]
        assert len(set(counted)) == len(counted), seed
