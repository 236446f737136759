"""Trials of a busy cluster: one node fails at 70% of the capacity, or the load exceeds the capacity.

A simulated node normally needs almost no time for its work. Here each byte of input costs it CPU time, so that copies
and recovery compete with the calls. A trial first measures the capacity, and then offers calls at a fixed rate, whether
or not the earlier ones have ended.
"""

import asyncio
import contextlib
import statistics
from collections.abc import AsyncIterator, Iterator
from typing import Final, NamedTuple

from paxoskv.client.client import Client
from paxoskv.client.policy import Hedging
from paxoskv.core.errors import PaxosKVError
from paxoskv.core.limits import Retention
from paxoskv.sim.system.disk import CHANNELS
from paxoskv.sim.system.nodes import Server
from paxoskv.sim.system.trials.trial import Trial, TrialFailed
from paxoskv.sim.system.world import new_client

STRIKES: Final = ("kill", "power-cut", "restart", "pause", "throttle", "isolate", "slow-link", "disk-hang")
# A write costs about ten times the real CPU time, which keeps the number of calls in a run small. As on a real node, it
# costs its coordinator three to four times as much as another replica.
_CLIENT_BYTE_S: Final = 7e-6
_PEER_BYTE_S: Final = 2e-7
_CLIENTS: Final = 12
_WATCHERS: Final = 2
_SATURATING_CALLERS: Final = 48
_ACCOUNTS: Final = [b"account/%d" % number for number in range(10)]
_MIX: Final = {"write": 70, "transaction": 26, "lock": 4}
_BUSY_SHARE: Final = 0.7
_OVERLOAD_SHARE: Final = 1.5
_RECOVERY_S: Final = 1.0
_WRITE_S_MAX: Final = 0.5
_WINDOW_S: Final = 0.6
# Hot keys keep the results of resends for some seconds, and their writes are larger meanwhile.
_LATENCY_TIMES_MAX: Final = 2.5
# Equal runs differ by about 10%. The first hedges cost as much again: a node in a long iteration looks paused.
_THROUGHPUT_SHARE_MIN: Final = 0.8
_AMPLE_S: Final = 120.0


class _Call(NamedTuple):
    kind: str
    began_at: float
    ended_at: float


class _NoHedging(Hedging):
    """Keeps the hedge delays beyond the length of a trial."""

    def __init__(self) -> None:
        super().__init__()
        self.delays_s = [_AMPLE_S / 4] * len(self.delays_s)

    def record_latency(self, request_class: int, seconds: float, now: float, farthest_s: float = 0.0) -> None:
        """Ignore the sample."""


class _Load:
    """Plain writes, transactions on ten hot keys and locks, from several clients."""

    def __init__(self, trial: Trial, clients: list[Client]) -> None:
        self.calls: list[_Call] = []
        self.errors: list[str] = []
        self._clients = clients
        self._rng = trial.world.new_rng("load")
        self._scheduler = trial.world.scheduler

    async def call(self) -> None:
        """Make one random call, and record its times or its error."""
        rng, began_at = self._rng, self._scheduler.now
        kv, [kind] = rng.choice(self._clients), rng.choices([*_MIX], [*_MIX.values()])
        try:
            if kind == "write":
                await kv.put(b"plain/%d" % rng.randrange(500), rng.randbytes(8))
            elif kind == "transaction":
                first, second = rng.sample(_ACCOUNTS, 2)
                await kv.atomic().incr(first).incr(second).commit()
            else:
                async with kv.lock(b"lock/%d" % rng.randrange(32), ttl=30, timeout=kv._timeout):
                    pass
        except PaxosKVError as error:
            self.errors.append(f"a {kind} that began at {began_at:.3f} s has failed: {error!r}")
        else:
            self.calls.append(_Call(kind, began_at, self._scheduler.now))

    async def measure_capacity(self) -> float:
        """Return the calls per second of many callers that never wait."""
        since = self._scheduler.now + _WINDOW_S / 2

        async def repeat() -> None:
            while self._scheduler.now < since + _WINDOW_S:
                await self.call()

        await asyncio.gather(*[repeat() for _ in range(_SATURATING_CALLERS)])
        return sum([since <= call.ended_at < since + _WINDOW_S for call in self.calls]) / _WINDOW_S

    @contextlib.asynccontextmanager
    async def offering(self, calls_per_s: float) -> AsyncIterator[None]:
        """Begin calls at this rate during the block, and then wait for all of them."""

        async def begin_calls() -> None:
            due_at = self._scheduler.now
            while True:
                due_at += 1 / calls_per_s
                await asyncio.sleep(due_at - self._scheduler.now)
                calls.append(asyncio.create_task(self.call()))

        calls: list[asyncio.Task[None]] = []
        pacer = asyncio.create_task(begin_calls())
        try:
            yield
        finally:
            pacer.cancel()
        await asyncio.gather(*calls)

    def median_s(self, kind: str, since: float) -> float:
        """Return the median latency of the calls that began in one window."""
        calls = [call for call in self.calls if call.kind == kind and since <= call.began_at < since + _WINDOW_S]
        return statistics.median([call.ended_at - call.began_at for call in calls])


