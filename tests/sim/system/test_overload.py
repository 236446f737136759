"""A cluster that is offered more than it can serve keeps working, refuses the rest, and recovers at once."""

import asyncio
import contextlib
import itertools
import random
import statistics
from unittest import mock

import pytest
from harness.rules import Rules

from paxoskv.client.nodes.throttle import Throttle
from paxoskv.client.transactions.execution import begin_hold, execute
from paxoskv.core.address import Address
from paxoskv.core.errors import OutcomeUnknown, Overloaded
from paxoskv.core.gate import REFUSED, Gate
from paxoskv.core.operations import PUT
from paxoskv.core.transaction import Action
from paxoskv.server.monitoring.survey import assess
from paxoskv.sim.system.disk import DeviceDelay
from paxoskv.sim.system.scenario import ROOMY, SPIKE, SPIKE_WINDOW_BYTES, add_spike, draw
from paxoskv.sim.system.simulation import simulate
from paxoskv.sim.system.spikes import CAPACITY_PER_S, VALUE_BYTES, limited_capacity, offer
from sim.system import scripted
from sim.system.faults import seen_by
from sim.system.gateways import Redis, blocked, codes, http, reset_connections, start_gateway
from sim.system.test_http_ids import api_address, enable_api
from sim.system.test_throttling import first_choice, write_for

MODES = pytest.mark.parametrize("mode", ["paxos", "raft"])
FRONT_ENDS = pytest.mark.parametrize("front_end", ["node", "gateway"])
VALUE = "v" * VALUE_BYTES
RECOVERY_S = 2
rules = Rules()


def run(script, mode="paxos", limits=(), **options):
    roomy = {"window_bytes": SPIKE_WINDOW_BYTES, "cache_bytes": 1 << 28, "journal_bytes": 1 << 28, **dict(limits)}
    with mock.patch.dict(ROOMY, roomy, timer_slack_s=0.005):
        scripted.run(script, mode, **options)


def writer(*clients, size=VALUE_BYTES):
    """Return an action that writes a random key through one of the clients."""
    rng = random.Random(0)
    return lambda: rng.choice(clients).put(b"key/%d" % rng.randrange(2000), bytes(size))


async def measure_capacity(stage, write, callers=16):
    """Return the writes per second of callers that wait for their results, and then run at half of that."""
    since, ends = stage.now + 1, []

    async def repeat():
        while stage.now < since + 2:
            await write()
            ends.append(stage.now)

    await asyncio.gather(*[repeat() for _ in range(callers)])
    capacity = sum([since <= end < since + 2 for end in ends]) / 2
    await offer(stage.world, capacity / 2, 2, write)
    return capacity


@contextlib.asynccontextmanager
async def spike(stage, kv, seconds):
    """Overload the cluster. The block begins after three seconds, and the spike lasts for this much longer."""
    with limited_capacity(stage.cluster):
        calls = asyncio.create_task(offer(stage.world, 3 * CAPACITY_PER_S, seconds + 3, writer(kv)))
        await asyncio.sleep(3)
        yield
        assert any([isinstance(call.error, Overloaded) for call in await calls])


def gates(stage):
    return [server.node.dispatcher.admission.gate for server in stage.cluster.servers]


def refusals(stage):
    return sum([gate.refusals for gate in gates(stage)])


def unthrottled(kv):
    """Let a client send every new call, as one of release 0.6.0 does."""
    for link in kv._router.links:
        link.throttles = (mock.Mock(Throttle(), **{"holds_back.return_value": False}),) * 2
    return kv


def durations_s(calls):
    return sorted([call.ended_at - call.began_at for call in calls])


