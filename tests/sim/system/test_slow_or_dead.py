"""The client tells a slow connection from a dead one by its progress."""

import asyncio
import contextlib
import itertools
import statistics

import pytest
from harness.rules import Rules

from paxoskv.client.policy import WRITE, Limits, State
from paxoskv.client.requests.attempt import Attempt
from paxoskv.client.requests.kinds import KeyRequest
from paxoskv.client.transactions.execution import begin_hold
from paxoskv.core import operations
from paxoskv.core.errors import OutcomeUnknown
from paxoskv.sim.system.seeds import SystemSimulations
from paxoskv.sim.system.world import new_client
from sim.system import scripted
from sim.system.scripted import run

rules = Rules()
catches = rules.catches
MB = 1_000_000
THIN = 2_000_000
both_modes = pytest.mark.parametrize("mode", ["paxos", "raft"])


def now():
    return asyncio.get_running_loop().time()


async def warm_up(kv):
    """Let the client learn the usual latency, which makes it hedge as early as it ever does."""
    for number in range(60):
        await kv.put(f"warm/{number}", "v")
        await kv.get(f"warm/{number}")


def connections(kv):
    return [link.connection for link in kv._router.links]


@catches(
    "progress", "no second dial", "client.nodes.link:Link._on_stalled", "self._needs_dial.set()", "pass", "paxos", 0
)
@both_modes
@pytest.mark.parametrize("idle_s", [0, 20])
def test_forgotten_connections_cost_under_a_second_and_no_lock(mode, idle_s):
    async def script(stage, kv):
        await warm_up(kv)
        async with kv.lock("job", ttl=3) as lock:
            stage.forget_connections()
            await asyncio.sleep(idle_s)
            for count in range(1, 21):
                began = now()
                assert (await kv.incr("n", timeout=30)).value == count
                assert now() - began < 1
                await asyncio.sleep(0.2)
            assert lock.held

    run(script, mode)


@catches(
    "progress",
    "no probe before the id",
    "client.nodes.link:Link._probe_while_unverified",
    "connection is self",
    "not self",
)
def test_a_client_replaces_a_connection_that_died_before_the_cluster_had_an_id():
    async def script(stage, _):
        await stage.start(1)
        kv = stage.through(1)
        put = asyncio.create_task(kv.put("k", "v", timeout=60))
        await asyncio.sleep(1)
        stage.forget_connections()
        await stage.start(2, 3)
        await stage.until(put.done, within_s=10)
        assert put.result()
        await kv.close()

    run(script, is_formed=False)


def test_a_client_with_one_endpoint_replaces_its_forgotten_connection():
    async def script(stage, _):
        async with new_client(stage.cluster.first_endpoints[:1], discover=False) as kv:
            await kv.put("k", "v")
            stage.forget_connections()
            began = now()
            assert (await kv.incr("n")).value == 1
            assert now() - began < 1

    run(script)


def test_a_watch_continues_after_its_connection_is_forgotten():
    async def script(stage, kv):
        async with kv.watch("k") as watch:
            await watch.next()
            await asyncio.sleep(10)
            stage.forget_connections()
            await stage.remote(lambda other: other.put("k", "v"))
            began = now()
            assert (await watch.next()).value == b"v"
            assert now() - began < 3

    run(script)


def test_a_node_that_resumes_keeps_its_connection_and_the_write_on_it():
    async def script(stage, kv):
        await warm_up(kv)
        before = connections(kv)
        for server in stage.cluster.servers:
            server.process.loop.pause(1.5)
        assert (await kv.incr("n")).value == 1
        await asyncio.sleep(3)
        assert connections(kv) == before

    run(script, retry_writes=False)


def test_idle_time_does_not_delay_the_replacement_of_a_connection_with_a_write_that_cannot_be_resent():
    async def script(stage, kv):
        await asyncio.sleep(30)
        stage.forget_connections()
        began = now()
        with pytest.raises(OutcomeUnknown):
            await kv.incr("n", timeout=30)
        assert now() - began < 2

    run(script, retry_writes=False)


