"""Load through the blocking client, as a threaded application makes it: a thread per caller, on one client."""

import asyncio
import threading
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import Future, ThreadPoolExecutor

from paxoskv.client.blocking.client import connect
from paxoskv.tools.load.application import Application
from paxoskv.tools.load.blocking_calls import BlockingCalls
from paxoskv.tools.load.plan import Outcome, Plan


class ThreadedApplication(Application):
    """A closed loop of gets and of puts or increments. The event loop only times the measurement."""

    def __init__(self, plan: Plan) -> None:
        super().__init__(plan)
        self._lock = threading.Lock()
        """Guards the key sampler and the outcome."""
        self._released = threading.Event()

    async def run(self, ready: Callable[[], Awaitable[None]]) -> Outcome:
        plan = self._plan
        await self._prepare()
        kv = await asyncio.to_thread(connect, plan.endpoints, timeout=plan.timeout_s, retry_writes=plan.retry_writes)
        calls = BlockingCalls(kv, plan, rng=self._rng, keys=self._keys, values=self._values, recorder=self._recorder)
        with kv, ThreadPoolExecutor(plan.clients) as pool:
            try:
                # Starting a thread is slow while others compete for the GIL, so all start before the load.
                threads = [pool.submit(self._call_repeatedly, calls, caller) for caller in range(plan.clients)]
                await ready()
                await self._measure(lambda tasks: tasks.create_task(self._release(threads)))
            finally:
                # Threads cannot be cancelled, and the pool waits for them.
                self._recorder.end = 0.0
                self._released.set()
        return self.outcome

    async def _release(self, threads: list[Future[None]]) -> None:
        """Let the threads make calls, and wait until they have finished."""
        self._released.set()
        await asyncio.gather(*map(asyncio.wrap_future, threads))

    def _call_repeatedly(self, calls: BlockingCalls, caller: int) -> None:
        self._released.wait()
        while time.perf_counter() < self._recorder.end:
            with self._lock:
                call = calls.draw()
            call.make()
            with self._lock:
                calls.record(caller, call)
