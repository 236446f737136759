"""Watches through cancellation, slow consumers and lost quorums, in virtual time. Each rule has a mutant (watch.md)."""

import asyncio
import contextlib
import itertools
from dataclasses import replace
from functools import partial

import pytest
from harness.mutants import Mutant, planted

import paxoskv
from paxoskv.client.watches.polls import Polls
from paxoskv.core.cluster.placement import Placement
from paxoskv.core.errors import Unavailable
from paxoskv.core.limits import Capacity
from paxoskv.core.watch.messages import WatchBatch
from paxoskv.sim.system.disk import CHANNELS, JOURNAL
from paxoskv.sim.system.scenario import draw
from paxoskv.sim.system.simulation import simulate
from sim.system import scripted
from sim.system.scripted import run

NOTICE_S = 5
"""The time within which a watch notices a failure."""
KEYS = [b"p/%02d" % number for number in range(40)]
MUTANTS = []
READER = "client.watches.reader:WatchReader."
BACKLOG = "client.watches.backlog:Backlog."
POLLS = "client.watches.polls:Polls."
REREADS = "client.watches.rereads:Rereads."
FEED = "core.watch.feed:Feed."
SHARDS = "core.watch.shards:Shards."
both_modes = pytest.mark.parametrize("mode", ["paxos", "raft"])
key_and_prefix = pytest.mark.parametrize("target", [{"key": "p/k"}, {"prefix": "p/"}], ids=["key", "prefix"])


def catches(rule, where, old, new, **arguments):
    def register(test):
        mutant = Mutant(where, rule, f"paxoskv.{where}", old, new)
        MUTANTS.append(pytest.param(test, arguments, mutant, id=f"{rule}-{where.partition(':')[2]}"))
        return test

    return register


@pytest.fixture(autouse=True)
def short_pages(monkeypatch):
    monkeypatch.setitem(scripted.ROOMY, "capacity", replace(Capacity(), page_bytes=300))


def status(watch):
    return watch.is_complete, watch.is_connected, watch.is_current


def open_watches(stage):
    return [server.node.watches.count if server.node else 0 for server in stage.cluster.servers]


def serving_node(stage):
    return open_watches(stage).index(1) + 1


async def assert_nothing_left(stage, kv):
    await asyncio.sleep(0.05)
    assert not kv._background._tasks
    assert not any(open_watches(stage))


async def follow(watch, state, seconds):
    """Apply the events of this period to `state`. A delete of an unknown key raises KeyError."""
    loop = asyncio.get_running_loop()
    end = loop.time() + seconds
    while event := await watch.next(max(0, end - loop.time())):
        if event.value is None:
            del state[event.key]
        else:
            state[event.key] = event.value
    return state


@contextlib.contextmanager
def isolated(stage, *nodes):
    """Cut nodes off from all other nodes, but not from the clients."""
    network, addresses = stage.world.network, [server.host.address for server in stage.cluster.servers]
    routes = [route for route in itertools.permutations(addresses, 2) if {addresses[n - 1] for n in nodes} & {*route}]
    network.blocked.update(routes)
    try:
        yield
    finally:
        network.blocked.subtract(routes)
        network.retransmit()


@contextlib.contextmanager
def paused(stage, *nodes):
    loops = [stage.cluster.servers[node - 1].process.loop for node in nodes]
    for loop in loops:
        loop.pause(10_000)
    yield
    for loop in loops:
        loop.pause(0)


def killed(stage, *nodes):
    return stage.killed(*nodes)


# Cancellation and closing.


async def interrupt(wait, iterations, action):
    """Start a wait, and apply `action` to its task after this many loop iterations. Returns whether it was running."""
    task = asyncio.ensure_future(wait)
    for _ in range(iterations):
        await asyncio.sleep(0)
    was_running = not task.done()
    action(task)
    await asyncio.wait([task])
    return task, was_running


@pytest.fixture
def fast_network(monkeypatch):
    """A round trip then takes few loop iterations, each of which is a test case."""
    monkeypatch.setattr(scripted, "ROOMY", scripted.ROOMY | {"latency_s": 2e-5, "disk_s": 2e-5})


