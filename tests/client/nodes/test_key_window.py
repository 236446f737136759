"""Many concurrent writes to one key survive a paused node."""

import asyncio
import signal

import pytest
from harness.processes import running_cluster

import paxoskv
from paxoskv.client.nodes.key_window import WRITES_MAX, KeyWindow


async def test_more_writes_than_a_key_keeps_results_for_survive_a_pause(tmp_path):
    with running_cluster(tmp_path) as cluster:
        async with paxoskv.connect(cluster.endpoints, prefer=0, timeout=20) as kv:
            await kv.incr("n")
            cluster.signal(1, signal.SIGSTOP)
            try:
                await asyncio.gather(*[kv.incr("n") for _ in range(2000)])
            finally:
                cluster.signal(1, signal.SIGCONT)
            assert (await kv.get("n")).value == b"2001"


async def test_timeouts_and_cancellations_leak_no_slots():
    window = KeyWindow()
    assert sum(window.try_acquire(b"k") for _ in range(WRITES_MAX + 1)) == WRITES_MAX
    with pytest.raises(paxoskv.Unavailable):
        await window.wait(b"k", 0)
    admitted = asyncio.create_task(window.wait(b"k", 60))
    await asyncio.sleep(0)
    window.release(b"k")
    admitted.cancel()
    await asyncio.wait([admitted])
    assert [window.try_acquire(b"k") for _ in range(2)] == [True, False]
