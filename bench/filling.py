"""The slowest call while three nodes fill their caches with inserts, and then evict for as long again. Linux only.

All replicas get the same inserts, so work that depends on the cache's size would pause them all at once, and no hedged
call could help. One client with defaults sends 128 inserts, waits for all of them, and repeats. It needs the memory
of three caches, and takes about five minutes per GiB.
"""

import asyncio
import statistics
import sys
import time
from typing import Final

import click

import paxoskv
from bench.clusters import MODES, running
from bench.measuring import Figures, command, show
from comparison.systems.paxoskv import CompiledLeaderless, CompiledRaft
from paxoskv.tools.compare.modes import Mode

_WAVE: Final = 128
_VALUE: Final = bytes(64)
_WAVES_PER_CHECK: Final = 200
_REPORTED_MS: Final = 60


async def _is_full(kv: paxoskv.Client) -> bool:
    return any([each["evictions"] for each in await kv.status()])


async def _insert(kv: paxoskv.Client, first_wave: int, waves: int) -> list[float]:
    """Return the duration of each wave in milliseconds."""
    durations = []
    for wave in range(first_wave, first_wave + waves):
        began = time.monotonic()
        await asyncio.gather(*[kv.put(b"key%08d" % (wave * _WAVE + each), _VALUE) for each in range(_WAVE)])
        durations.append(1000 * (time.monotonic() - began))
        if durations[-1] > _REPORTED_MS:
            print(f"{durations[-1]:.0f} ms at {wave * _WAVE:,} keys", file=sys.stderr)
    return durations


async def _fill(system: Mode, waves_per_check: int) -> Figures:
    async with paxoskv.connect(system.endpoints(system.numbers())) as kv:
        await kv.put("ready", "")
        filling: list[float] = []
        while not filling or not await _is_full(kv):
            filling += await _insert(kv, len(filling), waves_per_check)
        evicting = await _insert(kv, len(filling), len(filling))
    return {
        phase: {
            "keys": {"value": _WAVE * len(durations)},
            "median ms": {"value": statistics.median(durations)},
            "slowest ms": {"value": max(durations)},
        }
        for phase, durations in {"filling": filling, "evicting": evicting}.items()
    }


def measure(quick: bool, mode: str = "paxos", compiled: bool = False, cache_bytes: str = "1g") -> Figures:
    """Fill one cluster."""
    kind = {"paxos": CompiledLeaderless, "raft": CompiledRaft}[mode] if compiled else MODES[mode]
    system = kind("--cache-bytes", "1m" if quick else cache_bytes)
    system.install()
    with running(system):
        return asyncio.run(_fill(system, 10 if quick else _WAVES_PER_CHECK))


if __name__ == "__main__":
    main = command(__doc__, measure, lambda figures: show(figures, "Waves of 128 inserts", "value"))
    click.option("--mode", type=click.Choice(list(MODES)), default="paxos", show_default=True)(main)
    click.option("--compiled", is_flag=True, help="Use the compiled build.")(main)
    click.option("--cache-bytes", metavar="SIZE", default="1g", show_default=True, help="Each node's cache.")(main)
    main()
