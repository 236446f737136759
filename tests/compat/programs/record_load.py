"""Runs concurrent clients until standard input ends, then writes their history.

Each input line is a barrier. It is echoed once every client has completed more writes and reads. The arguments are the
history's path, `outage` if clients may get errors or `no-outage` if not, and the endpoints.
"""

import asyncio
import contextlib
import random
import sys

import paxoskv
from paxoskv.check import Recorder, write_jsonl

ROUNDS_PER_BARRIER = 5
DURATION_S_MAX = 600
NOT_APPLIED = (paxoskv.Unavailable, paxoskv.NotReached, paxoskv.ShuttingDown, paxoskv.Overloaded)


class Worker:
    """A sequential client."""

    def __init__(self, number, kv, recorder, tolerated):
        self.number, self.kv, self.recorder, self.tolerated = number, kv, recorder, tolerated
        self.rounds = 0
        self.written = []

    async def put(self, key, value):
        with self.recorder.call(client=self.number, kind="put", key=key, value=value) as call:
            try:
                call.returned(version=await self.kv.put(key, value))
            except NOT_APPLIED:
                call.failed()
                raise

    async def get(self, key, **options):
        with self.recorder.call(client=self.number, kind="get", key=key) as call:
            value, version = await self.kv.get(key, **options)
            call.returned(value, version=version)

    async def incr(self, key):
        with self.recorder.call(client=self.number, kind="incr", key=key) as call:
            value, version = await self.kv.incr(key)
            call.returned(value, version=version)

    async def run(self, stop):
        rng = random.Random(self.number)
        while not stop.is_set():
            unique = f"{rng.getrandbits(64):x}"
            with contextlib.suppress(*self.tolerated):
                # Written once, so that no later write can hide its loss.
                await self.put(unique, "once")
                self.written.append(unique)
                await self.put(f"shared-{rng.randrange(3)}", unique)
                await self.get(f"shared-{rng.randrange(3)}")
                if not self.tolerated:  # Many increments with unknown outcomes would be slow to check.
                    await self.incr("counter")
                self.rounds += 1
            await asyncio.sleep(0.03)
        await asyncio.gather(*[self.get(key, timeout=60) for key in self.written])


async def main(recorder, has_outage, endpoints):
    tolerated, timeout = ((*NOT_APPLIED, paxoskv.OutcomeUnknown), 5) if has_outage else ((), 30)
    stop = asyncio.Event()
    async with asyncio.timeout(DURATION_S_MAX), contextlib.AsyncExitStack() as stack, asyncio.TaskGroup() as tasks:
        clients = [
            await stack.enter_async_context(paxoskv.connect(endpoints, prefer=each, timeout=timeout))
            for each in endpoints
        ]
        workers = [Worker(number, kv, recorder, tolerated) for number, kv in enumerate(clients * 2)]
        for worker in workers:
            tasks.create_task(worker.run(stop))
        while line := await asyncio.to_thread(sys.stdin.readline):
            targets = {worker: worker.rounds + ROUNDS_PER_BARRIER for worker in workers}
            while any(worker.rounds < target for worker, target in targets.items()):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            print(line, end="", flush=True)
        stop.set()


if __name__ == "__main__":
    recording = Recorder()
    asyncio.run(main(recording, sys.argv[2] == "outage", sys.argv[3:]))
    write_jsonl(sys.argv[1], recording.history())