@pytest.mark.usefixtures("fast_network")
@key_and_prefix
@pytest.mark.parametrize("phase", ["first state", "change", "stale event"])
def test_a_wait_that_is_cancelled_at_any_await_loses_nothing(target, phase):
    async def script(stage, kv):
        interrupted = []
        for iterations in itertools.count():
            version = await kv.put("p/k", "old")
            async with kv.watch(**target) as watch:
                if phase != "first state":
                    await watch.first_state()
                    version = await kv.put("p/k", "new")
                if phase == "stale event":
                    await asyncio.sleep(0.1)
                wait = watch.first_state() if phase == "first state" else anext(watch)
                task, was_running = await interrupt(wait, iterations, asyncio.Task.cancel)
                if task.cancelled():
                    assert (await anext(watch)).version == version
                assert await watch.next(0.02) is None
                assert status(watch) == (True, True, True)
            await assert_nothing_left(stage, kv)
            interrupted.append(was_running)
            # The event races with the reply to the put, so one short wait does not mean that every await was tried.
            if not any(interrupted[-5:]):
                assert sum(interrupted) > 3
                return

    run(script)


@pytest.mark.usefixtures("fast_network")
@pytest.mark.parametrize("ending", ["close", "drop", "cancelled aclose"])
@catches("closing", "client.watches.polls:Polls.close", "link is not None", "False", ending="close")
def test_a_watch_that_ends_at_any_await_leaves_nothing_behind(ending):
    async def script(stage, kv):
        for iterations in itertools.count():
            watches = [kv.watch("k")]
            action = asyncio.Task.cancel if ending != "close" else lambda task, watches=watches: watches[0].close()
            task, was_running = await interrupt(anext(watches[0], None), iterations, action)
            if ending == "close":
                assert task.result() == (None if was_running else (b"k", None, 0))
            elif ending == "drop":
                del task
                watches.clear()
            else:
                await interrupt(watches[0].aclose(), 1, asyncio.Task.cancel)
            await assert_nothing_left(stage, kv)
            if not was_running:
                assert iterations > 3
                return

    run(script)


def test_closing_ends_the_wait_for_the_first_state_with_none():
    async def script(stage, kv):
        watch = kv.watch(prefix="p/")
        task, was_running = await interrupt(watch.first_state(30), 2, lambda task: watch.close())
        assert (was_running, task.result(), watch.is_complete) == (True, None, False)
        assert (await watch.first_state(), await watch.next()) == (None, None)

    run(script)


def test_waits_that_are_shorter_than_a_read_still_get_the_events():
    async def script(stage, kv):
        async with kv.watch("k") as watch:
            await asyncio.sleep(3)
            assert await watch.next(0) == (b"k", None, 0)
            await kv.put("k", "v")
            await asyncio.sleep(3)
            assert (await interrupt(anext(watch), 1, asyncio.Task.cancel))[0].cancelled()
            await asyncio.sleep(3)
            assert (await interrupt(anext(watch), 1, asyncio.Task.cancel))[0].result().value == b"v"

    run(script)


# Slow consumers.


@both_modes
@catches("fresh", READER + "_is_ready", "self._is_fresh or", "True or", mode="paxos")
@catches("fresh", READER + "take_if_fresh", "self._is_fresh", "self.backlog", mode="paxos")
def test_a_slow_watcher_gets_the_latest_state_when_it_asks(mode):
    async def script(stage, kv):
        await kv.put_many(dict.fromkeys(KEYS[:4], "old"))
        watch = kv.watch(prefix="p/")
        assert (await anext(watch)).key == KEYS[0]
        await asyncio.sleep(0.6)
        await kv.delete(KEYS[1])
        await kv.put(KEYS[2], "new")
        assert await follow(watch, {}, 1) == {KEYS[2]: b"new", KEYS[3]: b"old"}
        for value in b"1", b"2":
            await asyncio.sleep(0.1)
            await kv.put(KEYS[0], value)
        assert (await anext(watch)).value == b"2"

    run(script, mode)


async def consume_slowly(kv, events, after_each):
    """All keys change after each event, so a watch that starts over never gets past its first page."""
    keys, seen, deleted = KEYS[:12], set(), set()
    await kv.put_many(dict.fromkeys(keys, bytes(50)))
    for _ in range(3 * len(keys)):
        key, value, *_ = await anext(events)
        (deleted if value is None else seen).add(key)
        if seen == set(keys) and deleted == {keys[0]}:
            return
        await kv.delete(keys[0])
        await kv.put_many(dict.fromkeys(keys[1:], bytes(50)))
        await after_each()
    raise AssertionError(f"the watcher has seen only {sorted(seen)}, and the deletes of {deleted}")


