"""Runs transactions, contended locks and watches through every node until standard input ends. Any error is fatal.

Each input line is a barrier, as in `record_load.py`. The arguments are a key prefix and the endpoints.
"""

import asyncio
import contextlib
import sys

import paxoskv

ROUNDS_PER_BARRIER = 2
DURATION_S_MAX = 600


class Load:
    def __init__(self, prefix):
        self.watched, self.lock = f"{prefix}/watched/", f"{prefix}/lock"
        self.left, self.right = f"{self.watched}left", f"{self.watched}right"
        self.commits, self.token, self.is_held = 0, 0, False
        self.is_stopping = False
        self.rounds = {}
        self.seen = {}

    async def transfer(self, kv):
        left, right = await kv.atomic().incr(self.left).incr(self.right, -1).commit()
        assert left.value == -right.value
        self.commits += 1

    async def hold_lock(self, kv):
        async with kv.lock(self.lock, ttl=20) as lock:
            assert not self.is_held
            assert lock.token > self.token
            self.token, self.is_held = lock.token, True
            await self.transfer(kv)
            self.is_held = False

    async def repeat(self, action, kv):
        self.rounds[action, kv] = 0
        while not self.is_stopping:
            await action(kv)
            self.rounds[action, kv] += 1
            await asyncio.sleep(0.2)

    async def follow(self, watch):
        self.seen[watch] = 0
        async for event in watch:
            if event.key.decode() == self.left:
                count = int(event.value or 0)
                assert count >= self.seen[watch]
                self.seen[watch] = count

    async def wait_for_progress(self):
        targets = {worker: rounds + ROUNDS_PER_BARRIER for worker, rounds in self.rounds.items()}
        while any(self.rounds[worker] < target for worker, target in targets.items()):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        await self.wait_until_seen(self.commits)

    async def wait_until_seen(self, commits):
        while min(self.seen.values()) < commits:  # noqa: ASYNC110
            await asyncio.sleep(0.01)


async def main(load, endpoints):
    async with asyncio.timeout(DURATION_S_MAX), contextlib.AsyncExitStack() as stack, asyncio.TaskGroup() as tasks:
        workers, watchers = [], []
        for endpoint in endpoints:
            kv = await stack.enter_async_context(paxoskv.connect(endpoints, prefer=endpoint, timeout=30))
            workers += [tasks.create_task(load.repeat(action, kv)) for action in (load.transfer, load.hold_lock)]
            watches = kv.watch(load.left), kv.watch(prefix=load.watched)
            watchers += [tasks.create_task(load.follow(watch)) for watch in watches]
        while line := await asyncio.to_thread(sys.stdin.readline):
            await load.wait_for_progress()
            print(line, end="", flush=True)
        load.is_stopping = True
        await asyncio.gather(*workers)
        assert int((await kv.get(load.left)).value) == load.commits, "a transaction was lost or applied twice"
        await load.wait_until_seen(load.commits)
        for watcher in watchers:
            watcher.cancel()


if __name__ == "__main__":
    asyncio.run(main(Load(sys.argv[1]), sys.argv[2:]))
