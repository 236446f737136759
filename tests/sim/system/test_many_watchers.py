"""Many watchers cost about as much as one, also when a node fails (W4, W13 and W14), in virtual time."""

import asyncio
import functools
import itertools
from dataclasses import replace

import pytest
from harness.rules import Rules

from paxoskv.client.watches.backlog import BATCH_BYTES
from paxoskv.core.errors import Unavailable
from paxoskv.core.limits import Capacity
from sim.system import scripted
from sim.system.scripted import run
from sim.system.test_watches import far_away, follow, open_watches, serving_node, without_quorum

READER = "client.watches.reader:WatchReader."
SUBSCRIPTION = "client.watches.subscription:Subscription."
POLLS = "client.watches.polls:Polls."
BACKLOG = "client.watches.backlog:Backlog."
PAGES = "core.watch.pages:Pages."
both_modes = pytest.mark.parametrize("mode", ["paxos", "raft"])
rules = Rules()


class Copy:
    """A watch, and a task that keeps its state in a dictionary."""

    def __init__(self, kv, prefix="p/", **options):
        self.watch, self.state, self.events = kv.watch(prefix=prefix, **options), {}, 0
        self.task = asyncio.create_task(self._follow())

    async def _follow(self):
        highest = {}
        async for key, value, version in self.watch:
            assert not 0 < version <= highest.get(key, 0)
            self.state[key], highest[key] = value, max(version, highest.get(key, 0))
            self.events += 1


async def all_current(stage, copies, within_s, key=None, value=None):
    await stage.until(lambda: all(each.watch.is_current and each.state.get(key) == value for each in copies), within_s)


def close_standby(copy):
    """A standby would make up for many a fault of the polls."""
    copy.watch._reader._subscription._standby.close()


def count(stage, name):
    return sum(server.node.driver.engine.status()["engine"][name] for server in stage.cluster.servers if server.node)


def slow_down_peers(stage, cpu_s_per_byte):
    for server in stage.cluster.servers:
        server.host.cpu_s_per_byte = {peer.host.address: cpu_s_per_byte for peer in stage.cluster.servers}


@pytest.fixture
def short_pages(monkeypatch):
    monkeypatch.setitem(scripted.ROOMY, "capacity", replace(Capacity(), page_bytes=1500))


# One feed on a node.


@both_modes
@rules.catches(
    "W13", "every renewal is sent", "core.watch.feed:Feed._owed", "not unsure_until <", "True or 0 <", "raft"
)
def test_a_renewal_costs_a_few_reads_and_reaches_only_those_who_want_it(mode):
    async def script(stage, kv):
        async def renew(other):
            for _ in range(10):
                await other.expire("p/k", 1000)
                await asyncio.sleep(0.1)

        await kv.put("p/k", bytes(2000), ttl=1000)
        copies = [Copy(stage.connect(), skip_renewals=number > 0) for number in range(12)]
        await all_current(stage, copies, 1, b"p/k", bytes(2000))
        await stage.remote(renew)
        operations, received, events = count(stage, "operations"), stage.received_bytes(), copies[0].events
        await stage.remote(renew)
        assert count(stage, "operations") - operations <= 10 * 10
        assert stage.received_bytes() - received < 10 * 2 * 2000
        assert [copies[0].events - events, *{each.events for each in copies[1:]}] == [10, 1]
        await kv.put("p/k", "new", ttl=1000)
        await all_current(stage, copies, 0.1, b"p/k", b"new")

    run(script, mode)


@rules.catches(
    "W13", "the client's reads raise no doubt", READER + "_read", "if self._topic.skips_renewals", "if False"
)
def test_a_value_that_returns_is_delivered_although_the_node_takes_it_for_a_renewal():
    async def script(stage, kv):
        copy = Copy(kv, skip_renewals=True)
        async with stage.through(2) as writer:
            for _ in range(3):
                await writer.put("p/k", "a", ttl=1000)
                await asyncio.sleep(0.2)
            with stage.paused(serving_node(stage)):
                await writer.put("p/k", "b", ttl=1000)
                await stage.until(lambda: copy.state[b"p/k"] == b"b", within_s=0.2)
                for server in stage.cluster.servers[1:]:
                    server.node.watches._hub.on_hints = server.node.driver.on_hints = lambda _: None  # No standby.
                await writer.put("p/k", "a", ttl=1000)
            await all_current(stage, [copy], 0.5, b"p/k", b"a")

    run(script, prefer=0)


