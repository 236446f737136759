"""CPU cost of the Paxos engine, without sockets or disks.

Three engines run in one process, and each journal row commits in the node's next iteration. Each scenario runs with
encoded messages and with plain objects; the difference is the cost of the codec.
"""

import itertools
import random
import statistics
import time
import tracemalloc
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from bench import measuring
from bench.measuring import BATCHES, Figures
from paxoskv.core import features, operations
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.cluster.placement import Placement
from paxoskv.core.operations import Operation
from paxoskv.paxos.engine import PaxosEngine
from paxoskv.wire import framing, paxos, peer

NODES: Final = 3
VALUE_BYTES: Final = 64
ROUNDS: Final = 5
OPERATIONS: Final = 4096
OPERATIONS_QUICK: Final = 32
ITERATIONS_MAX: Final = 400
MEMORY_KEYS: Final = 10_000
COLD_BYTES: Final = 4 << 20
"""Larger than a core's private caches."""
FRAME_BYTES_MAX: Final = 3 << 20
# Small enough that no timeout fires.
ITERATION_S: Final = 1e-6
TIMEOUT_S: Final = 5.0


class Node:
    """One engine, with its pending input and the time it has used."""

    def __init__(self, number: int, packed: bool) -> None:
        placement = Placement(ClusterMap.of(tuple(range(1, NODES + 1))))
        self.number = number
        self.engine = PaxosEngine(number, 1, placement.map, random.Random(number), stored=0)
        self.engine.use_features(features.ALL)
        self.packed = packed
        self.operations: list[Operation] = []
        self.received: list[tuple[int, Any]] = []
        self.committed = 0
        self.seconds = 0.0
        self.frames = framing.FrameBuffer(FRAME_BYTES_MAX)

    @property
    def busy(self) -> bool:
        return bool(self.operations or self.received or self.committed)

    def iterate(self, now: float) -> Iterable[tuple[int, Any]]:
        """Run one driver iteration and return the outgoing messages."""
        engine = self.engine
        if self.committed:
            committed, self.committed = self.committed, 0
            engine.committed(committed, now)
        if self.received:
            received, self.received = self.received, []
            for sender, message in received:
                engine.receive(sender, self._unpack(message) if self.packed else message, now)
        if self.operations:
            submitted, self.operations = self.operations, []
            engine.submit(submitted, now)
        effects = engine.take_effects()
        engine.deadline()  # The driver calls this in every iteration, so it is part of the cost.
        self.committed = effects.sequence
        if not self.packed:
            return effects.sends.items()
        sends = [(target, frame) for target, messages in effects.sends.items() for frame in self._pack(messages)]
        if effects.journal:
            framing.encode([paxos.CODEC.encode(message) for message in effects.journal])
        return sends

    def _pack(self, messages: list[Any]) -> list[bytes]:
        header = peer.Header("bench", 1, self.number, 1, 1)
        return peer.pack_frames(header, [paxos.CODEC.encode(message) for message in messages], FRAME_BYTES_MAX)

    def _unpack(self, frame: bytes) -> list[Any]:
        [body] = self.frames.feed(frame)
        return [paxos.CODEC.decode(message) for message in peer.parse_frame(body).messages]


class Cluster:
    """Nodes with a perfect network and instant disks."""

    def __init__(self, packed: bool, cold: bool) -> None:
        self.now = 0.0
        self.cache_filler = b"\1" * COLD_BYTES if cold else b""
        self.nodes = {number: Node(number, packed) for number in range(1, NODES + 1)}
        for node, other in itertools.permutations(self.nodes.values(), 2):
            node.engine.peer_up(other.number, 1, self.now)

    def submit(self, number: int, requests: list[Operation]) -> None:
        """Queue client operations for a node's next iteration."""
        self.nodes[number].operations = requests

    def settle(self) -> None:
        """Run until no messages remain."""
        self.now += ITERATION_S
        nodes = self.nodes
        busy = True
        began = time.perf_counter()
        while busy:
            busy = False
            for node in nodes.values():
                if node.busy:
                    busy = True
                    if self.cache_filler:
                        self.cache_filler.count(b"\0")
                        began = time.perf_counter()
                    for target, message in node.iterate(self.now):
                        nodes[target].received.append((node.number, message))
                    ended = time.perf_counter()
                    node.seconds += ended - began
                    began = ended

    def counters(self, number: int) -> dict[str, int]:
        found: dict[str, int] = self.nodes[number].engine.status()["engine"]
        return found