@catches("W5", POLLS + "_next_batch", ", cursor=batch.cursor", "", mode="paxos")
@both_modes
def test_a_slow_watcher_reaches_the_last_key_although_its_node_keeps_changing(mode):
    async def script(stage, kv):
        async def restart_its_node():
            if any(open_watches(stage)):
                with stage.killed(serving_node(stage)):
                    pass
                await asyncio.sleep(1)

        watch = kv.watch(prefix="p/")
        await consume_slowly(kv, watch, restart_its_node)
        assert watch.is_complete

    run(script, mode)


@catches("W5", "server.clients.watches:Watches._open", "poll.cursor or None", "None")
def test_a_watcher_that_its_node_forgets_after_each_page_reaches_the_last_key(monkeypatch):
    monkeypatch.setattr("paxoskv.server.clients.watches._IDLE_S", 0.3)

    async def script(stage, kv):
        events = kv.watch(prefix="p/")
        await consume_slowly(kv, events, lambda: asyncio.sleep(0.4))

    run(script)


@both_modes
@catches("W8", READER + "_step", "self._is_scan_overdue and", "False and", mode="paxos")
def test_a_slow_watcher_gets_every_change_although_keys_are_added_faster_than_it_takes_them(mode):
    async def script(stage, kv):
        jobs, state = (b"p/job/%04d" % number for number in itertools.count()), {}
        await kv.put_many(dict.fromkeys([b"p/first", b"p/gone", *itertools.islice(jobs, 12), b"p/last"], "old"))
        watch = kv.watch(prefix="p/")
        for number in range(80):
            key, state[key], _ = await anext(watch)
            if number == 1:
                await kv.put("p/first", "new")
                await kv.delete("p/gone")
            await kv.put_many(dict.fromkeys(itertools.islice(jobs, 2), "old"))
            await asyncio.sleep(0.2)
        assert [state.get(key) for key in (b"p/first", b"p/gone", b"p/last")] == [b"new", None, b"old"]
        assert watch.is_complete

    run(script, mode)


@catches("W8", BACKLOG + "add", "is_kept = value is None or", "is_kept = True or")
@catches("W8", BACKLOG + "add", " and not self._postponed", "")
def test_a_scan_that_runs_ahead_keeps_no_values_and_changes_no_event():
    async def script(stage, kv):
        await kv.put_many(dict.fromkeys(KEYS, "old"))
        watch = kv.watch(prefix="p/")
        for value in b"old", b"new":
            assert (await anext(watch))[:2] == (KEYS[0], value)
            await asyncio.sleep(6)
            assert not watch._reader._polls.is_scanning
            assert len(watch._reader.backlog) < len(KEYS) // 2
            for key in KEYS[1:]:
                assert (watch.is_complete, watch.is_current) == (value == b"new", False)
                assert (await anext(watch))[:2] == (key, value)
            with stage.killed(serving_node(stage)), stage.cut_off():
                await stage.remote(lambda other: other.put_many(dict.fromkeys(KEYS, "new")))

    run(script)


# Shards without a quorum.


def without_quorum(stage, down, keys=KEYS):
    placement = Placement(stage.cluster.map)
    return [key for key in keys if set(down) <= set(placement.replicas(key).nodes)]


@contextlib.contextmanager
def hung(stage, *nodes):
    drives = [stage.cluster.servers[node - 1].drive for node in nodes]
    for drive in drives:
        drive.hung_until = dict.fromkeys(CHANNELS, stage.world.scheduler.now + 20)
    yield


