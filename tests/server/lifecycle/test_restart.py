"""A rolling restart with SIGTERM, under load. tests/sim/system/test_failover.py has it in both modes."""

import asyncio
from collections import Counter
from pathlib import Path

import pytest
from harness.processes import running_cluster
from harness.waiting import eventually_async

import paxoskv

pytestmark = pytest.mark.real_start


async def test_a_rolling_restart_leaves_no_outcome_unknown(tmp_path: Path) -> None:
    counts: Counter[str] = Counter()
    done = asyncio.Event()

    async def work(kv: paxoskv.Client, key: str) -> None:
        while not done.is_set():
            counts[key] += 1
            assert (await kv.incr(key)).value == counts[key]

    with running_cluster(tmp_path) as cluster:
        async with paxoskv.connect(cluster.endpoints, timeout=30) as kv:
            async with asyncio.TaskGroup() as workers:
                for number in range(48):
                    workers.create_task(work(kv, f"k{number}"))
                for number in cluster.config.nodes:
                    wanted = counts.total() + 1000
                    assert await asyncio.to_thread(cluster.stop, number) == 0
                    cluster.start(number)
                    await asyncio.to_thread(cluster.wait_ready, number)
                    await eventually_async(lambda wanted=wanted: counts.total() >= wanted)
                done.set()
            assert {key: int((await kv.get(key)).value) for key in counts} == counts