def key(number: int) -> bytes:
    return b"key%08d.0" % number


def put(number: int) -> Operation:
    return Operation(operations.PUT, key(number), bytes(VALUE_BYTES), deadline=TIMEOUT_S)


def get(number: int) -> Operation:
    return Operation(operations.GET, key(number), deadline=TIMEOUT_S)


def increment(_: int) -> Operation:
    return Operation(operations.INCR, b"hot", 1, deadline=TIMEOUT_S)


def own_all_keys(cluster: Cluster, keys: int) -> None:
    """Make node 1 the owner of every key, and let every node reserve ballots."""
    for number in cluster.nodes:
        cluster.submit(number, [put(-number)])
    cluster.submit(1, [put(number) for number in range(keys)])
    cluster.settle()


def contend_for_keys(cluster: Cluster, keys: int) -> None:
    """Write every key from nodes 1 and 2 at once, so that node 2 owns them and node 1 keeps forwarding."""
    for number in (1, 2):
        cluster.submit(number, [put(number) for number in range(keys)])
    cluster.settle()


def hot_key(cluster: Cluster, _: int) -> None:
    cluster.submit(1, [increment(0)])
    cluster.settle()


@dataclass(frozen=True)
class Scenario:
    """A workload and the code path that it must take."""

    draw: Callable[[int], Operation]
    prepare: Callable[[Cluster, int], None] = own_all_keys
    rotate: bool = False
    """Use a different coordinator in each sweep."""
    fresh: bool = False
    """Use new keys in each sweep."""
    cold: bool = False
    """Flush the CPU caches between iterations, as other processes would."""
    per_operation: dict[str, int] = field(default_factory=dict)
    """Expected increase of the coordinator's counters per operation."""


SCENARIOS: Final = {
    "put, key held": Scenario(put, per_operation={"prepares": 0, "relays_sent": 0, "proposed_steps": 1}),
    "put, key held, cold caches": Scenario(
        put, cold=True, per_operation={"prepares": 0, "relays_sent": 0, "proposed_steps": 1}
    ),
    "put, key relayed": Scenario(put, contend_for_keys, per_operation={"prepares": 0, "relays_sent": 1}),
    "put, key taken over": Scenario(put, rotate=True, per_operation={"one_round_takeovers": 1, "relays_sent": 0}),
    "put, fresh key": Scenario(put, fresh=True, per_operation={"one_round_takeovers": 1, "relays_sent": 0}),
    "get": Scenario(get, per_operation={"reads": 1, "finished_writes": 0, "fetches": 0}),
    "incr, one hot key": Scenario(increment, hot_key, per_operation={"prepares": 0, "folded_operations": 1}),
}


class Sample(NamedTuple):
    """Microseconds of CPU for one operation."""

    all_us: float
    coordinator_us: float
    other_us: float
    """Mean over the other nodes."""


