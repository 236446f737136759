"""Clients that run a seeded workload and record each call and its result."""

import asyncio
import random
import time
from dataclasses import dataclass, field
from typing import Final

import paxoskv
from paxoskv.core import operations
from paxoskv.sim.history.calls import CallRecorder
from paxoskv.sim.workload import Workload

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
                    self.recorder.initially(key, entry.value, entry.version)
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
                done = await self.recorder.execute(kv, client, request, rng.uniform(*TIMEOUTS_S))
                if done.outcome == "unknown":
                    client = self.recorder.new_client()
                if not done.is_answered:
                    await asyncio.sleep(PAUSE_AFTER_ERROR_S)
                    continue
                log.successes.append(self.recorder.now())
                if state := done.state_after(request):
                    self.workload.saw(request[1], *state)
                elif request[0] == operations.INCR:
                    self.workload.saw(request[1], str(done.result).encode(), done.version or 0)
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
                    done = await self.recorder.execute(kv, client, request, FINAL_TIMEOUT_S)
                    failed += done.outcome != "ok"
            finally:
                await kv.close()
        return failed
