"""Compare the rates of Redis pipelines in their full order with those in the order of each key alone.

python -m bench.redis_order [--quick] [--json out.json]

Each connection keeps sending commands on 10,000 keys with values of 100 bytes, and waits for the replies of one
pipeline before it sends the next. The cluster has three local nodes in Paxos mode. Each figure is commands per second,
and the median of five interleaved rounds.
"""

import asyncio
import random
import statistics
import time
from collections.abc import Callable
from functools import partial
from typing import Final

import click

import paxoskv.sync
from bench.clusters import running_with_gateway
from bench.measuring import Figures, command, interleave, median_ratio, show

_KEYS: Final = 10_000
_VALUE: Final = "v" * 100

Mix = Callable[[random.Random], list[str]]
"""Returns the commands of one request. Each has a reply of one line, or a value."""


def _bulk_load(rng: random.Random) -> list[str]:
    return [f"SET new:{rng.getrandbits(48)} {_VALUE}"]


def _reads(rng: random.Random) -> list[str]:
    return [f"GET {rng.randrange(_KEYS)}"]


def _misses(rng: random.Random) -> list[str]:
    return [f"GET absent:{rng.randrange(_KEYS)}"]


def _sessions(rng: random.Random) -> list[str]:
    return _reads(rng) if rng.random() < 0.9 else [f"SET {rng.randrange(_KEYS)} {_VALUE} EX 3600"]


def _limiter(rng: random.Random) -> list[str]:
    key = f"count:{rng.randrange(_KEYS)}"
    return [f"INCR {key}", f"EXPIRE {key} 3600"]


_LOADS: Final[dict[str, tuple[Mix, int, int]]] = {
    "Bulk SET": (_bulk_load, 1, 256),
    "GET": (_reads, 1, 256),
    "GET of absent keys": (_misses, 1, 256),
    "Sessions, 90% GET": (_sessions, 1, 256),
    "Limiter, INCR and EXPIRE": (_limiter, 1, 256),
    "Sessions, 50 connections of 16": (_sessions, 50, 16),
    "Sessions, 50 connections of 1": (_sessions, 50, 1),
}
"""By row: the mix, the number of connections, and the commands in a pipeline."""


async def _send(port: int, order: str, mix: Mix, depth: int, until: float) -> int:
    """Return the number of commands that one connection has completed."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    rng, count, commands = random.Random(), 0, [f"CLIENT ORDER {order}"]
    try:
        while time.monotonic() < until:
            writer.write("".join([f"{each}\r\n" for each in commands]).encode())
            for _ in commands:
                line = await reader.readline()
                if line[:1] in (b"-", b""):
                    raise click.ClickException(f"a command has failed: {line.decode().strip() or 'no reply'}")
                if line[:1] == b"$" and line[1:2] != b"-":
                    await reader.readline()
            count, commands = count + len(commands), []
            while len(commands) < depth:
                commands += mix(rng)
    finally:
        writer.close()
    return count - 1


def _rate(port: int, order: str, seconds: float, mix: Mix, connections: int, depth: int) -> float:
    async def send_all() -> float:
        began = time.monotonic()
        counts = await asyncio.gather(*[_send(port, order, mix, depth, began + seconds) for _ in range(connections)])
        return sum(counts) / (time.monotonic() - began)

    return asyncio.run(send_all())


def _compare(ports: dict[str, int], quick: bool) -> Figures:
    rounds, seconds = (1, 0.1) if quick else (5, 1.0)
    figures: Figures = {}
    for way, port in ports.items():
        for label, load in _LOADS.items():
            found = interleave(
                {order: partial(_rate, port, order, seconds, *load) for order in ("FULL", "KEY")}, rounds
            )
            row = {"full order": statistics.median(found["FULL"]), "key order": statistics.median(found["KEY"])}
            row["ratio"] = median_ratio(found["FULL"], found["KEY"])
            figures[f"{label}, {way}"] = {name: {"value": value} for name, value in row.items()}
    return figures


def measure(quick: bool) -> Figures:
    """Start a cluster and a gateway, and return all figures."""
    with running_with_gateway() as (cluster, gateway):
        with paxoskv.sync.connect(cluster.endpoints, timeout=30) as kv:
            kv.put_many({str(key): _VALUE for key in range(_KEYS)})
        node_port = int(cluster.endpoints[0].rpartition(":")[2])
        return _compare({"gateway": gateway.redis.port, "node": node_port}, quick)


main = command(__doc__, measure, lambda figures: show(figures, "Commands per second", "value", digits=2))

if __name__ == "__main__":
    main()