@pytest.mark.parametrize("fault", [killed, paused, isolated, hung])
@catches("W6", "core.watch.view:View.apply", " if not is_in_slots(key, self._unread)", "", fault=killed)
@catches("W6", "core.watch.view:View.apply", "self._never_read &= self._unread", "self._never_read = 0", fault=killed)
@catches("W6", FEED + "_end_scan", "not watch.unread and ", "", fault=killed)
@catches("W6", SHARDS + "new_page", "skips_unreachable = True", "skips_unreachable = False", fault=killed)
def test_a_shard_without_a_quorum_silences_only_its_own_keys(fault):
    async def script(stage, kv):
        await kv.put_many(dict.fromkeys(KEYS, "old"))
        early, late = kv.watch(prefix="p/"), kv.watch(prefix="p/")
        state = await follow(early, {}, 0.5)
        lost = without_quorum(stage, (1, 2))
        gone, *reachable = [key for key in KEYS if key not in lost]
        assert lost
        with fault(stage, 1, 2):
            for server in stage.cluster.servers[:2] if fault is hung else ():
                server.node.driver.engine.records.order = None  # With its listings, a node would scan without its disk.
            following = asyncio.create_task(follow(early, state, 8))
            await asyncio.sleep(2)
            await kv.delete(gone)
            await kv.put_many(dict.fromkeys(reachable, "new"))
            expected = dict.fromkeys(reachable, b"new")
            assert await following == expected | dict.fromkeys(lost, b"old")
            late_state = await follow(late, {}, 8)
            assert late_state == expected
            assert status(late) == (False, True, False)
            assert isinstance(late.error, paxoskv.Unavailable)
            if fault is not hung:  # Such a shard accepts no write, so the first watch may remain current.
                assert status(early) == (True, True, False)
        await asyncio.sleep(5)
        assert await kv.delete(lost[0])
        expected |= dict.fromkeys(lost[1:], b"old")
        assert await asyncio.gather(follow(early, state, 4), follow(late, late_state, 4)) == [expected] * 2
        assert status(early) == status(late) == (True, True, True)
        assert early.error is None

    run(script, nodes=5, replicas=3)


@catches("W6", "core.scan:PageBuilder._skip", "operation.unread |=", "operation.unread &=")
def test_a_key_whose_write_is_stuck_silences_no_other():
    """Two of its replicas answer scans, but a read cannot complete the write while one's journal hangs."""

    async def script(stage, kv):
        await kv.put_many(dict.fromkeys(KEYS, "old"))
        watch = kv.watch(prefix="p/")
        state = await follow(watch, {}, 0.5)
        lost = without_quorum(stage, (1, 2))
        stuck = lost[0]
        reachable = [key for key in KEYS if key not in lost]
        # The survivor must own the key. It would not vote for a take-over before a peer has.
        survivor = await stage.through(max(Placement(stage.cluster.map).replicas(stuck).nodes))
        for _ in range(2):
            await asyncio.sleep(0.5)
            await survivor.put(stuck, "old")
        for server in stage.cluster.servers[:2]:
            server.drive.hung_until[JOURNAL] = stage.world.scheduler.now + 20
        with pytest.raises(paxoskv.OutcomeUnknown):
            await survivor.put(stuck, "new", timeout=0.5)
        stage.cluster.servers[0].kill()  # Only now, since a node that loses a peer gives up its keys' ballots.
        await survivor.close()
        await follow(watch, state, 5)
        await kv.put_many(dict.fromkeys(reachable, "new"))
        assert await follow(watch, state, 7) == dict.fromkeys(reachable, b"new") | dict.fromkeys(lost, b"old")
        assert not watch.is_current
        assert (await follow(watch, state, 14))[stuck] == (await kv.get(stuck)).value
        assert watch.is_current

    run(script, nodes=5, replicas=3)


async def count_prompt_events(kv, watch, key, writes):
    """Write a key twice a second. Returns how many of the values arrive before the next write."""
    prompt = 0
    for number in range(writes):
        await kv.put(key, b"%d" % number)
        prompt += (await follow(watch, {}, 0.5)).get(key) == b"%d" % number
    return prompt


@catches("W6", "core.scan:PageBuilder.advance", "elif not is_in_slots(key, operation.unread):", "else:")
@catches("W6", "paxos.read.scanner:Scanner._proceed", "self._shard_of", "lambda key: 1")
@catches("W6", SHARDS + "probe_if_due", "self._stuck or ", "")
def test_expired_keys_on_a_shard_that_cannot_delete_them_delay_no_other(monkeypatch):
    monkeypatch.setattr("paxoskv.client.watches.standby._STANDBYS_MAX", 0)  # A standby would hide the delays.

    async def script(stage, kv):
        lost = without_quorum(stage, (1, 2))
        reachable = [key for key in KEYS if key not in lost]
        await kv.put_many(dict.fromkeys(reachable, "old"))
        await asyncio.gather(*[kv.put(key, "old", ttl=1) for key in lost])
        watch = kv.watch(prefix="p/")
        state = await follow(watch, {}, 0.5)
        stage.cluster.servers[0].kill()
        stage.cluster.servers[1].drive.hung_until[JOURNAL] = stage.world.scheduler.now + 45
        await follow(watch, state, 28)
        assert await count_prompt_events(kv, watch, reachable[0], 30) == 30
        assert status(watch) == (True, True, False)
        assert sorted(await follow(watch, state, 12)) == reachable
        assert watch.is_current

    run(script, nodes=5, replicas=3)


