"""Rates and latencies of applications that send all their commands through one Redis connection to a gateway."""

import asyncio
import collections
import random
import statistics
from unittest import mock

import pytest
from harness.rules import Rules

from paxoskv.sim.system.disk import DeviceDelay
from paxoskv.transactions.attempt import TransactionAttempt
from sim.system.gateways import Redis, start_gateway
from sim.system.scripted import run

rules = Rules()
KEYS, VALUE, CALLERS = 1000, "v" * 100, 256


def bulk_load(rng, key):
    return [f"SET new:{rng.getrandbits(48)} {VALUE}"]


def sessions(rng, key):
    return [f"GET {key}" if rng.random() < 0.9 else f"SET {key} {VALUE} EX 600"]


def limiter(rng, key):
    return [f"INCR n:{key}", f"EXPIRE n:{key} 60"]


class Application:
    """Callers that share a connection to the gateway on their own machine."""

    def __init__(self, name, gateway, redis, mix):
        self.gateway, self.latencies_s = gateway, []
        self._name, self._redis, self._mix = name, redis, mix
        self._rng, self._waiting = random.Random(name), collections.deque()
        self._reading = asyncio.create_task(self._read())

    @classmethod
    async def start(cls, stage, kv, mix, name="app", keys=KEYS):
        gateway, network = await start_gateway(stage), stage.world.network
        own_machine, delay_s = {stage.here.address, gateway.host.address}, network.delay_s
        network.delay_s = lambda route: 0.00003 if set(route) == own_machine else delay_s(route)
        await kv.put_many({f"{name}:{number}": VALUE for number in range(keys)})
        return cls(name, gateway, await Redis.open(gateway.redis_address), mix)

    async def _read(self):
        while True:
            reply = await self._redis.read()
            self._waiting.popleft().set_result(reply)

    async def request(self):
        loop = asyncio.get_running_loop()
        commands, sent_at = self._mix(self._rng, f"{self._name}:{self._rng.randrange(KEYS)}"), loop.time()
        futures = [loop.create_future() for _ in commands]
        self._waiting += futures
        self._redis.send(*commands)
        assert not [reply for reply in await asyncio.gather(*futures) if str(reply).startswith("-")]
        self.latencies_s += [loop.time() - sent_at] * len(commands)

    async def saturate(self, seconds):
        """Return the commands per second."""
        loop = asyncio.get_running_loop()
        began, self.latencies_s = loop.time(), []

        async def call():
            while loop.time() < began + seconds:
                await self.request()

        await asyncio.gather(*[call() for _ in range(CALLERS)])
        return len(self.latencies_s) / (loop.time() - began)

    async def arrive(self, rate, seconds):
        async with asyncio.TaskGroup() as requests:
            for _ in range(round(rate * seconds)):
                requests.create_task(self.request())
                await asyncio.sleep(self._rng.expovariate(rate))


@pytest.mark.parametrize(("mix", "rate_min"), [(bulk_load, 33_000), (sessions, 22_000), (limiter, 30_000)])
@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_one_connection_carries_a_whole_application(mode, mix, rate_min):
    async def script(stage, kv):
        application = await Application.start(stage, kv, mix)
        await application.saturate(0.02)
        assert await application.saturate(0.1) > rate_min

    run(script, mode)


def test_sessions_take_under_8_ms_at_1000_requests_a_second():
    async def script(stage, kv):
        application = await Application.start(stage, kv, sessions)
        await application.arrive(1000, 0.6)
        assert statistics.median(application.latencies_s) < 0.008

    run(script)


@pytest.mark.parametrize("common", ["GET flag", "GET absent", "INCR total"])
def test_gateways_do_not_take_turns_on_a_key_that_all_requests_use(common):
    def mix(rng, key):
        return [common, *sessions(rng, key)]

    async def script(stage, kv):
        await kv.put("flag", "on")
        applications = [await Application.start(stage, kv, mix, f"app{number}", keys=0) for number in range(8)]
        await asyncio.gather(*[each.arrive(1000, 0.12) for each in applications])
        median_s = statistics.median([seconds for each in applications for seconds in each.latencies_s])
        assert median_s < (0.025 if common.startswith("INCR") else 0.015)

    run(script)


@rules.catches(
    "X15",
    "stray locks go one by one",
    "transactions.attempt:TransactionAttempt._await_turn",
    ", next_keys)",
    ")",
    "killed",
    limiter,
)
@rules.catches(
    "hedge",
    "a silent node gets time for each key",
    "client.policy.hedging:Hedging.limits",
    "elif request.keys_s",
    "elif False",
    "paused",
    limiter,
)
@pytest.mark.parametrize("mix", [limiter, sessions, bulk_load])
@pytest.mark.interpreted
@pytest.mark.parametrize("fault", ["killed", "paused"])
def test_a_failed_coordinator_delays_no_batch_by_100_ms(fault, mix):
    """The node fails between a batch's locks and its commit. A slow disk would set the time, so all are steady."""

    async def script(stage, kv):
        for server in stage.cluster.servers:
            server.drive.delay_s = lambda channel: DeviceDelay(0.001)
        application = await Application.start(stage, kv, mix)
        await application.saturate(0.2)  # The gateway learns how long batches take.
        load = asyncio.create_task(application.saturate(0.05))
        attempt = await first_attempt_to_lock()
        await asyncio.sleep(0.001)
        assert not attempt.has_sent_commit
        with getattr(stage, fault)(attempt._services.probes._node):
            await load
        assert max(application.latencies_s) < 0.100

    run(script)


async def first_attempt_to_lock():
    """Return the next attempt that asks for the locks after its anchor's."""
    acquire, attempts = TransactionAttempt._acquire, []

    def spy(attempt, keys, waits):
        if len(keys) > 8:
            attempts.append(attempt)
        return acquire(attempt, keys, waits)

    with mock.patch.object(TransactionAttempt, "_acquire", spy):
        while not attempts:  # noqa: ASYNC110
            await asyncio.sleep(0.0002)
    return attempts[0]


test_each_mutant_is_caught = rules.mutant_test()
