"""What a plain Redis client pays for reaching a node that does not store its key. Needs redis-benchmark, and Linux.

On nine nodes, the client uses the keys of one shard: through one of its replicas, and through another node.
"""

import statistics
from functools import partial
from typing import Final

from bench import redis_door
from bench.clusters import Sharded, running
from bench.measuring import Figures, command, interleave, median_ratio, show

_METRICS: Final = {"p50 ms": "p50_ms", "requests per s": "requests_per_s", "cluster CPU us": "cpu_us"}


def measure(quick: bool) -> Figures:
    """Measure SET and GET with one client and with 50, in interleaved rounds."""
    figures: Figures = {}
    rounds, loads = (1, {1: 100}) if quick else (5, {1: 1000, 50: 15_000})
    with running(Sharded(), 9) as system:
        shards, pids = system.key_shards(), [node.process.pid for node in system.nodes.values()]
        targets = {}
        for name, shard in (("replica", shards[0]), ("non-replica", shards[1])):
            port = int(system.endpoints([shard.nodes[0]]).rpartition(":")[2])
            # Separate keys, so that neither takes the other's keys over.
            targets[name] = redis_door.Target(name, [port], pids, prefix=shards[0].prefix + name[0])
            redis_door.measure(targets[name], "set", 50, 16, 100 if quick else 50_000)
        for test in ("set", "get"):
            for clients, requests in loads.items():
                run = partial(redis_door.measure, test=test, clients=clients, pipeline=1, requests=requests)
                found = interleave({name: partial(run, target) for name, target in targets.items()}, rounds)
                for label, metric in _METRICS.items():
                    series = {name: [each[metric] for each in samples] for name, samples in found.items()}
                    cells = {name: {"value": statistics.median(values)} for name, values in series.items()}
                    ratio = median_ratio(series["non-replica"], series["replica"])
                    figures[f"{test.upper()}, clients: {clients}, {label}"] = cells | {"ratio": {"value": ratio}}
    return figures


def present(figures: Figures) -> None:
    """Print the medians and their ratio."""
    show(figures, "Redis commands through a replica and a non-replica", "value", digits=2)


if __name__ == "__main__":
    command(__doc__, measure, present)()
