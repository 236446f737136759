"""Rolling restarts under load."""

import asyncio
from pathlib import Path

import pytest
from harness.processes import running_cluster

import paxoskv


@pytest.mark.parametrize("mode", ["paxos", "raft"])
@pytest.mark.slow
async def test_a_rolling_restart_leaves_no_outcome_unknown(tmp_path: Path, mode: str) -> None:
    done = 0
    is_running = True
    wanted = 0
    enough = asyncio.Event()

    async def work(kv: paxoskv.Client, key: str) -> None:
        nonlocal done
        while is_running:
            await kv.incr(key)
            done += 1
            if done >= wanted:
                enough.set()

    with running_cluster(tmp_path, 3, mode=mode) as cluster:
        async with paxoskv.connect(cluster.endpoints, timeout=30) as kv:
            workers = [asyncio.create_task(work(kv, f"k{number}")) for number in range(48)]
            for number in cluster.config.nodes:
                wanted = done + 1000
                enough.clear()
                assert await asyncio.to_thread(cluster.stop, number) == 0
                cluster.start(number)
                await asyncio.to_thread(cluster.wait_ready, number)
                await enough.wait()
            is_running = False
            await asyncio.gather(*workers)
            values = [(await kv.get(f"k{number}")).value for number in range(48)]
            assert sum(int(value or 0) for value in values) == done