class Sweep:
    """One scenario at one batch size, on its own cluster. A call measures it once."""

    def __init__(self, name: str, batch: int, count: int, packed: bool) -> None:
        self.name = name
        self.scenario = SCENARIOS[name]
        self.batch = batch
        self.iterations = min(ITERATIONS_MAX, -(-count // batch))
        self.cluster = Cluster(packed, self.scenario.cold)
        self.coordinator = 1
        self.first = 0
        self.scenario.prepare(self.cluster, self.iterations * batch)

    def __call__(self) -> Sample:
        scenario, cluster, batch = self.scenario, self.cluster, self.batch
        count = self.iterations * batch
        if scenario.rotate:
            self.coordinator = self.coordinator % NODES + 1
        if scenario.fresh:
            self.first += count
        numbers = range(self.first, self.first + count)
        drawn = [scenario.draw(number) for number in numbers]
        batches = [drawn[begin : begin + batch] for begin in range(0, count, batch)]
        before = cluster.counters(self.coordinator)
        for node in cluster.nodes.values():
            node.seconds = 0.0
        began = time.process_time()
        for requests in batches:
            cluster.submit(self.coordinator, requests)
            cluster.settle()
        taken = time.process_time() - began
        assert all(operation.done for operation in drawn)
        after = cluster.counters(self.coordinator)
        for counter, times in scenario.per_operation.items():
            assert after[counter] - before[counter] == times * count, (self.name, batch, counter)
        # The CPU clock is expensive to read, so it measures the total and wall time apportions it.
        wall = sum(node.seconds for node in cluster.nodes.values())
        total = (wall if scenario.cold else taken) * 1e6 / count
        share = total * cluster.nodes[self.coordinator].seconds / wall
        return Sample(total, share, (total - share) / (NODES - 1))


def times(quick: bool) -> Figures:
    """Measure every scenario and batch size, interleaving runs with and without the codec."""
    count, rounds = (OPERATIONS_QUICK, 1) if quick else (OPERATIONS, ROUNDS)
    figures: Figures = {}
    for name in SCENARIOS:
        figures[name] = {}
        for batch in BATCHES:
            samples = measuring.interleave(
                {"bytes": Sweep(name, batch, count, True), "objects": Sweep(name, batch, count, False)}, rounds
            )
            packed, plain = samples["bytes"], samples["objects"]
            ratio = measuring.median_ratio([s.all_us for s in plain], [s.all_us for s in packed])
            figures[name][str(batch)] = {
                "all_us": statistics.median(s.all_us for s in packed),
                "asked_us": statistics.median(s.coordinator_us for s in packed),
                "other_us": statistics.median(s.other_us for s in packed),
                "all_without_codec_us": statistics.median(s.all_us for s in plain),
                "codec_percent": 100 * (1 - ratio),
            }
    return figures


def memory(quick: bool) -> Figures:
    """Measure the memory overhead per cached key, before and after a checkpoint.

    Dictionaries grow by doubling, so the result is averaged over one doubling of the key count.
    """
    keys = 500 if quick else MEMORY_KEYS
    batch = keys // 20
    cluster = Cluster(packed=True, cold=False)
    samples = []
    tracemalloc.start()
    try:
        before, _ = tracemalloc.get_traced_memory()

        def overhead_per_key(count: int) -> float:
            used, _ = tracemalloc.get_traced_memory()
            return (used - before) / NODES / count - len(key(0)) - VALUE_BYTES

        for begin in range(0, 2 * keys, batch):
            cluster.submit(1, [put(number) for number in range(begin, begin + batch)])
            cluster.settle()
            if begin >= keys:
                samples.append(overhead_per_key(begin + batch))
        for node in cluster.nodes.values():
            engine = node.engine
            engine.begin_checkpoint(engine.acceptor.store.durable)
            while records := engine.checkpoint_slice(256):
                engine.flushed([record[0] for record in records])
        after_checkpoint = overhead_per_key(2 * keys)
    finally:
        tracemalloc.stop()
    return {
        "a cached key": {
            "dirty, mean": {"bytes": statistics.mean(samples)},
            "dirty, most": {"bytes": max(samples)},
            f"clean, {2 * keys} keys": {"bytes": after_checkpoint},
        }
    }


def run(quick: bool) -> Figures:
    """Run all measurements. Raises AssertionError if an operation takes an unexpected path."""
    return {**times(quick), **memory(quick)}


def show(figures: Figures) -> None:
    """Print the tables."""
    measuring.show(figures, "Engine: CPU us per operation on all three nodes, by batch size", "all_us")
    measuring.show(figures, "CPU us on the coordinator", "asked_us")
    measuring.show(figures, "Mean CPU us on each other node", "other_us")
    measuring.show(figures, "Share of encoding and decoding, in percent", "codec_percent", 0)
    measuring.show(figures, "Memory overhead per key and node, in bytes", "bytes", 0)


main = measuring.command(__doc__, run, show)

if __name__ == "__main__":
    main()
