"""Watches, long polls and lock waiters do not wait for a node that has failed (W10 to W12), in virtual time."""

import asyncio
import math
from dataclasses import replace
from unittest.mock import Mock

import pytest
from harness.rules import Rules

from paxoskv.client.locks.turn import Turn
from paxoskv.client.policy import WRITE
from paxoskv.client.watches.backlog import Backlog
from paxoskv.core.errors import Overloaded
from paxoskv.core.limits import Capacity
from paxoskv.core.watch.messages import WatchBatch
from sim.system import scripted
from sim.system.node_failures import FAILURES, both_ways, cut_from_peers, outgoing
from sim.system.scripted import run
from sim.system.test_http_ids import call, enable_api

BOUND_S = 0.25
READER = "client.watches.reader:WatchReader."
BACKLOG = "client.watches.backlog:Backlog."
rules = Rules()


def polled(stage):
    return next(server for server in stage.cluster.servers if server.node and server.node.watches.count)


def scanned_keys(stage):
    return sum(server.node.driver.engine.scanner.counters["scan_keys"] for server in stage.cluster.servers)


@pytest.mark.parametrize(("mode", "failure"), [("paxos", "cut from peers"), ("raft", "cut from clients")])
def test_an_observer_that_has_long_been_idle_does_not_wait_for_its_node(mode, failure):
    async def script(stage, kv):
        leaders = kv.election("l").observe()
        assert await anext(leaders) is None
        await asyncio.sleep(4)
        await FAILURES[failure](stage, polled(stage))
        waiting = asyncio.ensure_future(anext(leaders))
        await stage.remote(lambda other: other.election("l").campaign("me"))
        assert await asyncio.wait_for(waiting, BOUND_S) == b"me"

    run(script, mode)


def test_a_healthy_watch_reads_nothing_itself_and_its_idle_standby_sends_nothing():
    async def script(stage, kv):
        kv._call = None
        async with stage.connect() as writer, kv.watch(prefix="p/") as watch:
            await watch.first_state()
            for _ in range(10):
                await asyncio.gather(watch.next(), writer.put("p/k", "v"))
            assert await watch.next(0.5) is None
            targets = set()
            stage.world.network.taps[stage.here.address] = lambda end, _: targets.add(end.route[1])
            await asyncio.sleep(2)
            assert targets == {polled(stage).host.address}
        await asyncio.sleep(0.05)
        assert not any(server.node.watches._hub.feeds for server in stage.cluster.servers)

    run(script)


def test_a_watch_reads_nothing_itself_if_its_standby_is_only_a_little_faster():
    async def script(stage, kv):
        async with stage.through(2) as writer, kv.watch(prefix="p/") as watch:
            assert await watch.next(0.5) is None
            rereads = watch._reader._rereads
            rereads.read = Mock(wraps=rereads.read)
            stage.world.network.slow[polled(stage).host.address, stage.here.address] = 0.01
            await asyncio.gather(watch.next(), writer.put("p/k", "v"))
            assert not rereads.read.called

    run(script)


@pytest.mark.parametrize("bits_per_s", [200_000, 2_000_000])
def test_a_watch_on_a_thin_link_downloads_a_large_value_once(bits_per_s):
    async def script(stage, kv):
        async with kv.watch("k") as watch:
            await watch.next()
            assert await watch.next(0.5) is None
            stage.limit_bandwidth(bits_per_s)
            received = stage.received_bytes()
            await asyncio.gather(watch.next(), stage.remote(lambda other: other.put("k", bytes(100_000))))
            assert stage.received_bytes() - received < 125_000

    run(script)


@rules.catches("W11", "a failed read counts", READER + "_read", "[item.key for item in items]", "keys")
def test_a_late_batch_is_delivered_if_the_read_that_tried_to_overtake_it_has_failed():
    async def script(stage, kv):
        async with kv.watch("k") as watch:
            await watch.next()
            assert await watch.next(0.5) is None
            stage.limit_bandwidth(100_000)
            # The value takes 5 s, and shares the link with two attempts of that read.
            event, _ = await asyncio.gather(watch.next(16), stage.remote(lambda other: other.put("k", bytes(60_000))))
            assert event

    run(script)


def test_a_large_value_does_not_wait_for_a_failed_node():
    async def script(stage, kv):
        async with stage.through(2) as writer, kv.watch(prefix="p/") as watch:
            assert await watch.next(0.5) is None
            await FAILURES["paused"](stage, polled(stage))
            event, _ = await asyncio.gather(watch.next(BOUND_S), writer.put("p/k", bytes(10_000)))
            assert event.value == bytes(10_000)

    run(script)