@contextlib.asynccontextmanager
async def _loading(trial: Trial, hedges: bool = True, **options: float) -> AsyncIterator[_Load]:
    """Connect clients and watchers. Afterwards, check the calls, the accounts and the watches. Raises TrialFailed."""
    for server in trial.cluster.servers:
        server.host.cpu_s_per_byte = dict.fromkeys(trial.network.hosts, _PEER_BYTE_S)
        server.host.cpu_s_per_byte[trial.host.address] = _CLIENT_BYTE_S
    clients = [new_client(trial.cluster.endpoints(), **options) for _ in range(_CLIENTS)]
    load, last = _Load(trial, clients), b"1000000"
    watched = _ACCOUNTS[-1]

    async def watch(kv: Client) -> None:
        async with kv.watch(watched) as events:
            async for event in events:
                if event.value == last:
                    return

    async with contextlib.AsyncExitStack() as stack:
        for kv in clients:
            if not hedges:
                kv._router.hedging = _NoHedging()
            await stack.enter_async_context(kv)
        await trial.require("opening the accounts", kv.put_many(dict.fromkeys(_ACCOUNTS, b"0")))
        watchers = [asyncio.create_task(watch(each)) for each in clients[:_WATCHERS]]
        for watcher in watchers:
            stack.callback(watcher.cancel)
        yield load
        if load.errors:
            raise TrialFailed("progress", f"{load.errors[0]}; {len(load.errors)} calls have failed in all")
        entries = await trial.require_all("reading the accounts", map(kv.get, _ACCOUNTS))
        expected = 2 * sum([call.kind == "transaction" for call in load.calls])
        if (total := sum([int(entry.value or 0) for entry in entries])) != expected:
            raise TrialFailed("lost" if total < expected else "duplicate", f"the accounts have {total}, not {expected}")
        await trial.require("the last write", kv.put(watched, last))
        if (await asyncio.wait(watchers, timeout=_RECOVERY_S))[1]:
            raise TrialFailed("watch", f"a watch lacks the last write after {_RECOVERY_S:g} s")
        await trial.require_all("watching", watchers)