@rules.catches("load", "no limit", "core.gate:Gate._watch", "watched is None or", "True or", "raft", 4096, 100)
@MODES
@pytest.mark.parametrize(("size", "per_s"), [(4096, 100), (64, 400)])
def test_at_three_times_the_capacity_the_cluster_works_refuses_the_rest_and_recovers(mode, size, per_s):
    async def script(stage, kv):
        async with stage.connect() as other:
            with limited_capacity(stage.cluster, per_s, size):
                write, seconds = writer(kv, other, size=size), 8
                capacity = await measure_capacity(stage, write)
                ends_at = stage.now + seconds
                during, steady = await asyncio.gather(
                    offer(stage.world, 2.5 * capacity, seconds, write),
                    offer(stage.world, 0.5 * capacity, seconds + RECOVERY_S + 1, write),
                )
        during += [call for call in steady if call.began_at < ends_at]
        after = [call for call in steady if call.began_at >= ends_at + RECOVERY_S]
        goodput = sum([not call.error and call.ended_at < ends_at for call in during]) / seconds / capacity
        refused = durations_s([call for call in during if isinstance(call.error, Overloaded)])
        assert goodput >= 0.8
        assert sum([not call.error.definite for call in during if call.error]) <= 0.01 * len(during)
        assert refused[len(refused) // 2] < 0.3
        assert not [call.error for call in after if call.error]
        assert durations_s(after)[-1] < 0.25

    run(script, mode, {"window_bytes": 8 * (size + 150)} if size > 64 else {"window_bytes": 16_384})


def test_a_client_sends_an_overloaded_cluster_little_more_than_it_serves():
    async def script(stage, kv):
        async with spike(stage, kv, 3):
            before = stage.sent_bytes()
            await asyncio.sleep(3)
            assert (stage.sent_bytes() - before) / VALUE_BYTES < 1.5 * 3 * CAPACITY_PER_S

    run(script)


@rules.catches("Y3", "the node exempts nothing", "core.gate:Gate._enter", "is_exempt and", "False and", "raft")
@rules.catches(
    "Y3",
    "the client exempts nothing",
    "client.requests.retry:RetryingRequest._is_throttled",
    "operations.ends_other_work(",
    "False and (",
    "raft",
)
@MODES
def test_the_client_that_causes_a_spike_keeps_and_releases_its_locks_and_leases_without_a_refusal(mode):
    calls = []

    async def script(stage, kv):
        async with contextlib.AsyncExitStack() as held:
            locks = [await held.enter_async_context(kv.lock(f"held/lock/{n}", ttl=3)) for n in range(4)]
            lease = await held.enter_async_context(kv.lease(ttl=3))
            await lease.put("held/leased", "v")
            async with spike(stage, kv, 6):
                await asyncio.sleep(4)
                assert all([lock.held for lock in locks])
                assert (await stage.read("held/leased")) == b"v"
                assert len(await kv.status()) == 3
                await held.aclose()
                assert [await stage.read(key) for key in ("held/lock/0", "held/leased")] == [None, None]
        own = [call for call in calls if (call.key or b"").startswith(b"held/") and call.operation != "get"]
        assert len(own) > 20
        assert not [call for call in own if isinstance(call.error, Overloaded)]

    run(script, mode, on_call=calls.append)


@rules.catches("Y3", "few renewals are exempt", "core.gate:_Limit.may_exempt", "_RENEWALS_MIN", "32", "raft")
@MODES
def test_the_client_that_causes_a_spike_renews_a_lease_of_many_keys_without_a_refusal(mode):
    calls = []

    async def script(stage, kv):
        async with kv.lease(ttl=3) as lease:
            for number in range(120):
                await lease.put(f"held/{number}", "v")
            calls.clear()
            async with spike(stage, kv, 4):
                pass
        own = [call for call in calls if (call.key or b"").startswith(b"held/")]
        assert len(own) > 4 * 120
        assert not [call for call in own if call.error]

    run(script, mode, on_call=calls.append)


@rules.catches("Y3", "a commit waits", "server.clients.admission:Admission.begin", "ends_hold or ", "", "raft")
@MODES
def test_a_transaction_that_holds_keys_commits_during_its_clients_spike_of_transactions(mode):
    async def script(stage, kv):
        numbers, commits = itertools.count(), []

        def write():
            return execute(client, [Action(PUT, b"key/%d" % next(numbers), VALUE.encode())], {}, 5)

        async with stage.through(1) as client:
            keys = [b"held/%d" % number for number in range(5)]
            holds = [(await begin_hold(client, [key], [key], [], 5, False, 5000))[0] for key in keys]
            with limited_capacity(stage.cluster):
                calls = asyncio.create_task(offer(stage.world, 3 * CAPACITY_PER_S, 4, write))
                await stage.until(lambda: refusals(stage))
                for key, hold in zip(keys, holds, strict=True):
                    commit = execute(client, [Action(PUT, key, b"v")], {}, 5, hold=hold)
                    commits.append(asyncio.gather(commit, return_exceptions=True))
                    await asyncio.sleep(0.1)
                assert not [each for [each] in await asyncio.gather(*commits) if isinstance(each, Exception)]
                await calls
        assert [await stage.read(key) for key in keys] == [b"v"] * len(keys)

    run(script, mode)


@MODES
def test_a_watch_stays_current_while_its_node_refuses_every_request_of_a_client(mode):
    async def script(stage, kv):
        async with stage.through(2) as watcher, watcher.watch("k") as events:
            await anext(events)
            with refusing(stage, 2):
                with pytest.raises(Overloaded):
                    await watcher.get("k")
                await kv.put("k", "new")
                async with asyncio.timeout(1):
                    assert (await anext(events)).value == b"new"

    run(script, mode)


@contextlib.contextmanager
def refusing(stage, *nodes):
    """Let the gates of these nodes refuse all operations on single keys."""
    with contextlib.ExitStack() as stack:
        for node in [stage.server(each).node for each in nodes]:

            def refuse(operations, connection, node=node):
                node.context.loop.call_soon(node.dispatcher.deliver, [(each, REFUSED) for each in operations])

            stack.enter_context(mock.patch.object(node.dispatcher.admission, "submit", refuse))
        yield


@rules.catches(
    "Y5",
    "a refusal ends the doubt",
    "client.requests.retry:RetryingRequest.run",
    "self._doubt or error",
    "error",
    "paxos",
)
@MODES
def test_a_write_whose_reply_was_lost_stays_in_doubt_although_every_resend_is_refused(mode):
    async def script(stage, kv):
        await kv.put("k", "0")
        with blocked(stage, (1, 2, 3), [None]):
            write = asyncio.create_task(kv.incr("k", timeout=2))
            assert await stage.read("k") == b"1"
            for node in (1, 2, 3):
                reset_connections(stage, stage.here, node)
        with refusing(stage, 1, 2, 3):
            [error] = await asyncio.gather(write, return_exceptions=True)
        assert isinstance(error, OutcomeUnknown)

    run(script, mode)


def test_a_refused_call_tries_the_other_nodes_and_fails_long_before_its_timeout():
    async def script(stage, kv):
        await kv.put("k", "0")
        for node in (1, 2, 3):
            with refusing(stage, node):
                await kv.incr("k")
        began_at = stage.now
        with refusing(stage, 1, 2, 3), pytest.raises(Overloaded):
            await kv.incr("k", timeout=30)
        assert stage.now < began_at + 0.5
        assert (await kv.get("k")).value == b"3"

    run(script)


@rules.catches("load", "the limit stays", "client.nodes.throttle:Throttle.holds_back", " * 0.5**doublings", "")
def test_a_clients_reads_do_not_keep_its_writes_throttled_after_the_last_refusal():
    async def script(stage, kv):
        await kv.put("k", "v")
        async with stage.through(1) as client:
            with refusing(stage, 1), pytest.raises(Overloaded):
                await client.put("k", "v")
            recovers_at = stage.now + 5

            async def read():
                while stage.now < recovers_at + 1:
                    await client.get("k")

            writes = offer(stage.world, 20, 6, writer(client, size=8))
            calls, *_ = await asyncio.gather(writes, *[read() for _ in range(40)])
        assert isinstance(calls[0].error, Overloaded)
        assert not [call for call in calls if call.error and call.began_at > recovers_at]

    run(script, limits={"latency_s": 0.02})


@rules.catches(
    "load",
    "relapses outlast an overload",
    "client.requests.retry:RetryingRequest._share_throttle",
    "probation.forget_relapses()",
    "pass",
)
def test_after_a_refusal_calls_soon_return_to_a_node_that_has_often_seemed_slow():
    async def script(stage, kv):
        await write_for(stage, [kv], 0.5)
        for _ in range(5):  # The fifth probation lasts for 4 s.
            while first_choice(kv) != 1:
                await write_for(stage, [kv], 0.1, rate=50)
            with stage.paused(1):
                await write_for(stage, [kv], 0.1)
        assert first_choice(kv) == 2
        with refusing(stage, 1, 2, 3), pytest.raises(Overloaded):
            await kv.put("k", "v")
        await write_for(stage, [kv], 1.5, rate=50)
        assert first_choice(kv) == 1

    run(script)


@rules.catches(
    "load", "bursts prolong the shedding", "core.gate:_Limit.end_interval", " and not self.has_drained", "", "raft"
)
@MODES
def test_bursts_below_the_capacity_do_not_keep_a_node_shedding_after_a_spike(mode):
    async def script(stage, kv):
        async with stage.through(1) as client:
            with limited_capacity(stage.cluster):
                write = writer(client)
                capacity = await measure_capacity(stage, write)

                def burst():
                    return asyncio.gather(*[write() for _ in range(round(capacity))])

                ends_at = stage.now + 3
                spiking, steady, bursts = await asyncio.gather(
                    offer(stage.world, 3 * capacity, 3, write),
                    offer(stage.world, capacity / 5, 14, write),
                    offer(stage.world, 0.5, 14, burst),
                )
        assert any([isinstance(call.error, Overloaded) for call in spiking])
        assert not [call for call in steady + bursts if call.error and call.began_at > ends_at + 6]

    run(script, mode)


@rules.catches(
    "Y4",
    "one queue for all",
    "core.gate:Gate._enter",
    "limit.arrived += 1",
    "limit.arrived += 1; connection = 0",
    "raft",
)
@MODES
def test_a_greedy_client_does_not_starve_a_quiet_one(mode):
    async def script(stage, kv):
        await kv.put("k", "v")
        async with stage.connect() as quiet, spike(stage, unthrottled(kv), 3):
            calls = await offer(stage.world, 10, 3, writer(quiet))
        assert not [call.error for call in calls if call.error]
        assert durations_s(calls)[len(calls) // 2] < 0.6

    run(script, mode)


@rules.catches("Y4", "the next round is shed", "core.gate:_Limit.may_start", "waiting.is_in_next_round or ", "", "raft")
@MODES
def test_a_quiet_client_with_a_short_timeout_is_not_shed_between_batches_of_results(mode):
    async def script(stage, kv):
        await kv.put("k", "v")
        async with stage.connect(timeout=2) as quiet, spike(stage, unthrottled(kv), 3):
            calls = await offer(stage.world, 10, 3, writer(quiet))
        assert not [call.error for call in calls if call.error]

    run(script, mode)


@MODES
def test_a_spike_of_writes_in_the_form_of_renewals_does_not_starve_a_quiet_client(mode):
    async def script(stage, kv):
        value = bytes(1000)
        keys = [b"cached/%d" % number for number in range(1000)]
        await kv.put_many(dict.fromkeys(keys, value))
        order = itertools.cycle(keys)
        async with stage.connect() as quiet:
            with limited_capacity(stage.cluster, 200, len(value)):
                calls = asyncio.create_task(
                    offer(stage.world, 500, 6, lambda: kv.cas(next(order), value, value, ttl=99))
                )
                await asyncio.sleep(3)
                own = await offer(stage.world, 20, 3, writer(quiet, size=8))
                assert any([isinstance(call.error, Overloaded) for call in await calls])
        assert not [call.error for call in own if call.error]

    run(script, mode)


@pytest.mark.interpreted
@MODES
@pytest.mark.parametrize("limits", [{"disk_s": 0.1}, {"latency_s": 0.075}], ids=["slow disks", "regions"])
def test_below_the_capacity_a_high_latency_causes_no_refusal_and_little_delay(mode, limits):
    means_s = []

    async def script(stage, kv):
        for server in stage.cluster.servers:  # Random stalls would differ between the two runs.
            server.drive.delay_s = lambda channel: DeviceDelay(stage.world.scenario.disk_s)
        await asyncio.sleep(3)
        calls = await offer(stage.world, 400, 6, writer(kv, size=8))
        assert not [call.error for call in calls if call.error]
        assert not refusals(stage)
        means_s.append(statistics.mean(durations_s(calls)))

    run(script, mode, limits | {"window_bytes": 1 << 20})
    with mock.patch.object(Gate, "_watch"):  # No lane is ever limited.
        run(script, mode, limits | {"window_bytes": 1 << 20})
    assert means_s[0] < 1.1 * means_s[1]


@MODES
def test_links_that_suddenly_become_slow_cause_no_refusal(mode):
    async def script(stage, kv):
        calls = asyncio.create_task(offer(stage.world, 500, 5, writer(kv, size=8)))
        await asyncio.sleep(1.5)
        addresses = [server.host.address for server in stage.cluster.servers]
        stage.world.network.slow.update(dict.fromkeys(itertools.permutations(addresses, 2), 0.1))
        assert not [call.error for call in await calls if call.error]
        assert not refusals(stage)

    run(script, mode, {"window_bytes": 1 << 20})


@MODES
def test_a_burst_that_fits_into_its_timeout_is_served(mode):
    async def script(stage, kv):
        async with stage.through(1) as client:  # Hedges would multiply the burst.
            with limited_capacity(stage.cluster):
                write = writer(client)
                await measure_capacity(stage, write)
                results = await asyncio.gather(*[write() for _ in range(2 * CAPACITY_PER_S)], return_exceptions=True)
        assert {type(each) for each in results} == {int}

    run(script, mode)


async def open_front_end(stage, front_end):
    """Return its Redis address and its HTTP address."""
    if front_end == "gateway":
        gateway = await start_gateway(stage)
        return gateway.redis_address, gateway.api_address
    await enable_api(stage)
    return Address.parse(stage.server(1).client_address), api_address(stage, 1)


@MODES
@FRONT_ENDS
@pytest.mark.parametrize("protocol", ["redis", "http"])
def test_a_front_end_refuses_the_excess_and_applies_exactly_the_other_writes(mode, front_end, protocol):
    async def script(stage, kv):
        (redis_address, http_address), numbers = await open_front_end(stage, front_end), itertools.count()
        written, in_doubt, idle = set(), set(), []

        async def write():
            key = f"key/{next(numbers)}"
            if protocol == "redis":
                redis = idle.pop() if idle else await Redis.open(redis_address)
                [outcome] = codes([await redis.call(f"SET {key} {VALUE}")])
                idle.append(redis)
            else:
                outcome, _ = await http(http_address, f"PUT kv/{key}", VALUE)
            if outcome in ("-OVERLOADED", 503):
                raise Overloaded(key)
            if outcome in ("-UNKNOWN", 500):
                in_doubt.add(key.encode())
                raise OutcomeUnknown(key)
            assert outcome in ("OK", 200, 201, 204)
            written.add(key.encode())

        with limited_capacity(stage.cluster):
            capacity = await measure_capacity(stage, write)
            ends_at = stage.now + 6
            during = await offer(stage.world, 3 * capacity, 6, write)
            await asyncio.sleep(ends_at + RECOVERY_S - stage.now)
            assert stage.now < ends_at + RECOVERY_S + 0.01
            after = await offer(stage.world, capacity / 2, 1, write)
        assert sum([not call.error and call.ended_at < ends_at for call in during]) >= 0.7 * 6 * capacity
        assert not [call for call in after if call.error or call.ended_at > call.began_at + 0.25]
        # At the onset, a replica that is far behind starts about 30 hedges, which may all time out.
        assert len(in_doubt) <= 0.03 * len(during)
        assert {item.key async for item in kv.scan("key/", keys_only=True)} - in_doubt == written

    run(script, mode)


@FRONT_ENDS
def test_no_write_of_a_redis_pipeline_runs_behind_a_refused_one(front_end):
    async def script(stage, kv):
        address = (await start_gateway(stage)).redis_address if front_end == "gateway" else None
        redis = await Redis.open(address or Address.parse(stage.server(1).client_address))
        with refusing(stage, 1, 2, 3):
            redis.send("SET page 1", "SET pointer 1")
            first = await redis.read()
        assert codes([first, await redis.read()]) == ["-OVERLOADED", "-UNAVAILABLE"]
        assert await redis.pipeline("GET page", "GET pointer") == [None, None]

    run(script)


@MODES
def test_health_and_the_status_show_the_wait_and_the_refusals_until_the_spike_has_passed(mode):
    async def script(stage, kv):
        async with spike(stage, kv, 2):
            await asyncio.sleep(2)
            statuses = await kv.status()
            busiest = max(statuses, key=lambda status: status["admission"]["refusals"])
            assert busiest["admission"]["waited_s"] > 1
            assert busiest["recent_wait_ms"] > 100
            for health in [assess(statuses), seen_by(stage, busiest["node"])]:
                assert ("node-overloaded", busiest["node"]) in [(each.kind, each.node) for each in health.findings]
        await asyncio.sleep(12)
        assert assess(await kv.status()).findings == []

    run(script, mode)


@rules.catches("load", "no limit in a random run", "core.gate:Gate._watch", "watched is None or", "True or", "paxos")
@rules.catches(
    "Y1",
    "a refused write starts",
    "core.gate:Gate._refuse",
    "limit.refused += 1",
    "limit.refused += 1; self._started.append(Operation(operation.kind, operation.key, operation.argument))",
    "raft",
)
@MODES
def test_a_random_run_with_a_spike_has_refusals_and_recovers(mode):
    report = simulate(add_spike(draw(3, mode, nodes=3)))
    assert report.failure is None
    assert report.marks[f"fault {SPIKE}"]
    assert report.marks["spike refused"]


test_mutant = rules.mutant_test()
