"""Finds reference cycles that transactions leave behind. A node collects rarely, so they would keep large requests."""

import asyncio
import contextlib
import gc
from collections import Counter

from sim.system.scripted import run


async def use_every_path(stage, kv):
    """Run groups, holds, snapshots and plain calls on the same few keys, through two nodes."""

    def add(tx):
        tx.put("a", str(int(tx.get("a") or 0) + 1))

    async with stage.through(2) as other:
        for _ in range(3):
            calls = []
            for client in (kv, other) * 4:
                calls += [client.atomic().incr("a").incr("b").commit(), client.transact(add, keys=["a", "b"])]
                calls += [client.snapshot(["a", "b"]), client.incr("b"), client.get("a")]
            await asyncio.gather(*calls)
            await asyncio.sleep(1)
            await kv.snapshot(["a", "b"])


def count_garbage():
    """Return, by type, the objects of the transaction layer that only the cyclic collector frees."""
    found = Counter()

    async def script(stage, kv):
        gc.collect()
        with contextlib.ExitStack() as stack:
            stack.callback(gc.garbage.clear)
            stack.callback(gc.set_debug, 0)
            gc.set_debug(gc.DEBUG_SAVEALL)
            await use_every_path(stage, kv)
            await asyncio.sleep(5)
            gc.collect()
            kinds = map(type, gc.garbage)
            found.update(kind.__name__ for kind in kinds if kind.__module__.startswith("paxoskv.transactions"))

    run(script)
    return dict(found)