def test_a_standby_that_is_refused_asks_again_only_rarely():
    async def script(stage, kv):
        async with kv.watch("k") as watch:
            await watch.next()
            refuse = Mock(side_effect=Overloaded)
            for server in stage.cluster.servers:
                server.node.watches._open = refuse
            assert await watch.next(2) is None
            assert 0 < refuse.call_count < 10

    run(script)


def test_a_brief_pause_of_a_locks_queue_does_not_make_a_waiter_leave_it():
    async def script(stage, kv):
        for _ in range(50):
            kv._router.hedging.record_latency(WRITE, 0.003, asyncio.get_running_loop().time())
        await kv.status()
        home = kv._router.pick_replica(b"l", ())
        stage.server(home.node).process.loop.pause(0.04)
        turn = Turn(kv._router, kv._background, b"l")
        await turn.wait()
        turn.leave()
        assert list(turn._links) == [home]

    run(script)


@rules.catches("W11", "reads are not recorded", READER + "_read", "in self._inbox:", "in ():")
def test_a_slow_link_causes_no_scan_and_its_late_batch_undoes_nothing():
    async def script(stage, kv):
        async with stage.through(2) as writer, kv.watch(prefix="p/") as watch:
            await writer.put("p/k", "old")
            await watch.next()
            assert await watch.next(3.5) is None
            scanned, link = scanned_keys(stage), watch._reader._polls.link
            stage.world.network.slow[polled(stage).host.address, stage.here.address] = 0.3
            for value in b"1", b"2":
                event, _ = await asyncio.gather(watch.next(BOUND_S), writer.put("p/k", value))
                assert event.value == value
            assert await watch.next(1) is None
            assert (scanned_keys(stage), watch._reader._polls.link) == (scanned, link)

    run(script)


@pytest.mark.parametrize("late", ["value", "delete", "scan"])
@rules.catches("W11", "no further read", BACKLOG + "add", "self._postponed[key] = size", "pass", "delete")
@rules.catches("W11", "the batch wins", BACKLOG + "add", "if is_unordered or", "if", "scan")
def test_a_key_is_read_again_if_a_late_batch_disagrees_on_whether_it_exists(late):
    present, absent = WatchBatch([(b"k", b"v", 5, 0)]), WatchBatch([(b"k", None, 0, 0)])
    backlog = Backlog(b"", is_prefix=True, skips_renewals=False)
    for batch in [present, absent] if late == "value" else [present]:
        backlog.add(batch, math.inf)
        backlog.take()
    backlog.add({"value": present, "delete": absent, "scan": WatchBatch([], True, True)}[late], math.inf, {b"k"})
    assert (len(backlog), backlog.next_postponed(9, 9)) == (0, [b"k"])


@rules.catches("W11", "the scan's end deletes", BACKLOG + "add", "self._view.postpone(key)", "pass")
def test_a_key_that_was_created_behind_the_first_page_of_a_scan_is_not_reported_as_deleted():
    backlog = Backlog(b"", is_prefix=True, skips_renewals=False)
    backlog.add(WatchBatch([(b"k", b"v", 5, 0)]), math.inf)
    backlog.take()
    backlog.add(WatchBatch([], begins_scan=True), math.inf, {b"k"})
    backlog.add(WatchBatch([], ends_scan=True), math.inf)
    assert (len(backlog), backlog.next_postponed(9, 9)) == (0, [b"k"])


def test_a_delete_does_not_wait_if_it_is_reported_while_the_new_key_is_being_read():
    async def script(stage, kv):
        async def read_with_late_reply(keys):
            items = await read(keys)
            if any(item.version for item in items):
                await writer.delete("p/k")
                await asyncio.sleep(0.06)
            return items

        async with stage.through(2) as writer, kv.watch(prefix="p/") as watch:
            assert await watch.next(3.5) is None
            rereads = watch._reader._rereads
            read, rereads.read = rereads.read, read_with_late_reply
            await cut_from_peers(stage, polled(stage))
            event, _ = await asyncio.gather(watch.next(1), writer.put("p/k", "v"))
            assert event.value == b"v"
            assert await watch.next(BOUND_S - 0.06) == (b"p/k", None, 0)

    run(script)