@contextlib.contextmanager
def far_away(stage, *nodes, round_trip_s=1.1):
    """Give these nodes a long round trip to all others."""
    addresses = [server.host.address for server in stage.cluster.servers]
    routes = [route for route in itertools.permutations(addresses, 2) if {addresses[n - 1] for n in nodes} & {*route}]
    stage.world.network.slow.update(dict.fromkeys(routes, round_trip_s / 2))
    yield


@pytest.mark.parametrize("endpoints", ["one", "all"])
@catches("W6", SHARDS + "_include", "max(2 * self.timeout_s, 4 * probe_s)", "2", endpoints="one")
@catches("W6", SHARDS + "probe_if_due", "if self._is_probing", "if True", endpoints="one")
def test_a_slow_shard_is_watched(endpoints):
    async def script(stage, kv):
        await kv.put_many(dict.fromkeys(KEYS, "old"))
        alone = paxoskv.connect(stage.cluster.first_endpoints[3], discover=False, user="", tls=False)
        with far_away(stage, 1, 2):
            await asyncio.sleep(3)
            async with alone, (alone if endpoints == "one" else kv).watch(prefix="p/") as watch:
                assert len(await watch.first_state(40)) == len(KEYS)
                await kv.put(slow := without_quorum(stage, (1, 2))[0], "new", timeout=20)
                assert (await watch.next(40))[:2] == (slow, b"new")

    run(script, nodes=5, replicas=3)


@catches("W6", SHARDS + "_include", "4 * probe_s", "0")
@catches("W6", FEED + "_route", "elif watch.unread & ~self.shards.unread:", "elif False:")
def test_a_watch_stays_for_the_first_page_of_a_very_slow_shard():
    async def script(stage, kv):
        await kv.put_many(dict.fromkeys(KEYS[:10], "old"))
        with far_away(stage, 2, 3, round_trip_s=2.4):
            await asyncio.sleep(8)
            async with kv.watch(prefix="p/") as watch:
                assert len(await watch.first_state(20)) == 10
                assert serving_node(stage) == 1

    run(script, nodes=5, replicas=3, prefer=0)


@catches("W6", POLLS + "_next_batch", "if self._stalled & ~unread", "if False")
@catches("W6", POLLS + "_next_batch", "self._stalled or unread", "unread")
@catches("W6", POLLS + "_next_batch", "if batch.ends_scan", "if True")
def test_a_watch_stays_while_its_node_gains_shards_but_not_for_one_that_comes_and_goes():
    async def script(stage, kv):
        def batches():
            for unread in itertools.chain([0b1111, 0b0111], itertools.cycle([0b0011, 0b0001])):
                yield WatchBatch([], unread=bytes([unread]))
                yield WatchBatch([], begins_scan=True, ends_scan=True, unread=bytes([unread]))

        async def call(link, *request, **options):
            await asyncio.sleep(0.9)
            links.append(link)
            return next(replies)

        async with kv.watch(prefix="p/") as watch:
            polls, replies, links = Polls(kv._router, watch._reader._topic), batches(), []
        for link in kv._router.links:
            link.call = partial(call, link)
        for _ in range(13):
            await polls.next_batch(waits=True)
        assert links.count(links[0]) == 8 + 4, "until the last scan with progress, and for four seconds more"

    run(script)


@catches("W6", POLLS + "next_batch", "if self._pick(unread) else", "if True else")
def test_a_watch_settles_once_no_node_reaches_a_shard():
    async def script(stage, kv):
        def scanned_keys():
            return sum(server.node.driver.engine.scanner.counters["scan_keys"] for server in stage.cluster.servers[2:])

        await kv.put_many(dict.fromkeys(KEYS, "old"))
        watch = kv.watch(prefix="p/")
        await watch.first_state()
        with stage.killed(1, 2):
            await asyncio.sleep(3)
            for sample in range(3000):
                await asyncio.sleep(0.01)
                assert watch.is_connected
                assert "a shard has no quorum" in str(watch.error)
                if sample == 1500:
                    settled = scanned_keys()
            assert scanned_keys() == settled

    run(script, nodes=5, replicas=3)


