"""Load through the blocking client, as a threaded application makes it: a thread per caller, on one client."""

import asyncio
import threading
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import Future, ThreadPoolExecutor

from paxoskv.client.blocking.client import BlockingClient, connect
from paxoskv.core.errors import PaxosKVError
from paxoskv.tools.load.application import PAUSE_AFTER_ERROR_S, Application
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
        with kv, ThreadPoolExecutor(plan.clients) as pool:
            try:
                # Starting a thread is slow while others compete for the GIL, so all start before the load.
                threads = [pool.submit(self._call_repeatedly, kv, caller) for caller in range(plan.clients)]
                await ready()
                await self._measure(lambda tasks: tasks.create_task(self._release(threads)))
            finally:
                # Threads cannot be cancelled, and the pool waits for them.
                self._end = 0.0
                self._released.set()
        return self.outcome

    async def _release(self, threads: list[Future[None]]) -> None:
        """Let the threads make calls, and wait until they have finished."""
        self._released.set()
        await asyncio.gather(*map(asyncio.wrap_future, threads))

    def _call_repeatedly(self, kv: BlockingClient, caller: int) -> None:
        plan, keys = self._plan, self._keys
        self._released.wait()
        while (began := time.perf_counter()) < self._end:
            with self._lock:
                is_read = self._rng.random() < plan.read_ratio
                key = keys.names[keys.insert() if plan.distribution == "latest" and not is_read else keys.draw()]
            is_increment = plan.op == "incr" and not is_read
            try:
                if is_read:
                    kv.get(key)
                elif is_increment:
                    kv.incr(key)
                else:
                    kv.put(key, self._values.draw())
            except PaxosKVError as error:
                with self._lock:
                    self.outcome.unknown_increments += is_increment and not error.definite
                    self._record_error(error, began)
                time.sleep(PAUSE_AFTER_ERROR_S)
            else:
                with self._lock:
                    self.outcome.acknowledged_increments += is_increment
                    self._record_success(caller, began)