@catches(
    "progress",
    "no receipts",
    "server.clients.connection:ClientConnection._confirm_receipt",
    "self._write(_RECEIPT)",
    "pass",
    "paxos",
    1,
    100_000,
    THIN,
)
@both_modes
@pytest.mark.parametrize(
    ("count", "size", "bits_per_s"), [(1, MB, THIN), (1, 200_000, THIN // 8), (20, 50_000, THIN), (600, 1000, THIN)]
)
def test_an_upload_over_a_thin_link_is_sent_about_once(mode, count, size, bits_per_s):
    async def script(stage, kv):
        await warm_up(kv)
        stage.limit_bandwidth(bits_per_s)
        before, sent = connections(kv), stage.sent_bytes()
        await asyncio.gather(*[kv.put(f"k{number}", bytes(size), timeout=30) for number in range(count)])
        await asyncio.sleep(5)
        assert stage.sent_bytes() - sent < 1.2 * count * size
        assert connections(kv) == before

    run(script, mode)


@catches(
    "progress",
    "replication is no reason",
    "client.policy.progress:Progress._latest_progress",
    "probe.is_replicating",
    "0",
    "raft",
)
@both_modes
def test_a_value_that_needs_most_of_the_timeout_to_reach_the_peers_is_sent_once(mode):
    async def script(stage, kv):
        await warm_up(kv)
        for node in (1, 2, 3):
            stage.limit_bandwidth(THIN, node)
        sent = stage.sent_bytes()
        await kv.put("k", bytes(300_000))
        await asyncio.sleep(1)
        assert stage.sent_bytes() - sent < 1.2 * 300_000

    run(script, mode)


@both_modes
def test_values_are_not_repeated_while_one_peer_has_a_thin_link_and_the_other_a_slow_commit(mode):
    simulations = SystemSimulations(mode)
    assert simulations.configuration(990).trial == "thin-peers"
    assert simulations.simulate(990).failure is None


@catches(
    "progress",
    "late first receipt",
    "server.peers.listener:PeerConnection._report_partial_frame",
    "not self._is_frame_slow",
    "False",
)
def test_a_node_knows_of_a_slow_transfer_at_once_even_if_it_has_just_got_a_receipt():
    async def script(stage, kv):
        stage.limit_bandwidth(10 * THIN, 3)
        async with stage.through(1) as first:
            for number in range(5):
                await first.put("small", "v")
                await first.put(f"large/{number}", bytes(300_000))
                await stage.until(lambda: stage.server(1).node.peers.links[3].is_transferring, within_s=0.03)
                await asyncio.sleep(1)

    run(script)


@catches(
    "progress", "arrival ignored", "paxos.propose.rounds:Rounds.on_refused", "not message.exceptions", "False", (2, 3)
)
@pytest.mark.parametrize("slow", [(2, 3), (3,)], ids=["unchosen", "chosen"])
def test_a_large_value_is_not_resent_to_replicas_that_wait_for_their_disks(slow):
    async def script(stage, kv):
        async with stage.through(1) as first:
            await warm_up(first)
            for node in slow:
                stage.server(node).drive.hung_until["journal"] = stage.now + 1.5
            sent = stage.sent_bytes(1)
            await first.put("k", bytes(300_000))
            await asyncio.sleep(2)
            assert stage.sent_bytes(1) - sent < 2.2 * 300_000

    run(script)


@catches("progress", "reported for ever", "paxos.durability:Durability.committed", "awaited <= sequence", "False")
def test_a_large_value_is_resent_if_the_votes_that_follow_its_arrival_are_lost():
    async def script(stage, kv):
        async with stage.through(1) as first:
            await warm_up(first)
            for node in (2, 3):
                stage.server(node).drive.hung_until["journal"] = stage.now + 0.4
            write = asyncio.ensure_future(first.put("k", bytes(300_000)))
            await asyncio.sleep(0.39)
            for node in (2, 3):
                stage.server(node).node.driver.engine.durability._held.clear()
            assert not write.done()
            await asyncio.wait_for(write, 0.2)

    run(script)


@catches("progress", "hung disk awaited", "paxos.propose.rounds:Rounds.on_refused", " and is_awaited", "")
def test_a_chosen_large_batch_is_not_kept_for_a_disk_that_hangs():
    async def script(stage, kv):
        async with stage.through(1) as first:
            await warm_up(first)
            stage.server(3).drive.hung_until["journal"] = stage.now + 60
            await first.put("k", bytes(100_000))
            await asyncio.sleep(3.5)
            assert not stage.server(1).node.driver.engine.proposer.rounds.batches

    run(script)


@both_modes
@pytest.mark.parametrize(("count", "size"), [(1, MB), (10, 100_000)])
def test_a_download_over_a_thin_link_is_sent_about_once(mode, count, size):
    async def script(stage, kv):
        await kv.put_many([(f"k{number}", bytes(size)) for number in range(count)])
        await warm_up(kv)
        stage.limit_bandwidth(THIN)
        received = stage.received_bytes()
        await asyncio.gather(*[kv.get(f"k{number}", timeout=30) for number in range(count)])
        await asyncio.sleep(5)
        assert stage.received_bytes() - received < 1.25 * count * size

    run(script, mode)


def test_a_timeout_during_an_upload_names_the_remedy():
    async def script(stage, kv):
        stage.limit_bandwidth(THIN)
        with pytest.raises(OutcomeUnknown, match="a slow link needs a longer timeout"):
            await kv.put("k", bytes(MB), timeout=1)

    run(script)


def test_one_stall_does_not_delay_the_failover_of_later_large_values():
    async def script(stage, kv):
        await warm_up(kv)
        for server in stage.cluster.servers:
            server.drive.hung_until = dict.fromkeys(server.drive.hung_until, stage.world.scheduler.now + 1)
        await kv.put("k", bytes(5000))
        await asyncio.sleep(3)
        await warm_up(kv)
        stage.cluster.servers[0].process.loop.pause(60)
        began = now()
        await kv.put("k", bytes(100_000), timeout=30)
        assert now() - began < 0.1

    run(script, prefer=0)


def test_late_replies_do_not_keep_a_busy_client_on_a_slow_node():
    async def script(stage, kv):
        async def timed_get():
            began = now()
            await kv.get("k")
            return now() - began

        await warm_up(kv)
        stage.world.network.slow[stage.host(1).address, stage.here.address] = 0.2
        gets = []
        for _ in range(300):
            gets.append(asyncio.create_task(timed_get()))
            await asyncio.sleep(0.004)
        assert statistics.median((await asyncio.gather(*gets))[200:]) < 0.01

    run(script, prefer=0)


def test_a_node_that_stops_reading_under_load_keeps_its_connection(monkeypatch):
    monkeypatch.setattr("paxoskv.client.nodes.link._IN_FLIGHT_MAX", 20)
    monkeypatch.setattr("paxoskv.server.clients.connection._IN_FLIGHT_MAX", 20)

    async def script(stage, kv):
        for server in stage.cluster.servers:
            server.drive.hung_until = dict.fromkeys(server.drive.hung_until, stage.world.scheduler.now + 3)
        before = connections(kv)
        await asyncio.gather(*[kv.put(f"k{number}", "v") for number in range(20)])
        assert connections(kv) == before

    run(script, prefer=0, retry_writes=False)


def test_a_large_value_finds_a_node_behind_forgotten_idle_connections():
    async def script(stage, kv):
        await warm_up(kv)
        await asyncio.sleep(1)
        stage.forget_connections()
        stage.cluster.servers[0].process.loop.pause(60)
        began = now()
        await kv.put("k", bytes(5000))
        assert now() - began < 1.5

    run(script, prefer=0)


def test_small_calls_go_around_a_long_upload():
    async def script(stage, kv):
        await warm_up(kv)
        stage.limit_bandwidth(THIN)
        upload = asyncio.create_task(kv.put("k", bytes(MB), timeout=30))
        await asyncio.sleep(1)
        assert sorted(link.state(False) for link in kv._router.links) == [State.UP, State.UP, State.SLOW]
        await kv.put_many([(f"warm/{number}", "w") for number in range(9)])
        assert not upload.done()
        await upload

    run(script)


def test_an_upload_moves_on_when_its_node_fails_halfway():
    async def script(stage, kv):
        stage.limit_bandwidth(THIN)
        upload = asyncio.create_task(kv.put("k", bytes(MB), timeout=30))
        await asyncio.sleep(2)
        node = max((1, 2, 3), key=stage.received_bytes)
        began = now()
        with stage.cut_link(node, stage.here):
            await upload
        assert now() - began < 7

    run(script)


@catches("progress", "the queue is not reported", "transactions.layer:TransactionLayer.idle_s", "task is None", "True")
def test_queued_transactions_get_no_copies_while_the_queue_moves():
    async def script(stage, kv):
        for server in stage.cluster.servers:
            server.node.driver.transactions.use_features(())  # A group would be over too soon.
        for _ in range(30):
            await kv.atomic().incr("a").incr("b").commit()
        # The queue ahead is another client's, because answers to this one would postpone its hedge as well.
        async with stage.through(1) as other:
            queued = asyncio.gather(*[other.atomic().incr(f"a{number}").incr("b").commit() for number in range(30)])
            await asyncio.sleep(0.005)
            await kv.atomic().incr("a").incr("b").commit()
            await queued
        await asyncio.sleep(1)
        layers = [server.node.driver.transactions.counters for server in stage.cluster.servers]
        assert sum(layer["commits"] + layer["aborts"] for layer in layers) == 61

    run(script)


@catches("progress", "an old answer counts", "client.policy.progress:Progress._read_probe", "< call_progress_at", "< 0")
def test_an_overdue_attempt_is_probed_again_before_it_justifies_a_further_copy():
    async def script(stage, kv):
        await warm_up(kv)
        router, request = kv._router, KeyRequest(WRITE, operations.PUT, b"k", b"v", None, None, None)
        link = router.links[0]
        attempt = Attempt(lambda: None, link, link.connection, now(), Limits(0.1, 0.0, 0.0))

        async def wait_until_overdue(call_progress_at):
            began = now()
            await stage.until(lambda: attempt.review(router, request, now(), call_progress_at) <= now())
            return now() - began

        assert await wait_until_overdue(attempt.progress_at) == pytest.approx(0.1, abs=0.025)
        await asyncio.sleep(1)
        assert await wait_until_overdue(attempt.progress_at) == 0
        assert await wait_until_overdue(now() - 0.1) == pytest.approx(0.05, abs=0.025)

    run(script)


@catches(
    "progress",
    "a late answer is progress",
    "client.policy.progress:Progress._latest_progress",
    "probe.sent_at < self._received_at",
    "True",
    3,
    0.04,
    8000,
)
@pytest.mark.parametrize(("nodes", "iteration_s"), [(3, 0.04), (3, 0.1), (5, 0.04)])
@pytest.mark.parametrize("size", [1, 8000])
def test_a_client_with_a_busy_event_loop_leaves_nodes_that_are_cut_off(nodes, iteration_s, size):
    async def script(stage, kv):
        async def keep_busy():
            while True:
                asyncio.get_running_loop().pause(iteration_s)
                await asyncio.sleep(0)

        await warm_up(kv)
        first = kv._router.pick(b"k", (), False)
        minority = {first.node, kv._router.pick(b"k", {first}, False).node} if nodes == 5 else {first.node}
        with contextlib.ExitStack() as stack:
            for node, other in itertools.product(minority, set(range(1, nodes + 1)) - minority):
                stack.enter_context(stage.cut_link(node, other))
            stack.callback(asyncio.create_task(keep_busy()).cancel)
            began = now()
            await kv.put("k", bytes(size))
            assert now() - began < 24 * len(minority) * iteration_s

    run(script, nodes=nodes)


def test_queued_transactions_leave_a_node_that_loses_its_quorum():
    async def script(stage, kv):
        for _ in range(30):
            await kv.atomic().incr("a").incr("b").commit()
        [node] = [n for n in (1, 2, 3) if stage.cluster.servers[n - 1].node.driver.transactions.counters["commits"]]
        began, (first, second) = now(), {1, 2, 3} - {node}
        commits = asyncio.gather(*[kv.atomic().incr("a").incr("b").commit() for _ in range(8)])
        await asyncio.sleep(0.015)
        with stage.cut_link(node, first), stage.cut_link(node, second):
            assert sorted(results[0].value for results in await commits) == list(range(31, 39))
        assert now() - began < 0.3

    run(script)


@both_modes
@pytest.mark.parametrize(("buyers", "names_keys"), [(50, False), (150, True)])
def test_a_burst_of_transactions_on_one_key_succeeds(mode, buyers, names_keys, monkeypatch):
    monkeypatch.setitem(scripted.ROOMY, "latency_s", 0.002)

    async def script(stage, kv):
        await kv.put("stock", "1000")

        async def buy(client, order):
            async def take(tx):
                if await tx.get(order) is None:
                    tx.put("stock", str(int(await tx.get("stock")) - 1))
                    tx.put(order, "1")

            await client.transact(take, keys=["stock", order] if names_keys else [])

        async with stage.connect() as other:
            await asyncio.gather(*[buy((kv, other)[number % 2], f"order/{number}") for number in range(buyers)])
        assert (await kv.get("stock")).value == b"%d" % (1000 - buyers)

    run(script, mode)


def test_status_waits_for_a_slow_path_but_not_for_one_dead_node():
    async def script(stage, kv):
        for server in stage.cluster.servers:
            server.process.loop.pause(5)
        client = stage.connect()
        assert [node["up"] for node in await client.status(timeout=30)] == [True] * 3
        await client.close()
        stage.cluster.servers[0].kill(True)
        client, began = stage.connect(), now()
        assert [node["up"] for node in await client.status(timeout=30)] == [False, True, True]
        assert now() - began < 2.5
        await client.close()

    run(script)


def test_a_client_connects_over_a_path_with_a_long_round_trip():
    async def script(stage, kv):
        for node in (1, 2, 3):
            stage.world.network.slow[stage.here.address, stage.host(node).address] = 1.2
        async with stage.connect(timeout=30) as far:
            before = connections(far)
            assert (await far.incr("n")).value == 1
            assert connections(far) == before

    run(script)


@catches(
    "progress", "an unused hold stays", "client.transactions.execution:_release_unused_hold", "status == OK", "False"
)
def test_the_hold_of_an_abandoned_call_is_released_at_once():
    async def script(stage, kv):
        holding = asyncio.create_task(begin_hold(kv, [b"k"], [b"k"], (), 5, False, 50))
        await asyncio.sleep(0.001)
        holding.cancel()
        await asyncio.sleep(0.02)
        began = now()
        await kv.put("k", "v")
        assert now() - began < 0.015

    run(script)


test_mutant = rules.mutant_test()
