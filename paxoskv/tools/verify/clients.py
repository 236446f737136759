"""Clients that run a seeded workload and record each call and its result."""

import asyncio
import contextlib
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

import paxoskv
from paxoskv.core import operations
from paxoskv.core.errors import ConditionFailed, OutcomeUnknown
from paxoskv.sim.history.calls import CallRecorder
from paxoskv.sim.workload import Workload
from paxoskv.tools.verify.pace import Pace

TIMEOUTS_S: Final = (0.3, 2.0)
THINK_S: Final = 0.01
PAUSE_AFTER_ERROR_S: Final = 0.02
INITIAL_TIMEOUT_S: Final = 5.0
FINAL_TIMEOUT_S: Final = 20.0


@dataclass(slots=True)
class ClientLog:
    """A client's preferred node and the times at which its calls ended."""

    node: int
    successes: list[float] = field(default_factory=list)
    failures: list[float] = field(default_factory=list)
    resumed: dict[float, float] = field(default_factory=dict)
    """When the rate limit allowed the next call, by the time of the success before it, or 0 for the first call."""

    async def wait_for_turn(self, pace: Pace, until: float, now: Callable[[], float]) -> bool:
        """Like `Pace.wait`, but note the wait, so that it does not count as an outage."""
        try:
            return await pace.wait(until)
        finally:
            if pace.is_limited:
                self.resumed.setdefault(self.successes[-1] if self.successes else 0.0, now())


def describe_unserved(logs: Sequence[ClientLog]) -> list[str]:
    """Return a warning if all calls of some clients failed."""
    count = sum(1 for log in logs if log.failures and not log.successes)
    advice = "if the nodes cannot serve that many, give fewer --clients"
    return [f"{count:,} of {len(logs):,} clients had no successful call; {advice}"] if count else []


def connect_to_one(endpoint: str) -> paxoskv.Client:
    """Return a client that cannot fail over, so that an answer shows that this node serves."""
    return paxoskv.connect([endpoint], discover=False, timeout=FINAL_TIMEOUT_S)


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

    async def prepare(self) -> None:
        """Wait until the cluster takes writes, and test the rights, without changing a key. Raises PaxosKVError."""
        async with paxoskv.connect(list(self._endpoints.values()), timeout=INITIAL_TIMEOUT_S) as kv:
            await kv.get(self.workload.keys[0], timeout=FINAL_TIMEOUT_S)
            with contextlib.suppress(ConditionFailed, OutcomeUnknown):
                await kv.cas(self.workload.keys[0], b"never written", b"", timeout=FINAL_TIMEOUT_S)

    async def run(self, until: float, pace: Pace) -> None:
        """Run all clients until the given monotonic time."""
        numbers = list(self._endpoints)
        async with asyncio.TaskGroup() as group:
            for index in range(self._count):
                log = ClientLog(numbers[index % len(numbers)])
                self.logs.append(log)
                group.create_task(self._client(index, log, until, pace))

    async def _client(self, index: int, log: ClientLog, until: float, pace: Pace) -> None:
        rng = random.Random(f"{self._seed} client {index}")
        client = self.recorder.new_client()
        addresses = list(self._endpoints.values())
        # The first call connects, so that a failure to connect is a failed call.
        kv = paxoskv.connect(addresses, prefer=self._endpoints[log.node], timeout=FINAL_TIMEOUT_S)
        try:
            while await log.wait_for_turn(pace, until, self.recorder.now):
                request = self.workload.draw()
                done = await self.recorder.execute(kv, client, request, rng.uniform(*TIMEOUTS_S))
                if done.outcome == "unknown":
                    client = self.recorder.new_client()
                if not done.is_answered:
                    log.failures.append(self.recorder.now())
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

    async def read_everything(self) -> list[int]:
        """Read every key through every node to expose lost writes. Return the number of missed reads by node."""
        return await asyncio.gather(*map(self._read_through, self._endpoints.values()))

    async def _read_through(self, endpoint: str) -> int:
        """Return the number of reads left at the first failure. Each of them could take another timeout."""
        keys, client, kv = self.workload.keys, self.recorder.new_client(), connect_to_one(endpoint)
        try:
            for index, key in enumerate(keys):
                done = await self.recorder.execute(kv, client, (operations.GET, key, None, None), FINAL_TIMEOUT_S)
                if done.outcome != "ok":
                    return len(keys) - index
            return 0
        finally:
            await kv.close()
