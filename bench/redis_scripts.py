"""Throughput of Lua scripts relative to INCR, and their fairness when all nodes contend for one key.

python -m bench.redis_scripts [--mode paxos|raft] [--seconds 2] [--rounds 3]
"""

import asyncio
import statistics
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import Final

import click

from paxoskv.tools.local.launcher import LocalCluster, free_base_port, prepare

_CLIENTS: Final = 24
_SCRIPT: Final = "EVAL \"return redis.call('incr', KEYS[1])\" 1 "
# The measured command, and a command that one more client sends meanwhile.
_WORKLOADS: Final = {
    "INCR, own keys": ("INCR key{}", ""),
    "script, own keys": (_SCRIPT + "key{}", ""),
    "script, one key": (_SCRIPT + "hot", ""),
    "script against INCR": (_SCRIPT + "hot", "INCR hot"),
}


async def _repeat(port: int, command: str, until: float, counts: Counter[int]) -> None:
    """Count successes by port, and errors under 0."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    while command and time.monotonic() < until:
        writer.write(command.encode() + b"\r\n")
        reply = await reader.readline()
        counts[port if reply.startswith(b":") else 0] += 1
    writer.close()


async def _measure(ports: list[int], command: str, rival: str, seconds: float) -> tuple[float, float, int]:
    """Return commands per second, the smallest share of any node, and the number of errors."""
    counts: Counter[int] = Counter()
    start = time.monotonic()
    clients = [_repeat(ports[at % len(ports)], command.format(at), start + seconds, counts) for at in range(_CLIENTS)]
    await asyncio.gather(*clients, _repeat(ports[0], rival, start + seconds, Counter()))
    done = [counts[port] for port in ports]
    return sum(done) / (time.monotonic() - start), min(done) / max(sum(done), 1), counts[0]


@click.command(help=__doc__)
@click.option("--mode", type=click.Choice(["paxos", "raft"]), default="paxos")
@click.option("--seconds", default=2.0)
@click.option("--rounds", default=3)
def main(mode: str, seconds: float, rounds: int) -> None:
    with tempfile.TemporaryDirectory() as folder:
        cluster = LocalCluster(prepare(Path(folder), 3, free_base_port(3), mode), ())
        try:
            cluster.start_all()
            ports = [node.client.port for node in cluster.config.nodes.values()]
            asyncio.run(_measure(ports, _SCRIPT + "warm-up{}", "", 1))
            runs = [
                [asyncio.run(_measure(ports, *each, seconds)) for each in _WORKLOADS.values()] for _ in range(rounds)
            ]
        finally:
            cluster.stop_all()
    baseline = statistics.median(run[0][0] for run in runs)
    for index, name in enumerate(_WORKLOADS):
        rates, shares, errors = zip(*[run[index] for run in runs], strict=True)
        rate = statistics.median(rates)
        click.echo(
            f"{name:20} {rate:7.0f}/s {rate / baseline:5.2f}x, slowest node {min(shares):.0%}, {sum(errors)} errors"
        )


if __name__ == "__main__":
    main()
