"""Spikes: a client offers three times what the cluster can serve, whether or not its earlier calls have ended.

A simulated node normally needs almost no time for its work. During a spike, each byte from a peer costs it CPU time.
A client's byte costs a tenth of that, so a refusal is cheap but not free.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterator
from typing import Final, NamedTuple

from paxoskv.client.client import Client
from paxoskv.core.errors import Overloaded, PaxosKVError
from paxoskv.sim.system.nodes import Cluster
from paxoskv.sim.system.world import World, new_client

VALUE_BYTES: Final = 4096
CAPACITY_PER_S: Final = 100
_RECOVERY_S: Final = 5.0
"""One timeout. A backlog that has arrived all at once may wait for that long."""
_OVERHEAD_BYTES: Final = 150
_PREFIX: Final = b"spike/"
_SPIKE_TIMES: Final = 3.0
_SPIKE_S_MAX: Final = 3.0
_CATCH_UP_S: Final = 5.0
"""Replicas get this long at full speed for what they have missed in earlier faults."""
_NORMAL_SHARE: Final = 0.3
_NORMAL_LATENCY_S: Final = 0.5


class Call(NamedTuple):
    """One call that has ended."""

    began_at: float
    ended_at: float
    error: PaxosKVError | None


@contextlib.contextmanager
def limited_capacity(cluster: Cluster, per_s: float = CAPACITY_PER_S, size: int = VALUE_BYTES) -> Iterator[None]:
    """Let each node replicate about `per_s` writes of this size in a second."""
    byte_s, hosts = 1 / per_s / (size + _OVERHEAD_BYTES), [server.host for server in cluster.servers]
    for host in hosts:
        host.cpu_s_per_byte = dict.fromkeys(cluster.world.network.hosts, byte_s / 10)
        host.cpu_s_per_byte.update(dict.fromkeys([each.address for each in hosts], byte_s))
    try:
        yield
    finally:
        for host in hosts:
            host.cpu_s_per_byte = {}


async def offer(world: World, per_s: float, seconds: float, action: Callable[[], Awaitable[object]]) -> list[Call]:
    """Begin calls at a fixed rate, and return once all have ended."""
    scheduler, calls = world.scheduler, []

    async def call() -> None:
        began_at, failure = scheduler.now, None
        try:
            await action()
        except PaxosKVError as error:
            failure = error
        calls.append(Call(began_at, scheduler.now, failure))

    start = scheduler.now
    async with asyncio.TaskGroup() as tasks:
        for number in range(1, round(per_s * seconds) + 1):
            tasks.create_task(call())
            await asyncio.sleep(start + number / per_s - scheduler.now)
    return calls


class Spikes:
    """The spikes of one run. Each write has a key of its own, which shows whether it has taken effect."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._world = cluster.world
        self._sent = 0
        self._written: set[bytes] = set()
        self._failed: set[bytes] = set()
        """The keys whose write has ended with a definite error."""

    async def strike(self, seconds: float) -> None:
        """Overload the cluster, beside whatever other faults it has."""
        with limited_capacity(self._cluster), contextlib.suppress(PaxosKVError):
            async with new_client(self._cluster.endpoints()) as kv:
                await self._offer(kv, _SPIKE_TIMES, min(seconds, _SPIKE_S_MAX))

    async def check_recovery(self, kv: Client) -> None:
        """Overload a cluster that has no other fault, and check that it serves a light load soon afterwards."""
        await asyncio.sleep(_CATCH_UP_S)
        with limited_capacity(self._cluster):
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._offer(kv, _SPIKE_TIMES - _NORMAL_SHARE, _SPIKE_S_MAX))
                tasks.create_task(self._offer(kv, _NORMAL_SHARE, _SPIKE_S_MAX + _RECOVERY_S))
                await asyncio.sleep(_SPIKE_S_MAX + _RECOVERY_S)
                calls = await self._offer(kv, _NORMAL_SHARE, 1.0)
        for call in calls:
            if call.error is not None or call.ended_at > call.began_at + _NORMAL_LATENCY_S:
                found = f"has taken {call.ended_at - call.began_at:.2f} s, with the error {call.error!r}"
                self._world.fail("recovery", f"{_RECOVERY_S:g} s after a spike, a write {found}")

    async def check_outcomes(self, kv: Client) -> None:
        """Check that every acknowledged write has taken effect, and none that has failed. Raises PaxosKVError."""
        found = {item.key async for item in kv.scan(_PREFIX, keys_only=True)}
        if lost := self._written - found:
            self._world.fail("lost", f"the acknowledged write of {min(lost)!r} is missing")
        if applied := self._failed & found:
            self._world.fail("indefinite", f"the write of {min(applied)!r} has taken effect after a definite error")

    async def _offer(self, kv: Client, times: float, seconds: float) -> list[Call]:
        return await offer(self._world, times * CAPACITY_PER_S, seconds, lambda: self._write(kv))

    async def _write(self, kv: Client) -> None:
        self._sent += 1
        key = _PREFIX + b"%d" % self._sent
        try:
            await kv.put(key, bytes(VALUE_BYTES))
        except PaxosKVError as error:
            self._world.marks["spike refused"] += isinstance(error, Overloaded)
            if error.definite:
                self._failed.add(key)
            raise
        self._written.add(key)
