"""The workload of the native client: single-key calls, bulk calls, updates and scans, some of them cancelled."""

import asyncio
import random
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final

from paxoskv.client.client import Client
from paxoskv.client.key_operations import KeyOperations
from paxoskv.core import operations
from paxoskv.core.errors import PaxosKVError
from paxoskv.sim.history.calls import Completion, classify, perform
from paxoskv.sim.system.borrower import Borrower
from paxoskv.sim.system.history import LEDGER_PREFIX
from paxoskv.sim.system.world import World, new_client
from paxoskv.sim.workload import Request, Workload

DATA_PREFIX: Final = b"data/"
COLD_PREFIX: Final = b"cold/"
LEDGERS: Final = (LEDGER_PREFIX + b"a", LEDGER_PREFIX + b"b")
_BORROWER_SHARE: Final = 0.4
_BURSTS: Final = (1, 1, 1, 2, 4, 12)
_TIMEOUTS_S: Final = (0.02, 0.3, 2.0, 5.0, 5.0)


def draw_client(rng: random.Random, endpoints: list[str]) -> Client:
    """Create an unconnected client with random options."""
    return new_client(
        endpoints,
        prefer=rng.choice((None, rng.randrange(len(endpoints)))),
        retry_writes=rng.random() < 0.8,
        discover=rng.random() < 0.8,
    )


async def run_in_bursts(
    world: World,
    rng: random.Random,
    count: int,
    call: Callable[[], Coroutine[Any, Any, None]],
    bursts: tuple[int, ...] = _BURSTS,
) -> None:
    """Start about `count` calls during the fault phase, without waiting for earlier ones."""
    pause_s = world.scenario.duration_s * sum(bursts) / len(bursts) / max(count, 1)
    async with asyncio.TaskGroup() as tasks:
        while not world.is_calm:
            for _ in range(rng.choice(bursts)):
                task = tasks.create_task(call())
                if rng.random() < world.scenario.cancel:
                    asyncio.get_running_loop().call_later(1e-5 * 10_000 ** rng.random(), task.cancel)
            await world.idle(rng.expovariate(1 / pause_s))


class RecordedClient:
    """Makes calls through a client and records them in the history. Errors are recorded, not raised."""

    def __init__(
        self, world: World, name: str, kv: Client, on_state: Callable[[bytes, bytes | None, int], None]
    ) -> None:
        """`on_state` gets each key, value and version that a call returns."""
        self.last_error: PaxosKVError | None = None
        self._world = world
        self._history = world.history
        self._name = name
        self._kv = kv
        self.operations: KeyOperations = kv
        """What makes the calls on one key."""
        self._on_state = on_state

    async def execute(self, request: Request, timeout: float) -> bool:
        """Make one call, and return whether it was answered."""
        kind, key, argument, condition = request
        number = self._history.begin(self._name, operations.KIND_NAMES[kind], key, argument, condition)
        return self._record(number, request, await perform(self.operations, request, timeout))

    def _record(self, number: int, request: Request, done: Completion) -> bool:
        if (error := done.error) and not done.is_answered:
            assert error.retryable or not error.definite, f"call {number} is valid, but was refused: {error!r}"
            self.last_error = error
            self._world.marks[f"error {error.code}"] += 1
            self._world.log(self._name, f"call {number} raises {error!r}")
        self._history.complete(number, done.outcome, done.result, done.version)
        if state := done.state_after(request):
            self._on_state(request[1], *state)
        return done.is_answered

    async def put_many(self, items: dict[bytes, bytes]) -> None:
        """Write several keys with one bulk call."""
        numbers = [self._history.begin(self._name, "put", key, value) for key, value in items.items()]
        for number, key, result in zip(numbers, items, await self._kv.put_many(items), strict=True):
            if isinstance(result, PaxosKVError):
                self._record(number, (operations.PUT, key, items[key], None), classify(result))
            else:
                self._history.complete(number, "ok", None, result)

    async def append_by_update(self, key: bytes, suffix: bytes, timeout: float) -> None:
        """Append through the compare-and-swap loop of `Client.update`."""
        number = self._history.begin(self._name, "append", key, suffix)
        try:
            value, version = await self._kv.update(key, lambda old: (old or b"") + suffix, timeout=timeout)
        except PaxosKVError as error:
            self._history.complete(number, "failed" if error.definite else "unknown")
        else:
            self._history.complete(number, "ok", len(value or b""), version)

    async def scan(self, start: bytes, end: bytes, limit: int | None, timeout: float) -> None:
        """Scan a range. This counts as a read of every key that the scan has passed, so a skipped key is caught."""
        began_at, known = self._world.scheduler.now, list(self._history.keys)
        found: dict[bytes, tuple[bytes, int]] = {}
        last, is_complete = b"", False
        try:
            async for key, value, version in self._kv.scan(start=start, end=end, limit=limit, timeout=timeout):
                assert start <= key < end, f"a scan from {start!r} to {end!r} has returned {key!r}"
                assert key > last, f"a scan has returned {key!r} after {last!r}"
                found[key], last = (value, version), key
            is_complete = limit is None or len(found) < limit
        except PaxosKVError as error:
            if not error.retryable:
                raise
        assert limit is None or len(found) <= limit, f"a scan has returned more than {limit} keys"
        self._world.marks["scan completed" if is_complete else "scan cut short"] += 1
        for key in dict.fromkeys([*found, *known]):
            if start <= key < end and (is_complete or key <= last):
                self._history.record_read(self._name, key, began_at, *found.get(key, (None, 0)))