async def busy_fault(trial: Trial) -> None:
    """One node fails at 70% of the capacity. No call fails, and a second after the fault the latency is as before."""
    rng, scheduler, servers = trial.rng, trial.world.scheduler, trial.cluster.servers
    strike = STRIKES[trial.world.scenario.seed % len(STRIKES)]
    async with _loading(trial) as load:
        capacity = await load.measure_capacity()
        async with load.offering(_BUSY_SHARE * capacity):
            before = scheduler.now
            await asyncio.sleep(_WINDOW_S)
            victim = max(servers, key=_count_commits) if rng.random() < 0.75 else rng.choice(servers)
            trial.log(f"strikes {victim.host.name} with {strike}; the capacity is {capacity:.0f} calls per second")
            await _strike(trial, victim, strike, rng.choice((0.1, 0.5, 1.0)))
            after = scheduler.now + _RECOVERY_S
            await asyncio.sleep(_RECOVERY_S + _WINDOW_S)
    slowest_s = max([call.ended_at - call.began_at for call in load.calls if call.kind == "write"])
    trial.log(found := f"the slowest write took {slowest_s * 1000:.0f} ms")
    if slowest_s > _WRITE_S_MAX and trial.world.scenario.mode == "paxos":
        raise TrialFailed("progress", found)
    for kind in _MIX:
        before_s, after_s = load.median_s(kind, before), load.median_s(kind, after)
        trial.log(
            found := f"a {kind} took {before_s * 1000:.1f} ms before the {strike}, and {after_s * 1000:.1f} after"
        )
        if after_s > _LATENCY_TIMES_MAX * before_s:
            raise TrialFailed("recovery", found)


def _count_commits(server: Server) -> int:
    return 0 if server.node is None else server.node.driver.transactions.counters["commits"]


async def _strike(trial: Trial, victim: Server, strike: str, seconds: float) -> None:
    """Let a node fail in one of the ways in STRIKES, and return when the fault has ended."""
    assert victim.process is not None
    loop, ends_at = victim.process.loop, trial.world.scheduler.now + seconds
    if strike in ("kill", "power-cut"):
        victim.kill(cuts_power=strike == "power-cut")
    elif strike == "restart":
        victim.request_stop()
        await trial.world.wait_until(lambda: not loop.is_alive, _AMPLE_S)
    elif strike == "pause":
        loop.pause(seconds)
    elif strike == "throttle":
        while trial.world.scheduler.now < ends_at:
            loop.pause(0.05)
            await asyncio.sleep(0.1)
    elif strike == "disk-hang":
        victim.drive.hung_until = dict.fromkeys(CHANNELS, ends_at)
    with _failing_links(trial, victim, strike):
        await asyncio.sleep(ends_at - trial.world.scheduler.now)
    victim.start()


@contextlib.contextmanager
def _failing_links(trial: Trial, victim: Server, strike: str) -> Iterator[None]:
    network, own = trial.network, victim.host.address
    peers = [server.host.address for server in trial.cluster.servers if server is not victim]
    routes = [route for peer in peers for route in ((own, peer), (peer, own))]
    if strike == "isolate":
        network.blocked.update(routes)
    elif strike == "slow-link":
        network.slow.update(dict.fromkeys(routes, 0.1))
    yield
    network.blocked.clear()
    network.slow.clear()
    network.retransmit()


async def overload(trial: Trial) -> None:
    """The load jumps beyond the capacity. The cluster works it off about as fast with hedging as without."""
    scheduler, rates = trial.world.scheduler, {}
    async with _loading(trial, hedges=False, timeout=_AMPLE_S) as load:
        capacity = await load.measure_capacity()
    for hedges in (False, True):
        await asyncio.sleep(Retention().age_ms / 1000)  # The results of the last load would make each write larger.
        async with _loading(trial, hedges, timeout=_AMPLE_S) as load:
            async with load.offering(capacity / 2):  # The clients learn short hedge delays.
                await asyncio.sleep(2 * _WINDOW_S)
            began_at, count = scheduler.now, len(load.calls)
            async with load.offering(_OVERLOAD_SHARE * capacity):
                await asyncio.sleep(2 * _WINDOW_S)
            rates[hedges] = (len(load.calls) - count) / (scheduler.now - began_at)
    trial.log(found := f"{rates[True]:.0f} calls per second have ended with hedging, and {rates[False]:.0f} without")
    if rates[True] < _THROUGHPUT_SHARE_MIN * rates[False]:
        raise TrialFailed("copies", found)
