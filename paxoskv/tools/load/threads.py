"""Load through the blocking client, as a threaded application makes it: a thread per caller, on one client."""

import asyncio
import threading
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor

from paxoskv import sync
from paxoskv.core.errors import PaxosKVError
from paxoskv.tools.load.application import PAUSE_AFTER_ERROR_S, Application
from paxoskv.tools.load.plan import Outcome, Plan


class ThreadedApplication(Application):
    """A closed loop of gets and of puts or increments. The event loop only times the measurement."""

    def __init__(self, plan: Plan) -> None:
        super().__init__(plan)
        self._lock = threading.Lock()
        """Guards the key sampler and the outcome."""

    async def run(self, ready: Callable[[], Awaitable[None]]) -> Outcome:
        plan = self._plan
        await self._prepare()
        kv = await asyncio.to_thread(
            sync.connect, plan.endpoints, timeout=plan.timeout_s, retry_writes=plan.retry_writes
        )
        with kv, ThreadPoolExecutor(plan.clients) as pool:

            async def call_in_thread(caller: int) -> None:
                await asyncio.wrap_future(pool.submit(self._call_repeatedly, kv, caller))

            def start_callers(tasks: asyncio.TaskGroup) -> None:
                for caller in range(plan.clients):
                    tasks.create_task(call_in_thread(caller))

            await ready()
            try:
                await self._measure(start_callers)
            finally:
                self._end = 0.0  # Threads cannot be cancelled, and the pool waits for them.
        return self.outcome

    def _call_repeatedly(self, kv: sync.BlockingClient, caller: int) -> None:
        plan, keys = self._plan, self._keys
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
                    kv.put(key, self._value)
            except PaxosKVError as error:
                with self._lock:
                    self.outcome.unknown_increments += is_increment and not error.definite
                    self._record_error(error, began)
                time.sleep(PAUSE_AFTER_ERROR_S)
            else:
                with self._lock:
                    self.outcome.acknowledged_increments += is_increment
                    self._record_success(caller, began)