class NativeWorkload:
    """The calls of one client process."""

    def __init__(self, world: World, name: str, kv: Client, workload: Workload) -> None:
        self._world = world
        self._kv = kv
        self._workload = workload
        self._rng = world.new_rng(f"{name} calls")
        self._client = RecordedClient(world, name, kv, self._record_state)
        if (rng := world.new_rng(f"{name} loans")).random() < _BORROWER_SHARE:
            self._client.operations = Borrower(world, kv, rng)

    def _record_state(self, key: bytes, value: bytes | None, version: int) -> None:
        if key.startswith(DATA_PREFIX):
            self._workload.saw(key, value, version)

    async def run(self, count: int, cold_keys: int) -> None:
        """Write the cold keys, and make about `count` calls."""
        cold = {COLD_PREFIX + b"%02d" % number: b"cold value %d" % number for number in range(cold_keys)}
        try:
            await asyncio.gather(self._start_up(cold), run_in_bursts(self._world, self._rng, count, self._call))
        finally:
            await self._kv.close()

    async def _start_up(self, cold: dict[bytes, bytes]) -> None:
        # All clients begin with the same call at the same moment, as the workers of one application do.
        await self._client.execute((operations.APPEND, LEDGERS[0], self._world.history.new_token(), None), 5.0)
        await self._client.put_many(cold)

    async def _call(self) -> None:
        await self._draw_call(self._rng.choice(_TIMEOUTS_S))

    def _draw_call(self, timeout: float) -> Awaitable[object]:
        rng, client, share = self._rng, self._client, self._rng.random()
        if share < 0.75:
            return client.execute(self._workload.draw(), timeout)
        if share < 0.85:
            return client.execute(
                (operations.APPEND, rng.choice(LEDGERS), self._world.history.new_token(), None), timeout
            )
        if share < 0.89:
            return client.execute((operations.GET, rng.choice(LEDGERS), None, None), timeout)
        if share < 0.93:
            return client.append_by_update(rng.choice(LEDGERS), self._world.history.new_token(), timeout)
        bounds = [COLD_PREFIX, COLD_PREFIX + b"04", DATA_PREFIX, DATA_PREFIX + b"b", DATA_PREFIX + b"d", b"e"]
        start, end = sorted(rng.sample(bounds, 2))
        return client.scan(start, end, rng.choice((None, None, 1, 3)), timeout)
