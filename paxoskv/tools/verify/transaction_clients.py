"""Clients that run the list-append and bank workloads side by side."""

import asyncio
import contextlib
import random
import time
from collections.abc import Callable
from typing import Final

import paxoskv
from paxoskv.core.errors import OutcomeUnknown, PaxosKVError, Unavailable
from paxoskv.tools.verify.clients import FINAL_TIMEOUT_S, PAUSE_AFTER_ERROR_S, THINK_S, ClientLog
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
        self._prefix = prefix

    async def prepare(self) -> None:
        """Open the bank's accounts. No key with the prefix may exist yet. Raises PaxosKVError."""
        async with paxoskv.connect(list(self._endpoints.values()), timeout=_OPENING_TIMEOUT_S) as kv:
            try:
                await self._bank.open_accounts(kv)
            except OutcomeUnknown as error:
                # Nothing will use these keys, so it is definite that the run did not happen.
                raise Unavailable(
                    f"the run did not start, because its first transaction got no answer: {error}"
                ) from None

    async def run(self, until: float) -> None:
        """Run all clients until the given monotonic time."""
        numbers = list(self._endpoints)
        async with asyncio.TaskGroup() as group:
            for index in range(self._count):
                rank, position = divmod(index, len(self.workloads))
                log = ClientLog(numbers[(rank + position) % len(numbers)])
                self.logs.append(log)
                group.create_task(self._client(index + 1, self.workloads[position], log, until))

    async def read_everything(self) -> int:
        """Read every key through every node to expose lost writes. Return the number of reads without an answer."""
        missed = 0
        for workload in self.workloads:
            workload.final_reads_missed = sum([await self._read_through(node, workload) for node in self._endpoints])
            missed += workload.final_reads_missed
        return missed

    async def delete_keys(self) -> None:
        """Delete the run's keys, as far as the cluster answers. The prefix must not be empty."""
        with contextlib.suppress(PaxosKVError):
            async with paxoskv.connect(list(self._endpoints.values())) as kv:
                await kv.delete_prefix(self._prefix)

    def _connect(self, node: int) -> paxoskv.Client:
        return paxoskv.connect(list(self._endpoints.values()), prefer=self._endpoints[node])

    async def _client(self, client: int, workload: Workload, log: ClientLog, until: float) -> None:
        rng = random.Random(f"{self._seed} client {client}")
        kv = self._connect(log.node)
        try:
            while time.monotonic() < until:
                if await workload.record(kv, client, workload.draw(rng), rng.uniform(*_TIMEOUTS_S)):
                    log.successes.append(self._now())
                    await asyncio.sleep(rng.uniform(0, 2 * THINK_S))
                else:
                    await asyncio.sleep(PAUSE_AFTER_ERROR_S)
        finally:
            await kv.close()

    async def _read_through(self, node: int, workload: Workload) -> int:
        """Return the number of reads left at the first failure. Each of them could take another timeout."""
        calls = workload.final_reads()
        kv = self._connect(node)
        try:
            for index, call in enumerate(calls):
                if not await workload.record(kv, f"final-{node}", call, FINAL_TIMEOUT_S):
                    return len(calls) - index
            return 0
        finally:
            await kv.close()