def test_changes_do_not_wait_for_the_scan_after_a_failover(monkeypatch):
    monkeypatch.setitem(scripted.ROOMY, "capacity", replace(Capacity(), page_bytes=1))

    async def script(stage, kv):
        await kv.put_many({f"p/{number}": "old" for number in range(60)})
        async with kv.watch(prefix="p/") as watch:
            await watch.first_state()
            await asyncio.sleep(1)
            stage.world.network.slow.update({(stage.here.address, stage.host(node).address): 0.01 for node in (2, 3)})
            polled(stage).kill()
            await kv.delete("p/9")
            assert await watch.next(BOUND_S) == (b"p/9", None, 0)
            assert watch._reader._polls.is_scanning

    run(script)


@pytest.mark.parametrize(("mode", "within_s"), [("paxos", 0.5), ("raft", 2)])
def test_an_http_long_poll_outlasts_pauses_and_ends_when_its_node_is_cut_off(mode, within_s):
    async def script(stage, kv):
        await enable_api(stage)
        waiting = asyncio.create_task(call(stage, 1, "GET kv/k?changed_from=0"))
        for node in 1, 2, 3:
            await asyncio.sleep(0.3)
            with stage.paused(node):
                await asyncio.sleep(0.9)
        await asyncio.sleep(0.5)
        assert not waiting.done()
        await cut_from_peers(stage, stage.server(1))
        assert (await asyncio.wait_for(waiting, within_s))[0] == 503

    run(script, mode)


def test_an_http_long_poll_whose_wait_ends_just_after_its_node_was_cut_off_does_not_wait_for_its_last_read():
    async def script(stage, kv):
        await enable_api(stage)
        waiting = asyncio.create_task(call(stage, 1, "GET kv/k?changed_from=0&wait=1"))
        await asyncio.sleep(0.95)
        await cut_from_peers(stage, stage.server(1))
        assert (await asyncio.wait_for(waiting, 0.5))[0] == 503

    run(script)


@pytest.mark.parametrize(("has_polled", "within_s"), [(True, 0.5), (False, 3)])
def test_an_http_long_poll_ends_if_it_reaches_a_node_just_after_that_was_cut_off(has_polled, within_s):
    async def script(stage, kv):
        await enable_api(stage)
        if has_polled:
            await call(stage, 1, "GET kv/k?changed_from=0&wait=0.2")
        await cut_from_peers(stage, stage.server(1))
        assert (await asyncio.wait_for(call(stage, 1, "GET kv/k?changed_from=0"), within_s))[0] == 503

    run(script)


def test_a_node_ends_its_polls_when_it_loses_its_links_to_a_majority():
    async def script(stage, kv):
        async with stage.through(1) as alone, alone.watch("k") as watch:
            await watch.next()
            await asyncio.sleep(0.2)
            with stage.killed(2, 3):
                await stage.until(lambda: not watch.is_connected, within_s=0.1)

    run(script)


@pytest.mark.parametrize("failure", ["paused", "packet loss"])
def test_waiters_take_their_turns_although_the_queues_node_fails(failure):
    async def script(stage, kv):
        async def work():
            async with stage.connect() as client:
                for _ in range(6):
                    async with client.lock("l"):
                        delays.append(stage.now - releases[-1])
                        await asyncio.sleep(0.03)
                        releases.append(stage.now)

        async with kv.lock("l"):
            workers = asyncio.gather(*[work() for _ in range(4)])
            await asyncio.sleep(1)
            await FAILURES[failure](stage, stage.server(kv._router.pick_replica(b"l", ()).node))
            delays, releases = [], [stage.now]
        await workers
        assert max(delays) < BOUND_S

    run(script)


def test_a_lock_is_handed_over_although_only_its_holder_has_lost_the_queues_node():
    async def script(stage, kv):
        async with kv.lock("l"):
            waiting = asyncio.create_task(stage.remote(lambda other: other.lock("l").acquire()))
            await asyncio.sleep(0.1)
            home = stage.server(kv._router.pick_replica(b"l", ()).node)
            stage.world.network.blocked.update(both_ways(outgoing(stage, home, peers=False)))
        await asyncio.wait_for(waiting, BOUND_S)

    run(script)


def test_a_request_that_reaches_a_locks_queue_long_after_its_waiter_has_left_delays_nobody():
    async def script(stage, kv):
        home = kv._router.pick_replica(b"l", ()).node
        relay = home % 3 + 1
        stage.world.network.slow[stage.host(relay).address, stage.host(home).address] = 1
        async with stage.through(relay) as relayed, relayed.lock("l"):
            pass
        await stage.until(lambda: stage.server(home).node.lock_waiters._is_ticking)
        await asyncio.wait_for(kv.lock("l").acquire(), BOUND_S)

    run(script)


test_mutant = rules.mutant_test()