@rules.catches(
    "W13",
    "a doubt without a connection is dropped",
    POLLS + "doubt",
    "link.connection is not None and",
    "link.connection is None or",
)
def test_a_value_that_returns_is_delivered_although_the_connection_was_down_when_the_client_read_another():
    async def script(stage, kv):
        async with stage.through(2) as writer, kv.watch(prefix="p/", skip_renewals=True) as watch:
            await watch.first_state()
            await asyncio.sleep(0.2)
            watch._reader._subscription._standby.close()
            with stage.paused(1):  # One batch brings both keys. The watch sends no poll while an event waits.
                await writer.put("p/k", "a", ttl=1000)
                await writer.put("p/other", "")
            await asyncio.sleep(0.2)
            assert len(watch._reader.backlog) == 2
            await writer.put("p/k", "b", ttl=1000)
            with stage.cut_link(1, None):
                (link := watch._reader._polls.link).connection.close()
                assert (await watch.next()).value == b"b"
                await writer.put("p/k", "a", ttl=1000)
            await stage.until(lambda: link.usable)
            assert await follow(watch, {}, 5) == {b"p/k": b"a", b"p/other": b""}

    run(script, prefer=0)


@pytest.mark.parametrize(("mode", "victim"), [("paxos", "own"), ("paxos", "other"), ("raft", "own")])
@rules.catches("W5", "scans resend values", SUBSCRIPTION + "_next_batch", "polls.has_state =", "_ =", "paxos", "other")
def test_a_failover_resends_only_the_values_that_have_changed(mode, victim):
    async def script(stage, kv):
        await kv.put_many({f"p/{number:03}": bytes(500) for number in range(200)})
        copy = Copy(kv)
        await all_current(stage, [copy], 1)
        await asyncio.sleep(1)
        received, own = stage.received_bytes(), serving_node(stage)
        with stage.cut_off():
            stage.server(own if victim == "own" else own % 3 + 1).kill()
            await stage.remote(lambda other: asyncio.gather(other.put("p/001", "new"), other.delete("p/002")))
        await asyncio.sleep(4)
        assert (copy.watch.is_current, copy.events, copy.state[b"p/001"], copy.state[b"p/002"]) == (
            True,
            202,
            b"new",
            None,
        )
        assert stage.received_bytes() - received < 200 * 500 / 4

    run(script, mode)


@rules.catches(
    "W5", "all keys are read singly", SUBSCRIPTION + "_next_batch", "if differing >", "if False and differing >"
)
def test_a_watch_that_has_missed_most_keys_gets_them_in_pages():
    async def script(stage, kv):
        values = {b"p/%03d" % number: bytes(100) for number in range(100)}
        await kv.put_many(values)
        copy = Copy(kv)
        await all_current(stage, [copy], 1)
        close_standby(copy)
        with stage.cut_off():
            stage.forget_connections()
            await stage.remote(lambda other: other.put_many(dict.fromkeys(values, "new")))
            kv._call = None
        await all_current(stage, [copy], 20, b"p/099", b"new")
        assert copy.state == dict.fromkeys(values, b"new")

    run(script)


