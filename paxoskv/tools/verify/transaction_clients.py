"""Clients that run the list-append and bank workloads side by side."""

import asyncio
import random
from collections.abc import Callable
from typing import Final

import paxoskv
from paxoskv.tools.verify.clients import FINAL_TIMEOUT_S, PAUSE_AFTER_ERROR_S, THINK_S, ClientLog, connect_to_one
from paxoskv.tools.verify.pace import Pace
from paxoskv.tools.verify.transaction_workloads import Bank, ListAppend, Workload

_TIMEOUTS_S: Final = (0.3, 4.0)
"""Longer than for single keys, because transactions on the same keys wait for each other."""
_OPENING_TIMEOUT_S: Final = 20.0
"""A new cluster enables transactions only once all its members have met."""


class TransactionClients:
    """Closed-loop clients, half for each workload. They prefer different nodes, so that coordinators contend."""

    def __init__(
        self, endpoints: dict[int, str], count: int, keys: int, seed: int, now: Callable[[], float], prefix: bytes = b""
    ) -> None:
        self.logs: list[ClientLog] = []
        self._bank = Bank(keys, prefix, now)
        self.workloads: tuple[Workload, ...] = (ListAppend(keys, prefix, now), self._bank)
        self._endpoints = endpoints
        self._count = count
        self._seed = seed
        self._now = now

    async def prepare(self) -> None:
        """Open the bank's accounts. No key with the prefix may exist yet. Raises PaxosKVError."""
        async with paxoskv.connect(list(self._endpoints.values()), timeout=_OPENING_TIMEOUT_S) as kv:
            await self._bank.open_accounts(kv)

    async def run(self, until: float, pace: Pace) -> None:
        """Run all clients until the given monotonic time."""
        numbers = list(self._endpoints)
        async with asyncio.TaskGroup() as group:
            for index in range(self._count):
                rank, position = divmod(index, len(self.workloads))
                log = ClientLog(numbers[(rank + position) % len(numbers)])
                self.logs.append(log)
                group.create_task(self._client(index + 1, self.workloads[position], log, until, pace))

    async def read_everything(self) -> list[int]:
        """Read every key through every node to expose lost writes. Return the number of missed reads by node."""
        missed = []
        for workload in self.workloads:
            missed.append(await asyncio.gather(*[self._read_through(node, workload) for node in self._endpoints]))
            workload.final_reads_missed = sum(missed[-1])
        return [sum(of_node) for of_node in zip(*missed, strict=True)]

    async def _client(self, client: int, workload: Workload, log: ClientLog, until: float, pace: Pace) -> None:
        rng = random.Random(f"{self._seed} client {client}")
        kv = paxoskv.connect(list(self._endpoints.values()), prefer=self._endpoints[log.node])
        try:
            while await log.wait_for_turn(pace, until, self._now):
                if await workload.record(kv, client, workload.draw(rng), rng.uniform(*_TIMEOUTS_S)):
                    log.successes.append(self._now())
                    await asyncio.sleep(rng.uniform(0, 2 * THINK_S))
                else:
                    log.failures.append(self._now())
                    await asyncio.sleep(PAUSE_AFTER_ERROR_S)
        finally:
            await kv.close()

    async def _read_through(self, node: int, workload: Workload) -> int:
        """Return the number of reads left at the first failure. Each of them could take another timeout."""
        calls = workload.final_reads()
        kv = connect_to_one(self._endpoints[node])
        try:
            for index, call in enumerate(calls):
                if not await workload.record(kv, f"final-{node}", call, FINAL_TIMEOUT_S):
                    return len(calls) - index
            return 0
        finally:
            await kv.close()