@catches("W9", REREADS + "readable", "not self._failed or", "True or")
@catches("W9", READER + "_record_reads", "not has_answer and self._key_to_check()", "False")
def test_events_of_a_lost_shard_neither_delay_the_others_nor_disconnect_the_watch(monkeypatch):
    monkeypatch.setitem(scripted.ROOMY, "capacity", Capacity())

    async def script(stage, kv):
        keys = KEYS[KEYS.index(without_quorum(stage, (1, 2))[0]) :]
        await kv.put_many(dict.fromkeys(keys, "old"))
        async with kv.watch(prefix="p/") as watch:
            await asyncio.sleep(0.5)
            with stage.killed(1, 2):
                for _ in range(60):
                    await asyncio.sleep(0.1)
                    assert watch.is_connected
                assert watch.error.retryable
                for key in keys:
                    async with asyncio.timeout(0.1):
                        assert (await anext(watch)).key == key
                    await asyncio.sleep(0.6)
        await assert_nothing_left(stage, kv)

    run(script, nodes=5, replicas=3)


@catches("W7", READER + "_apply_outcome", "self._is_served &=", "self._is_served =")
def test_a_failed_poll_never_reconnects_a_watch_that_lacks_a_shard():
    async def script(stage, kv):
        await kv.put_many(dict.fromkeys(KEYS, "old"))
        async with kv.watch(prefix="p/") as watch:
            reader, statuses = watch._reader, []

            async def fail_after_rereads(waits):
                statuses.append(watch.is_connected)
                await asyncio.sleep(0.01)
                reader._is_served = False
                raise Unavailable("no quorum")

            await watch.first_state()
            with stage.killed(1, 2):
                await asyncio.sleep(3)
                reader._polls.next_batch = fail_after_rereads
                await stage.until(lambda: len(statuses) > 1, within_s=60)
                assert statuses[:2] == [True, False]

    run(script, nodes=5, replicas=3)


@catches("W8", BACKLOG + "add_postponed", "self._view.give_up(key)", "pass")
@catches("W8", READER + "_read_postponed", "self.ask_for_scan()", "pass")
def test_keys_that_a_scan_has_passed_arrive_although_their_shard_is_out_of_reach_for_a_while():
    """Only the client's reads fail, so the watch's node has no reason to scan again."""

    async def script(stage, kv):
        async def call(request, timeout):
            if request[1] in lost:
                raise paxoskv.Unavailable("no quorum")
            return await working_call(request, timeout)

        await kv.put_many(dict.fromkeys(KEYS, "old"))
        lost, working_call, state = without_quorum(stage, (1, 2)), kv._call, {}
        # Only a node's first watch of a prefix scans twice (W2).
        earlier = kv.watch(prefix="p/", skip_renewals=True)
        await follow(earlier, {}, 0.5)
        async with kv.watch(prefix="p/") as watch:
            await asyncio.sleep(6)
            kv._call = call
            while event := await watch.next(3):
                state[event.key] = event.value
                assert watch.is_complete == (len(state) == len(KEYS))
            assert state == dict.fromkeys(KEYS, b"old")

    run(script, nodes=5, replicas=3)


@catches("W6", POLLS + "next_batch", "if self._pick(unread) else", "if False else")
def test_a_watch_leaves_a_node_that_alone_cannot_reach_a_shard():
    async def script(stage, kv):
        addresses = [server.host.address for server in stage.cluster.servers]
        routes = [(addresses[0], other) for other in addresses[2:4]]
        watch = kv.watch(prefix="p/")
        assert await watch.first_state() == []
        stage.world.network.blocked.update(routes + [route[::-1] for route in routes])
        await asyncio.sleep(2)
        await stage.remote(lambda other: other.put_many(dict.fromkeys(KEYS, "v")))
        assert await follow(watch, {}, 10) == dict.fromkeys(KEYS, b"v")
        assert watch.is_current

    run(script, nodes=5, replicas=3, prefer=0)


# Status.


