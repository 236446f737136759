"""Clients that run a seeded workload and record each call and its result."""

import asyncio
import random
import time
from dataclasses import dataclass, field
from typing import Final

import paxoskv
from paxoskv.check.history import History, Operation
from paxoskv.core import operations
from paxoskv.core.errors import ConditionFailed, PaxosKVError
from paxoskv.sim.workload import Request, Workload

TIMEOUTS_S: Final = (0.3, 2.0)
THINK_S: Final = 0.01
PAUSE_AFTER_ERROR_S: Final = 0.02
INITIAL_TIMEOUT_S: Final = 5.0
FINAL_TIMEOUT_S: Final = 20.0


@dataclass(slots=True)
class ClientLog:
    """A client's preferred node and the times of its successful operations."""

    node: int
    successes: list[float] = field(default_factory=list)


class CallRecorder:
    """Records a history. Times are seconds since the recorder was created."""

    def __init__(self) -> None:
        self.history = History()
        self.began = time.monotonic()
        self._clients = 0

    def now(self) -> float:
        """The history's time."""
        return time.monotonic() - self.began

    def new_client(self) -> int:
        """Return an unused client id. A client takes a new id after an unknown outcome."""
        self._clients += 1
        return self._clients

    async def call(self, kv: paxoskv.Client, client: int, request: Request, timeout: float) -> Operation:
        """Perform one call, record it and return the record."""
        outcome, result, version = "unknown", None, None
        start, finish = self.now(), None
        try:
            result, version = await _perform(kv, request, timeout)
            outcome, finish = "ok", self.now()
        except ConditionFailed as error:
            outcome, finish = error.code, self.now()
            result, version = error.value, error.version
        except PaxosKVError as error:
            if error.definite:
                outcome, finish = "failed", self.now()
        except asyncio.CancelledError:
            self._add(client, request, start, None, "unknown", None, None)
            raise
        return self._add(client, request, start, finish, outcome, result, version)

    def _add(
        self,
        client: int,
        request: Request,
        start: float,
        finish: float | None,
        outcome: str,
        result: bytes | int | bool | None,
        version: int | None,
    ) -> Operation:
        kind, key, argument, condition = request
        operation = Operation(
            len(self.history) + 1,
            client,
            operations.KIND_NAMES[kind],
            key,
            start,
            finish,
            outcome,
            argument,
            condition,
            result,
            version,
        )
        self.history.add(operation)
        return operation


def _seen(operation: Operation) -> tuple[bytes | None, int] | None:
    """Return the key's value and version, if the result reveals them."""
    if operation.version is None or isinstance(operation.result, bool):
        return None
    if operation.outcome == "ok" and operation.kind in ("put", "cas", "swap"):
        assert isinstance(operation.argument, bytes)
        return operation.argument, operation.version
    if operation.outcome == "ok" and operation.kind == "incr":
        return b"%d" % int(operation.result or 0), operation.version
    if operation.kind == "append" or isinstance(operation.result, int):
        return None
    return operation.result, operation.version


async def _perform(
    kv: paxoskv.Client, request: Request, timeout: float
) -> tuple[bytes | int | bool | None, int | None]:
    kind, key, argument, condition = request
    if kind == operations.GET:
        entry = await kv.get(key, timeout=timeout)
        return entry.value, entry.version
    if kind == operations.PUT:
        assert isinstance(argument, bytes)
        assert condition is None or isinstance(condition, int)
        return None, await kv.put(key, argument, if_version=condition, timeout=timeout)
    if kind == operations.DELETE:
        assert condition is None or isinstance(condition, int)
        return await kv.delete(key, if_version=condition, timeout=timeout), 0
    if kind == operations.CAS:
        assert isinstance(argument, bytes)
        assert condition is None or isinstance(condition, bytes)
        return None, await kv.cas(key, condition, argument, timeout=timeout)
    if kind == operations.INCR:
        assert isinstance(argument, int)
        counter = await kv.incr(key, argument, timeout=timeout)
        return counter.value, counter.version
    assert isinstance(argument, bytes)
    if kind == operations.APPEND:
        appended = await kv.append(key, argument, timeout=timeout)
        return appended.length, appended.version
    swapped = await kv.swap(key, argument, timeout=timeout)
    return swapped.old, swapped.version


class Clients:
    """Closed-loop clients. They resend writes as by default, but prefer different nodes, so that proposers contend."""

    def __init__(
        self,
        endpoints: dict[int, str],
        count: int,
        keys: int,
        seed: int,
        recorder: CallRecorder,
        workload: str,
        prefix: bytes = b"",
    ) -> None:
        self.logs: list[ClientLog] = []
        self.recorder = recorder
        rng = random.Random(f"{seed} workload")
        self.workload = Workload(workload, keys, reads=0.35, hot=0.1, rng=rng, prefix=prefix)
        self._endpoints = endpoints
        self._count = count
        self._seed = seed

    async def record_initial_state(self) -> None:
        """Record the initial values of existing keys. Raises PaxosKVError."""
        kv = paxoskv.connect(list(self._endpoints.values()), timeout=INITIAL_TIMEOUT_S)
        try:
            for key in self.workload.keys:
                entry = await kv.get(key)
                if entry.value is not None:
                    self.recorder.history.initial[key] = entry.value, entry.version
        finally:
            await kv.close()

    async def run(self, until: float) -> None:
        """Run all clients until the given monotonic time."""
        numbers = list(self._endpoints)
        async with asyncio.TaskGroup() as group:
            for index in range(self._count):
                log = ClientLog(numbers[index % len(numbers)])
                self.logs.append(log)
                group.create_task(self._client(index, log, until))

    async def _client(self, index: int, log: ClientLog, until: float) -> None:
        rng = random.Random(f"{self._seed} client {index}")
        client = self.recorder.new_client()
        addresses = list(self._endpoints.values())
        kv = paxoskv.connect(addresses, prefer=self._endpoints[log.node], timeout=FINAL_TIMEOUT_S)
        try:
            await kv
            while time.monotonic() < until:
                request = self.workload.draw()
                operation = await self.recorder.call(kv, client, request, rng.uniform(*TIMEOUTS_S))
                if operation.outcome == "unknown":
                    client = self.recorder.new_client()
                if operation.outcome in ("unknown", "failed"):
                    await asyncio.sleep(PAUSE_AFTER_ERROR_S)
                    continue
                log.successes.append(self.recorder.now())
                if (seen := _seen(operation)) is not None:
                    self.workload.saw(operation.key, *seen)
                await asyncio.sleep(rng.uniform(0, 2 * THINK_S))
        finally:
            await kv.close()

    async def read_everything(self) -> int:
        """Read every key through every node to expose lost writes. Return the number of failed reads."""
        failed = 0
        for endpoint in self._endpoints.values():
            kv = paxoskv.connect(list(self._endpoints.values()), prefer=endpoint, timeout=FINAL_TIMEOUT_S)
            try:
                for key in self.workload.keys:
                    request = (operations.GET, key, None, None)
                    client = self.recorder.new_client()
                    operation = await self.recorder.call(kv, client, request, FINAL_TIMEOUT_S)
                    failed += operation.outcome != "ok"
            finally:
                await kv.close()
        return failed
