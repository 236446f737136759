"""The cost of operation ids in the Paxos engine: CPU per write on three nodes, and bytes per idle key.

Sockets, disks and clients are left out, so a real cluster loses a smaller share of its throughput.
"""

import itertools
import statistics
import time
from typing import Final

from bench import measuring
from bench.engine import VALUE_BYTES, Cluster
from bench.measuring import Figures
from paxoskv.core.operations import INCR, PUT, Operation
from paxoskv.core.retry import ID_BYTES, SettledIds, WriteIds

BATCH: Final = 64
WALL_MS: Final = 1_800_000_000_000
# The kind of write, the number of keys, and the number of clients that take turns.
WORKLOADS: Final = {
    "put": (PUT, BATCH, 1),
    "put, four clients": (PUT, BATCH, 4),
    "incr": (INCR, BATCH, 1),
    "incr, one hot key": (INCR, 1, 1),
}


class Writes:
    """One workload on its own cluster. A call returns the microseconds of CPU per write. 0 clients means no ids."""

    def __init__(self, kind: int, keys: int, clients: int, batches: int) -> None:
        self.kind = kind
        self.keys = [b"key%d" % (number % keys) for number in range(BATCH)]
        self.clients = itertools.cycle([WriteIds(number << 64) for number in range(clients)])
        self.settled = SettledIds()
        self.batches = batches
        self.cluster = Cluster(packed=True, cold=False)
        for node in self.cluster.nodes.values():
            node.engine.wall(WALL_MS)

    def __call__(self) -> float:
        argument = bytes(VALUE_BYTES) if self.kind == PUT else 1
        seconds = 0.0
        for _ in range(self.batches):
            writes = [Operation(self.kind, key, argument) for key in self.keys]
            ids = next(self.clients, None)
            if ids is not None:
                for write in writes:
                    write.retry = self.settled.attach(write.key, ids.issue(WALL_MS))
            began = time.process_time()
            self.cluster.submit(1, writes)
            self.cluster.settle()
            seconds += time.process_time() - began
            assert all(write.done for write in writes)
            if ids is not None:
                for write in writes:
                    self.settled.add([(write.key, write.retry[:ID_BYTES])], 0.0)
        return seconds * 1e6 / self.batches / BATCH

    def register_bytes(self) -> int:
        """Return the size of one key's register."""
        return len(self.cluster.nodes[1].engine.records.resident[self.keys[0]].register)


def run(quick: bool) -> Figures:
    """Measure each workload with and without ids, interleaved."""
    batches, rounds = (2, 1) if quick else (40, 9)
    figures: Figures = {}
    for name, (kind, keys, clients) in WORKLOADS.items():
        variants = {"no ids": Writes(kind, keys, 0, batches), "ids": Writes(kind, keys, clients, batches)}
        samples = measuring.interleave(dict(variants), rounds)
        figures[name] = {
            label: {
                "us": statistics.median(samples[label]),
                "ratio": measuring.median_ratio(samples[label], samples["no ids"]),
                "bytes": writes.register_bytes(),
            }
            for label, writes in variants.items()
        }
    return figures


def show(figures: Figures) -> None:
    """Print the tables."""
    measuring.show(figures, "Engine CPU per write on all nodes, in microseconds", "us")
    measuring.show(figures, "Relative to writes without ids", "ratio", 2)
    measuring.show(figures, "Register size after the last write, in bytes", "bytes", 0)


main = measuring.command(__doc__, run, show)

if __name__ == "__main__":
    main()