@both_modes
@key_and_prefix
@pytest.mark.parametrize("fault", [killed, paused, isolated])
def test_the_status_follows_the_quorum_while_nothing_changes_and_nobody_waits(mode, target, fault):
    async def script(stage, kv):
        await kv.put("p/k", "v")
        idle, behind = kv.watch(**target), kv.watch(**target)
        assert status(idle) == (False, False, False)
        await idle.first_state()
        node = serving_node(stage)
        async with behind:
            await asyncio.sleep(4)
            assert (status(idle), status(behind)) == ((True, True, True), (False, True, False))
            with fault(stage, *{1, 2, 3} - {node}):
                await asyncio.sleep(NOTICE_S)
                for _ in range(20):
                    assert (status(idle), status(behind)) == ((True, False, False), (False, False, False))
                    await asyncio.sleep(0.2)
                assert idle.error.retryable
            await asyncio.sleep(NOTICE_S)
            assert (status(idle), status(behind)) == ((True, True, True), (False, True, False))
            assert (await anext(behind)).value == b"v"
            await asyncio.sleep(0.1)
            assert status(behind) == (True, True, True)
        assert status(behind) == (True, False, False)

    run(script, mode)


@both_modes
@pytest.mark.parametrize("fault", [isolated, paused])
def test_a_watch_whose_only_node_is_cut_off_is_not_current(mode, fault):
    async def script(stage, kv):
        async with paxoskv.connect(stage.cluster.first_endpoints[0], discover=False, user="", tls=False) as alone:
            watch = alone.watch("k")
            await anext(watch)
            with fault(stage, 1):
                await asyncio.sleep(NOTICE_S)
                assert status(watch) == (True, False, False)
                await kv.put("k", "v")
                with pytest.raises(paxoskv.Unavailable, match="first state within 4 s"):
                    await alone.watch("k").first_state(4)
            assert (await anext(watch)).value == b"v"

    run(script, mode)


def test_the_error_stays_that_of_the_nodes_that_answer():
    async def script(stage, kv):
        watch = kv.watch(prefix="p/")
        await watch.first_state()
        with stage.killed(2, 3):
            await asyncio.sleep(NOTICE_S)
            for _ in range(40):
                await asyncio.sleep(0.05)
                assert "cut off from the majority" in str(watch.error)

    run(script)


@catches("W7", FEED + "_route", "elif watch.is_current and", "elif False and")
def test_a_watch_with_a_long_read_timeout_stops_being_current_as_soon_as_any_other():
    async def script(stage, kv):
        watch = kv.watch(prefix="p/")
        await watch.first_state()
        node = serving_node(stage)
        [feed] = stage.cluster.servers[node - 1].node.watches._hub.feeds.values()
        await asyncio.sleep(1)
        feed.shards.timeout_s = 8.0
        with paused(stage, *{1, 2, 3} - {node}):
            await asyncio.sleep(2)
            assert not watch.is_current

    run(script)


@catches("W7", READER + "_still_holds", " and link.health.has_contact", "")
@catches("W7", "client.watches.subscription:Subscription._run", " and link.health.has_contact", "")
def test_a_watcher_that_resumes_from_a_pause_does_not_claim_to_be_current():
    async def script(stage, kv):
        async def write(other):
            for value in "first", "second":
                await asyncio.sleep(0.5)
                await other.put("k", value)

        await kv.put("k", "owned")  # The promises for a new owner would end the watch's poll before the write does.
        watch = kv.watch("k")
        await anext(watch)
        writing, waiting = asyncio.create_task(stage.remote(write)), asyncio.create_task(anext(watch))
        await asyncio.sleep(0.1)
        asyncio.get_running_loop().pause(8)
        stage.world.scheduler.at(stage.world.scheduler.now + 7.9, lambda: claims.append(watch.is_current))
        claims = []
        assert (await waiting).value == b"first"
        assert [*claims, watch.is_current] == [False, False]
        assert (await anext(watch)).value == b"second"
        await asyncio.sleep(0.1)
        assert watch.is_current
        await writing

    run(script)


@catches("W7", "client.policy.health:Health.begin_checks", "= monotonic + _GAP_S", "= math.inf")
def test_another_call_after_a_pause_does_not_make_an_old_batch_look_current():
    async def script(stage, _):
        async def write(_):
            async with stage.through(1) as other:
                await other.put("k", "first")
                await asyncio.sleep(0.5)
                await other.put("k", "second")

        async def read_twice():
            await kv.get("other")
            await kv.get("other")

        # The writer owns the key. A promise would cause a hint, and the poll could be answered before the write.
        async with stage.through(1) as other:
            await other.put("k", "old")
        async with stage.connect(prefer=0) as kv, kv.watch("k") as watch:
            await anext(watch)
            waiting = asyncio.create_task(anext(watch))
            await asyncio.sleep(0.01)
            writing = asyncio.create_task(stage.remote(write))
            await asyncio.sleep(0.001)
            reading = asyncio.create_task(read_twice())
            await asyncio.sleep(0.0002)
            asyncio.get_running_loop().pause(8)  # Both replies arrive before the next health check is due.
            assert (await waiting).value == b"first"
            assert not watch.is_current
            await asyncio.gather(writing, reading)

    run(script)


