"""Load through the Python client, as an application makes it: a task per caller, with default retries and routing."""

import asyncio
import contextlib
import os
import random
import time
from collections.abc import Awaitable, Callable

from paxoskv.client.client import Client, connect
from paxoskv.core.errors import ConditionFailed, PaxosKVError
from paxoskv.core.scan import prefix_end
from paxoskv.tools.load.generator import OPEN_LOOP_IN_FLIGHT_MAX, OPEN_LOOP_TICK_S, Generator
from paxoskv.tools.load.keys import Keys
from paxoskv.tools.load.plan import Outcome, Plan
from paxoskv.tools.load.recorder import PAUSE_AFTER_ERROR_S, Recorder
from paxoskv.tools.load.transfers import AMOUNT_MAX, transfer
from paxoskv.tools.load.values import Values


def _preferred_endpoints(plan: Plan) -> list[str | None]:
    """Return `prefer` for each client object of this process. With route=any, the processes divide the endpoints."""
    if plan.route == "any":
        count = len(plan.endpoints)
        return [plan.endpoints[index % count] for index in range(plan.part, max(count, plan.parts), plan.parts)]
    return [None] * (plan.clients if plan.driver == "client-each" else 1)


class Application:
    """One process's part of a load, with the interface of `Generator`."""

    def __init__(self, plan: Plan) -> None:
        self._recorder = Recorder(plan)
        self.outcome = self._recorder.outcome
        self._plan = plan
        self._rng = random.Random(plan.seed)
        self._keys = Keys(plan, self._rng)
        self._prefix_end = prefix_end(os.fsencode(plan.prefix))
        self._values = Values(0, self._rng)
        self._stop = asyncio.Event()

    def stop(self) -> None:
        """End the measurement now."""
        self._stop.set()

    async def run(self, ready: Callable[[], Awaitable[None]]) -> Outcome:
        """Preload, connect, await `ready` and measure. Raises like `Generator.run`."""
        plan = self._plan
        await self._prepare()
        async with contextlib.AsyncExitStack() as stack:
            clients = [
                await stack.enter_async_context(
                    connect(plan.endpoints, timeout=plan.timeout_s, retry_writes=plan.retry_writes, prefer=endpoint)
                )
                for endpoint in _preferred_endpoints(plan)
            ]
            await ready()
            await self._measure(lambda tasks: self._start_callers(tasks, clients))
        return self.outcome

    async def _prepare(self) -> None:
        await Generator(self._plan).prepare()  # Refuses an oversized value before it is allocated.
        self._values = Values(self._plan.value_size, self._rng)

    def _start_callers(self, tasks: asyncio.TaskGroup, clients: list[Client]) -> None:
        if self._plan.rate:
            tasks.create_task(self._open_loop(tasks, clients))
        else:
            for caller in range(self._plan.clients):
                tasks.create_task(self._call(clients[caller % len(clients)], caller, time.perf_counter(), True))

    async def _measure(self, start_callers: Callable[[asyncio.TaskGroup], object]) -> None:
        plan = self._plan
        self._recorder.schedule_window(time.perf_counter())
        async with asyncio.TaskGroup() as tasks:
            start_callers(tasks)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._stop.wait(), plan.warmup_s + plan.duration_s)
            self._recorder.close_window()
        self._recorder.finish()

    async def _open_loop(self, tasks: asyncio.TaskGroup, clients: list[Client]) -> None:
        """Start calls on schedule. Latency counts from the scheduled time."""
        began, rate, started = time.perf_counter(), self._plan.rate, 0
        pending: set[asyncio.Task[None]] = set()
        while (now := time.perf_counter()) < self._recorder.end:
            due = int((now - began) * rate)
            admitted = min(due, started + OPEN_LOOP_IN_FLIGHT_MAX - len(pending))
            for number in range(started + 1, admitted + 1):
                task = tasks.create_task(self._call(clients[number % len(clients)], 0, began + number / rate, False))
                pending.add(task)
                task.add_done_callback(pending.discard)
            if admitted < due and now >= self._recorder.start:
                self.outcome.errors["not-sent"] += due - admitted
            started = due
            await asyncio.sleep(OPEN_LOOP_TICK_S)

    async def _call(self, kv: Client, caller: int, began: float, repeats: bool) -> None:
        """Make one call or, with `repeats`, one after another until the measurement ends."""
        plan, recorder = self._plan, self._recorder
        while began < recorder.end:
            is_read = self._rng.random() < plan.read_ratio
            is_increment = plan.op == "incr" and not (is_read or plan.transaction)
            try:
                await (self._read(kv) if is_read else self._write(kv))
            except PaxosKVError as error:
                self.outcome.unknown_increments += is_increment and not error.definite
                recorder.record_error(error, began, time.perf_counter())
                await asyncio.sleep(PAUSE_AFTER_ERROR_S)
                began = time.perf_counter()
            else:
                self.outcome.acknowledged_increments += is_increment
                recorder.record_success(caller, began, ended := time.perf_counter())
                began = ended
            if not repeats:
                return

    def _read(self, kv: Client) -> Awaitable[object]:
        key = self._keys.names[self._keys.draw()]
        return self._scan(kv, key) if self._plan.op == "scan" else kv.get(key)

    def _write(self, kv: Client) -> Awaitable[object]:
        plan, keys = self._plan, self._keys
        if plan.transaction:
            return self._write_pair(kv, *keys.draw_pair())
        key = keys.names[keys.insert() if plan.distribution == "latest" or plan.op == "scan" else keys.draw()]
        if plan.op == "incr":
            return kv.incr(key)
        return self._read_and_swap(kv, key) if plan.op == "rmw" else kv.put(key, self._values.draw())

    def _write_pair(self, kv: Client, first: bytes, second: bytes) -> Awaitable[object]:
        if self._plan.op == "put":
            return kv.atomic().put(first, self._values.draw()).put(second, self._values.draw()).commit()
        amount = self._rng.randint(1, AMOUNT_MAX)
        if self._plan.op == "incr":
            return kv.atomic().incr(first, -amount).incr(second, amount).commit()
        return transfer(kv, first, second, amount)

    async def _scan(self, kv: Client, start: bytes) -> None:
        limit = self._rng.randint(1, self._plan.scan_length)
        found = [item async for item in kv.scan(start=start, end=self._prefix_end, limit=limit)]
        self.outcome.scans += 1
        self.outcome.scanned_keys += len(found)

    async def _read_and_swap(self, kv: Client, key: bytes) -> None:
        """Retry without backoff, unlike `Client.update`, so that the loop is the same as on other stores."""
        deadline = time.perf_counter() + self._plan.timeout_s
        while True:
            try:
                await kv.put(key, self._values.draw(), if_version=(await kv.get(key)).version)
                return
            except ConditionFailed:
                if time.perf_counter() > deadline:
                    raise