@pytest.mark.parametrize("prefixes", [1, 40])
@rules.catches("W4", "pages do not queue", PAGES + "advance", "< _READS_MAX", "< 999", 40)
def test_the_scans_after_a_failover_do_not_time_each_other_out(prefixes):
    async def script(stage, kv):
        keys = [f"p/{'x' * 40}/{number:03}" for number in range(150)]
        await kv.put_many(dict.fromkeys(keys, "old"))
        clients = [stage.connect(prefer=0) for _ in range(40 // prefixes)]
        copies = [Copy(each, keys[0][: 2 + number]) for each in clients for number in range(prefixes)]
        await all_current(stage, copies, 5)
        await asyncio.sleep(1)
        slow_down_peers(stage, 1.2e-5)
        stage.server(1).kill()
        pages = count(stage, "scan_pages")
        await kv.put(keys[-1], "new", timeout=30)
        await all_current(stage, copies, 15, keys[-1].encode(), b"new")
        assert count(stage, "scan_pages") - pages <= 8 + 2 * prefixes

    run(script)


@rules.catches(
    "W7", "queued watchers stay current", "core.watch.feed:Feed._route", "self._pages.must_wait(self, None)", "False"
)
def test_a_watcher_whose_scan_has_to_queue_is_not_current():
    async def script(stage, kv):
        copies = [Copy(kv, f"p/{number}/") for number in range(8)]
        await all_current(stage, copies, 1)
        await asyncio.sleep(1)
        watches = stage.server(1).node.watches
        watches.read = lambda *_: None
        watches._hub.on_hints(list(watches._hub.feeds))
        await asyncio.sleep(0.1)
        assert [each.watch.is_current for each in copies].count(False) == 4

    run(script, prefer=0)


@rules.catches("W6", "each queued page waits for a silent shard", PAGES + "_read", "if self._queue and", "if False and")
def test_the_pages_that_wait_for_a_silent_shard_do_not_fill_the_queue():
    async def script(stage, kv):
        keys = [b"p/%02d/k" % number for number in range(60)]
        key = [each for each in keys if each not in without_quorum(stage, (4, 5), keys)][-1]
        await kv.put(key, "v")
        with far_away(stage, 4, 5, round_trip_s=2.4):
            await asyncio.sleep(8)
            copies = [Copy(kv, each[:-1]) for each in keys]
            await stage.until(lambda: copies[keys.index(key)].state, within_s=3)

    run(script, nodes=5, replicas=3, prefer=0)


@pytest.mark.usefixtures("short_pages")
@both_modes
def test_a_prefix_becomes_current_although_all_its_keys_change_during_each_scan(mode):
    async def script(stage, kv):
        async def write():
            for number in itertools.count():
                await kv.put_many(dict.fromkeys(keys, b"%d" % number))
                await asyncio.sleep(0.5)

        keys = [b"p/%04d" % number for number in range(1100)]
        await kv.put_many(dict.fromkeys(keys, "old"))
        stage.world.network.slow[stage.here.address, stage.host(1).address] = 0.005
        writing = asyncio.create_task(write())
        async with stage.through(1) as alone:
            await all_current(stage, [copy := Copy(alone)], 4)
            assert len(copy.state) == len(keys)
        writing.cancel()

    run(script, mode)


# One subscription in a client.


@both_modes
def test_the_watches_of_one_client_share_their_polls_and_survive_each_other(mode):
    async def script(stage, kv):
        copies = []
        for number in range(8):
            copies.append(Copy(kv))
            await kv.put(f"p/{number}", "v")
        await all_current(stage, copies, 0.1, b"p/7", b"v")
        await asyncio.sleep(0.1)
        assert sum(open_watches(stage)) == 1
        while copies:
            await kv.put("p/k", value := b"%d" % len(copies))
            await all_current(stage, copies, 0.1, b"p/k", value)
            assert len(copies[0].state) == 9
            await copies.pop(0).watch.aclose()
        await asyncio.sleep(0.1)
        assert not kv._background._tasks
        assert not any(server.node.watches._hub.feeds for server in stage.cluster.servers)

    run(script, mode)


@rules.catches("W8", "a late event loop makes events stale", READER + "_is_fresh", " - self._lag_s", "")
def test_a_saturated_client_does_not_read_every_event_again():
    async def script(stage, kv):
        await kv.put_many({f"p/{number}": "v" for number in range(100)})
        copy = Copy(kv)
        for _ in range(15):
            asyncio.get_running_loop().pause(0.6)
            await asyncio.sleep(0)
        assert copy.events == 100

    run(script)


@rules.catches("W14", "a slow watch keeps all values", READER + "_step", "if backlog.is_full", "if False")
def test_a_watch_that_takes_no_events_delays_no_other_and_holds_one_batch():
    async def script(stage, kv):
        copy, values = Copy(kv), {b"p/%02d" % number: bytes(50_000) for number in range(20)}
        async with kv.watch(prefix="p/") as slow:
            await asyncio.sleep(0.1)
            for key, value in values.items():
                await kv.put(key, value)
                await all_current(stage, [copy], 0.05, key, value)
            assert slow._reader._subscription is copy.watch._reader._subscription
            assert len(slow._reader.backlog) <= BATCH_BYTES // 50_000 + 2
            assert dict([(await slow.next(1))[:2] for _ in values]) == values

    run(script)


@rules.catches("W14", "new events pass postponed keys", READER + "_step", " or self._is_starving", "")
def test_a_slow_watch_gets_its_postponed_keys_although_another_keeps_polling_for_busy_ones():
    async def script(stage, kv):
        async def write():
            while True:
                await kv.put_many({f"p/busy/{number}": "v" for number in range(3)})
                await asyncio.sleep(0.05)

        Copy(kv)
        async with kv.watch(prefix="p/") as slow:
            await asyncio.sleep(0.1)
            for key in "p/first", "p/second", "p/postponed":
                await kv.put(key, bytes(BATCH_BYTES // 2))
                await asyncio.sleep(0.1)
            writing, keys = asyncio.create_task(write()), []
            for _ in range(20):
                keys.append((await slow.next()).key)
                await asyncio.sleep(0.2)
            writing.cancel()
            assert b"p/postponed" in keys

    run(script)


@rules.catches("W14", "postponed keys cause more", READER + "_is_starving", "self._postponed_read_at", "-math.inf")
def test_a_fast_watch_stops_reading_keys_although_another_polls_during_each_read():
    async def script(stage, kv):
        async def call(request, timeout):
            calls.append(request)
            await asyncio.sleep(0.1)
            return await working_call(request, timeout)

        copies, calls = [Copy(kv), Copy(kv)], []
        await asyncio.sleep(0.1)
        close_standby(copies[0])
        working_call, kv._call = kv._call, call
        copies[1].watch._reader.backlog._postponed.update(dict.fromkeys([b"p/x", b"p/y"], 2 * BATCH_BYTES))
        async with stage.connect() as writer:
            for number in range(50):
                await writer.put(f"p/{number}", "v")
                await asyncio.sleep(0.02)
        await all_current(stage, copies, 1, b"p/49", b"v")
        assert len(calls) == 2

    run(script)


@rules.catches("W14", "deleted keys stay postponed", BACKLOG + "add", "if self._postponed and", "if False and")
def test_a_watch_that_takes_no_events_forgets_the_keys_that_come_and_go():
    async def script(stage, kv):
        Copy(kv)
        async with kv.watch(prefix="p/") as slow:
            await asyncio.sleep(0.1)
            await kv.put("p/large", bytes(BATCH_BYTES))
            for number in range(20):
                await kv.put(f"p/{number}", "v")
                await asyncio.sleep(0.02)
                await kv.delete(f"p/{number}")
                await asyncio.sleep(0.02)
            assert len(slow._reader.backlog._postponed) <= 1

    run(script)


@rules.catches(
    "W14",
    "the last member waits for another's poll",
    READER + "_must_start_over",
    "not self._subscription.has_been_shared",
    "len(self._subscription.members) == 1",
)
def test_a_watch_becomes_current_again_although_it_is_left_with_the_poll_of_a_closed_one():
    async def script(stage, kv):
        async def fail(request, timeout):
            raise Unavailable("no quorum")

        copy = Copy(kv)
        async with kv.watch(prefix="p/") as slow:
            await asyncio.sleep(0.1)
            await kv.put("p/k", "v")
            kv._call = fail
            await stage.until(lambda: slow.error)
            del kv._call
            await copy.watch.aclose()
            assert (await slow.next()).value == b"v"
            await stage.until(lambda: slow.is_current, within_s=5)

    run(script)


def test_a_watch_starts_on_a_loop_that_runs_tasks_eagerly():
    async def script(stage, kv):
        loop = asyncio.get_running_loop()
        loop.create_task = functools.partial(loop.create_task, eager_start=True)
        async with kv.watch("k") as watch:
            assert await watch.next(1)

    run(script)


@rules.catches(
    "W14", "a watch moves without comparing", READER + "_choose_subscription", "self.backlog.postpone_differences", "id"
)
def test_a_watch_that_joins_another_reads_what_that_has_already_been_sent():
    async def script(stage, kv):
        async def scan_before_the_write(waits):
            batch = await next_batch(waits)
            await kv.put("p/k", "v")
            await all_current(stage, [first], 0.1, b"p/k", b"v")
            return batch

        await all_current(stage, [first := Copy(kv)], 1)
        await asyncio.sleep(0.1)
        second = Copy(kv)
        polls = (await second.watch.__aenter__())._reader._polls
        close_standby(first)
        close_standby(second)
        next_batch, polls.next_batch = polls.next_batch, scan_before_the_write
        await all_current(stage, [second], 0.5, b"p/k", b"v")

    run(script)


@rules.catches(
    "W14",
    "a late member trusts the poll in flight",
    READER + "_move_to",
    "has_joined_late=True",
    "has_joined_late=False",
)
def test_a_watch_that_joins_another_is_not_sent_back_in_time_by_its_poll():
    async def script(stage, kv):
        async def delay(waits):
            batch = await next_batch(waits)
            await asyncio.sleep(0.5 if any(value for _, value, _, _ in batch.items) else 0)
            return batch

        await kv.put("p/first", "")
        first = Copy(kv)
        polls = (await first.watch.__aenter__())._reader._polls
        next_batch, polls.next_batch = polls.next_batch, delay
        close_standby(first)
        Copy(kv, "other/")  # Its poll keeps the client in contact with the node.
        await asyncio.sleep(2)
        await kv.put("p/k", "deleted before the second watch began")
        await asyncio.sleep(0.05)
        await kv.delete("p/k")
        second = Copy(kv)
        await asyncio.sleep(2)
        assert second.watch._reader._subscription is first.watch._reader._subscription
        assert second.events == 1

    run(script)


@rules.catches(
    "W14",
    "each watch reads missed keys",
    "client.watches.rereads:Rereads._read_together",
    "self._unsent.get(keys)",
    "None",
)
def test_the_watches_of_one_client_share_the_reads_that_a_failed_node_causes():
    async def script(stage, kv):
        async def call(request, timeout):
            calls.append(request)
            return await working_call(request, timeout)

        copies, calls = [Copy(kv) for _ in range(10)], []
        await asyncio.sleep(1)
        working_call, kv._call = kv._call, call
        with stage.paused(serving_node(stage)):
            await stage.remote(lambda other: other.put("p/k", "v"))
            await stage.until(lambda: all(each.state for each in copies), within_s=0.25)
        assert len(calls) == 1

    run(script)


test_mutant = rules.mutant_test()