@pytest.mark.interpreted
@pytest.mark.parametrize(("test", "arguments", "mutant"), MUTANTS)
def test_the_script_catches_its_mutant(test, arguments, mutant, monkeypatch):
    if "monkeypatch" in test.__code__.co_varnames:
        arguments = arguments | {"monkeypatch": monkeypatch}
    with planted(mutant), pytest.raises(AssertionError, match=r"^at .* here: "):
        test(**arguments)


@pytest.mark.interpreted
@pytest.mark.parametrize(
    ("where", "old", "new"),
    [
        (READER + "wait", "self._was_impatient = bool(self.backlog)", "self.backlog._view.versions.clear()"),
        (BACKLOG + "add", " and self._view.is_complete", ""),
        ("client.watches.watch:Watch._start", "None, self._skip_renewals)", "None, False)"),
    ],
    ids=["a cancelled wait forgets the state", "complete too early", "renewals are reported"],
)
def test_the_random_workload_catches_its_mutant(where, old, new):
    capacity = replace(Capacity(), page_bytes=1)
    quiet = {"faults": (), "ambush": 0, "redis_clients": 0, "lockers": 0, "expirers": 0, "duration_s": 2}
    busy = {"watchers": 6, "keys": 8, "cancel": 0.3, "capacity": capacity}
    with planted(Mutant(where, "", f"paxoskv.{where}", old, new)):
        failures = (simulate(replace(draw(seed, "paxos", nodes=1), **quiet, **busy)).failure for seed in range(20))
        assert any(failure is not None and failure.kind in ("watch", "illegal") for failure in failures)


def test_a_delete_that_a_scan_has_inferred_is_read_again_before_its_delivery():
    async def script(stage, kv):
        await kv.put_many(dict.fromkeys(KEYS, "old"))
        watch = kv.watch(prefix="p/")
        await follow(watch, {}, 1)
        await kv.put(KEYS[1], "unread")
        await asyncio.sleep(35)  # The node forgets the watch, so it scans.
        await kv.delete(KEYS[0])
        await kv.put_many(dict.fromkeys(KEYS[1:], "new"))
        await anext(watch), await anext(watch)
        await kv.put(KEYS[0], "back")
        await asyncio.sleep(2.5)
        values = []
        while event := await watch.next(2):
            values += [event.value] * (event.key == KEYS[0])
        assert values == [b"back"]

    run(script)


def test_an_outage_of_a_shard_does_not_make_later_ones_delay_events_longer():
    async def script(stage, kv):
        await kv.put_many(dict.fromkeys(KEYS, "old"))
        async with kv.watch(prefix="p/") as watch:
            for _ in range(4):
                await asyncio.sleep(2)
                with paused(stage, 1, 2):
                    async with asyncio.timeout(1.5):
                        await anext(watch)
                    await asyncio.sleep(3.5)

    run(script, nodes=5, replicas=3)


def test_a_prefix_with_a_hash_tag_depends_only_on_its_own_shard():
    async def script(stage, kv):
        prefixes = [b"{%d}/" % number for number in range(40)]
        lost = without_quorum(stage, (1, 2), prefixes)[0]
        healthy = next(prefix for prefix in prefixes if not without_quorum(stage, (1, 2), [prefix]))
        await kv.put_many({lost + b"a": "1", healthy + b"a": "1"})
        watch = kv.watch(prefix=lost)
        await watch.first_state()
        with stage.killed(1, 2):
            await asyncio.sleep(NOTICE_S)
            assert status(watch) == (True, False, False)
            assert [event.key for event in await kv.watch(prefix=healthy).first_state(5)] == [healthy + b"a"]
        await kv.put(lost + b"a", "2")
        assert await follow(watch, {}, 10) == {lost + b"a": b"2"}
        assert status(watch) == (True, True, True)

    run(script, nodes=5, replicas=3)
