"""Locks, semaphores and elections in virtual time: cancellation, order, cost, timeouts and losses."""

import asyncio
import contextlib
import gc
import itertools
import weakref
from functools import partial

import pytest
from harness.mutants import MethodMutant, planted

import paxoskv
from paxoskv.client.locks.strays import delete_own
from paxoskv.core.cluster.placement import Placement
from paxoskv.sim.system.world import new_client
from sim.system import scripted

pytestmark = pytest.mark.interpreted
LAYOUTS = {"paxos": ("paxos", 3, 0), "raft": ("raft", 3, 0), "sharded": ("paxos", 5, 3)}
every_layout = pytest.mark.parametrize("layout", LAYOUTS)
DAY = 86_400


@pytest.fixture(autouse=True)
def few_iterations(monkeypatch):
    """Fewer iterations of the event loop fit into a call, so there are fewer steps to cancel at."""
    monkeypatch.setitem(scripted.ROOMY, "batch_s", 0.0001)


class Stage:
    """A healthy cluster, and the means to disturb it."""

    def __init__(self, cluster, stack):
        self.cluster, self.world, self._stack = cluster, cluster.world, stack

    @property
    def now(self):
        return self.world.scheduler.now

    async def connect(self, only=None, **options):
        endpoints = self.cluster.first_endpoints
        client = new_client(endpoints if only is None else [endpoints[only]], discover=only is None, **options)
        return await self._stack.enter_async_context(client)

    def process(self, main):
        """Run `main(kv)` in a process on another machine."""

        async def connected(loop):
            async with new_client(self.cluster.first_endpoints) as kv:
                await main(kv)

        return self.world.start_process(self.world.add_host(f"app-{len(self.world.network.hosts)}"), connected)

    def replicas(self, key):
        """Return the key's servers, with its home first."""
        placement = Placement(self.cluster.map)
        nodes = sorted(placement.replicas(key).new, key=lambda node: node != placement.home(key))
        return [self.cluster.servers[node - 1] for node in nodes]

    def waiters(self):
        return sum(server.node.lock_waiters.count for server in self.cluster.servers if server.node)

    async def until(self, condition, seconds=10):
        assert await self.world.wait_until(condition, seconds, poll_s=0.002)


def run(script, layout="paxos"):
    async def with_clients(stage, kv):
        async with contextlib.AsyncExitStack() as stack:
            await script(Stage(stage.cluster, stack), kv)

    scripted.run(with_clients, *LAYOUTS[layout])


async def queue_up(make_lock, count, served, hold_s=0.0):
    async def wait(number):
        async with make_lock(number):
            served.append(number)
            await asyncio.sleep(hold_s)

    tasks = []
    for number in range(count):
        tasks.append(asyncio.create_task(wait(number)))
        await asyncio.sleep(0.01)
    return tasks


async def use_lock(kv):
    async with kv.lock("l", DAY):
        pass


async def use_semaphore(kv):
    async with kv.semaphore("l", 2, DAY):
        pass


async def use_election(kv):
    election = kv.election("l", DAY)
    await election.campaign("me")
    await election.resign()


async def cancel_at_every_step(stage, kv, use, is_contended):
    """Cancel the call after each iteration of its event loop in turn, and again in each iteration after that."""
    for steps in itertools.count():
        holders = [kv.semaphore("l", 2, DAY) for _ in range(2 * is_contended)]
        for holder in holders:
            await holder.acquire()
        task = asyncio.create_task(use(kv))
        releases = [asyncio.create_task(release_later(holder)) for holder in holders]
        for _ in range(steps):
            await asyncio.sleep(0)
        has_finished = task.done()
        for _ in iter(task.cancel, False):
            await asyncio.sleep(0)
        assert task.cancelled() or task.result() is None
        await asyncio.gather(*releases)
        await asyncio.sleep(0.02)
        assert await kv.get_many(["l", "l#1"]) == [(None, 0)] * 2, f"cancelled after {steps} steps"
        assert not stage.waiters()
        if has_finished:
            assert steps > 20
            return


async def release_later(lock):
    await asyncio.sleep(0.003)
    await lock.release()


@pytest.mark.parametrize(
    ("layout", "use", "is_contended"),
    [
        ("paxos", use_lock, False),
        ("raft", use_lock, True),
        ("sharded", use_semaphore, True),
        ("paxos", use_election, False),
    ],
)
def test_a_call_that_is_cancelled_at_any_await_leaves_nothing_behind(layout, use, is_contended):
    async def script(stage, kv):
        tasks = len(asyncio.all_tasks())
        await cancel_at_every_step(stage, kv, use, is_contended)
        assert len(asyncio.all_tasks()) == tasks

    run(script, layout)


def test_an_observer_goes_on_after_cancelled_waits_and_skips_renewals():
    async def script(stage, kv):
        election, seen = kv.election("l", ttl=0.3), []
        leaders = election.observe()

        async def lead():
            for name in "ab":
                await asyncio.sleep(0.1)
                await election.campaign(name)
                await asyncio.sleep(0.3)
                await election.resign()

        leading = asyncio.create_task(lead())
        for number in range(500):
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(0.0001 * (number % 50)):
                    seen.append(await anext(leaders))
        await leading
        assert seen == [None, b"a", None, b"b", None]
        await leaders.aclose()
        assert [leader async for leader in leaders] == []

    run(script)


async def cancel_and_close(stage, kv):
    for number in range(20):
        async with new_client(stage.cluster.first_endpoints) as closing:
            task = asyncio.create_task(closing.lock("l", DAY).acquire())
            await asyncio.sleep(0.0002 * number)
            is_cancelled = number % 2 and task.cancel()
        await asyncio.wait([task])
        if is_cancelled or isinstance(task.exception(), paxoskv.ClientClosed):
            assert (await kv.get("l")).value is None
        else:
            assert await kv.delete("l")


def test_closing_the_client_undoes_an_acquire_in_progress():
    run(cancel_and_close)


async def late_write(stage, kv):
    """The only node that the client knows runs the write after the client has given up on it."""
    client, server = await stage.connect(only=0), stage.cluster.servers[0]
    put, loop, slow = client.put, asyncio.get_running_loop(), stage.world.network.slow

    def put_late(*arguments, **options):
        slow[loop.machine.address, server.host.address] = 5
        loop.call_later(5, slow.clear)
        return put(*arguments, **options)

    client.put = put_late
    with pytest.raises(paxoskv.LockTimeout):
        await client.lock("l", DAY, timeout=0).acquire()
    versions = []
    async with asyncio.timeout(10):
        async for event in kv.watch("l"):
            versions.append(event.version)
            if len(versions) == 3:
                break
    assert versions[0] == versions[2] == 0 < versions[1]


def test_a_write_that_arrives_after_its_caller_gave_up_is_undone():
    run(late_write)


@every_layout
def test_a_release_during_an_outage_is_completed_afterwards(layout):
    async def script(stage, kv):
        lock = kv.lock("l", DAY)
        await lock.acquire()
        for server in stage.replicas(b"l"):
            server.kill()
        assert await lock.release()
        for server in stage.replicas(b"l"):
            server.start()
        async with (await stage.connect()).lock("l", timeout=10) as successor:
            assert successor.token > lock.token
        assert not kv._strays._by_key

    run(script, layout)


async def order_through_any_node(stage, kv):
    clients = [await stage.connect(only=number) for number in range(3)] + [await stage.connect(prefer=1), kv]
    served = []
    async with kv.lock("l"):
        tasks = await queue_up(lambda number: clients[number % 5].lock("l"), 15, served)
        await asyncio.sleep(5)
        assert [found.key async for found in kv.scan()] == [b"l"]
    await asyncio.gather(*tasks)
    assert served == list(range(15))


@every_layout
def test_waiters_are_served_in_order_whichever_node_they_use(layout):
    run(order_through_any_node, layout)


@pytest.mark.parametrize("hold_s", [0, 0.05, 1])
def test_a_worker_in_a_loop_goes_to_the_back_of_the_queue(hold_s):
    async def script(stage, kv):
        served = []

        async def work(number, client):
            for _ in range(5):
                async with client.lock("l"):
                    served.append(number)
                    await asyncio.sleep(hold_s)

        clients = [await stage.connect() for _ in range(3)]
        await asyncio.gather(*itertools.starmap(work, enumerate(clients)))
        assert served == served[:3] * 5

    run(script)


def order_through_a_failure(fault):
    async def script(stage, kv):
        served, home = [], stage.replicas(b"l")[0]
        clients = [kv, await stage.connect()]
        async with kv.lock("l", 60):
            tasks = await queue_up(lambda number: clients[number % 2].lock("l"), 8, served)
            home.kill() if fault == "kill" else home.process.loop.pause(5)
            await asyncio.sleep(4)
            tasks += await queue_up(lambda number: kv.lock("l"), 1, served)
            if fault == "kill":
                home.start()
            await asyncio.sleep(5)
        await asyncio.gather(*tasks)
        assert served == [*range(8), 0]

    return script


@every_layout
@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_the_order_survives_the_failure_and_return_of_the_queues_node(layout, fault):
    run(order_through_a_failure(fault), layout)


@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_a_failed_node_delays_a_free_lock_once_and_by_less_than_300_ms(fault):
    async def script(stage, kv):
        for _ in range(300):
            await kv.put("warm-up", "")
        home = stage.replicas(b"l")[0]
        home.kill() if fault == "kill" else home.process.loop.pause(5)
        # The standby queue lets the first acquisition go ahead before the next node has stopped relaying to the home.
        for acquisitions, seconds in ((2, 0.3), (1, 0.02)):
            async with asyncio.timeout(seconds):
                for _ in range(acquisitions):
                    async with kv.lock("l", timeout=0.01) as lock:
                        assert lock.held

    run(script)


def dead_waiters(fault):
    async def script(stage, kv):
        async with kv.lock("l", DAY):
            processes = [stage.process(use_lock) for _ in range(10)]
            await stage.until(lambda: stage.waiters() >= 10)
            await asyncio.sleep(1)
            successor = asyncio.create_task(use_lock(kv))
            await asyncio.sleep(0.1)
            for process in processes:
                process.kill() if fault == "kill" else process.pause(60)
        async with asyncio.timeout(2):
            await successor

    return script


@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_any_number_of_dead_waiters_delay_the_queue_by_under_two_seconds(fault):
    run(dead_waiters(fault))


@every_layout
def test_a_loop_of_single_attempts_does_not_overtake_a_waiter(layout):
    async def script(stage, kv):
        taken = 0

        async def grab():
            nonlocal taken
            while True:
                with contextlib.suppress(paxoskv.LockTimeout):
                    async with kv.lock("l", timeout=0):
                        taken += 1
                        await asyncio.sleep(0.3)

        grabbing = asyncio.create_task(grab())
        await asyncio.sleep(0.1)
        # A waiter on a Raft follower can learn of the release only after the head start is over.
        leader = stage.cluster.servers[0].node.driver.engine.leader_hint
        async with (await stage.connect(only=leader - 1 if leader else 1)).lock("l"):
            assert taken == 1
        grabbing.cancel()

    run(script, layout)


async def cut_off_from_the_queue(stage, kv):
    async def work():
        while True:
            async with home.lock("l"):
                await asyncio.sleep(0.01)

    servers = stage.replicas(b"l")[:2]
    home, other = [await stage.connect(only=stage.cluster.servers.index(server)) for server in servers]
    stage.world.network.blocked.update(itertools.permutations([server.host.address for server in servers]))
    await asyncio.sleep(4)
    workers = [asyncio.create_task(work()) for _ in range(3)]
    await asyncio.sleep(0.1)
    await other.lock("l", timeout=10).acquire()
    assert all([worker.cancel() for worker in workers])


def test_a_waiter_whose_node_is_cut_off_from_the_queue_does_not_starve():
    run(cut_off_from_the_queue)


def test_a_long_wait_needs_no_writes_and_few_requests():
    async def script(stage, kv):
        await kv.put("l", "taken")
        lock = kv.lock("l")
        waiting = asyncio.create_task(lock.acquire())
        await asyncio.sleep(1)
        kv.put = None
        await asyncio.sleep(20)
        assert lock._acquisition._turn._serial < 2 * 10, "for the queue and the standby queue"
        assert waiting.cancel()

    run(script)


def test_a_waiter_that_has_noticed_an_outage_says_so_at_its_timeout():
    async def script(stage, kv):
        await kv.put("l", "taken")
        waiting = asyncio.create_task(kv.lock("l", timeout=4.5).acquire())
        await asyncio.sleep(0.1)
        for server in stage.cluster.servers[:2]:
            server.kill()
        with pytest.raises(paxoskv.Unavailable, match="was not acquired"):
            await waiting

    run(script)


def test_paused_waiters_delay_the_queue_briefly_if_the_lock_becomes_free_without_a_release():
    async def script(stage, kv):
        await kv.put("l", "taken")
        processes = [stage.process(use_lock) for _ in range(3)]
        await asyncio.sleep(0.5)
        successor = asyncio.create_task(use_lock(kv))
        await asyncio.sleep(0.1)
        for process in processes:
            process.pause(60)
        await kv.delete("l")
        async with asyncio.timeout(3):
            await successor

    run(script)


async def stuck_waiter(limit, stage, kv):
    async def refuse(*arguments, **options):
        await asyncio.sleep(2)
        raise paxoskv.Unavailable("this client's node has no quorum")

    stuck = await stage.connect()
    stuck.put = refuse
    for _ in range(limit - 1):
        await kv.semaphore("l", limit).acquire()
    first = asyncio.create_task(stuck.semaphore("l", limit).acquire())
    await asyncio.sleep(0.1)
    await kv.semaphore("l", limit, timeout=3).acquire()
    first.cancel()


@pytest.mark.parametrize(
    ("round_trip_s", "timeout"), [(0.06, 0.1), (0.12, 0.2), (0.3, 0.01), (0.55, 0), (0.2, 3), (0.5, 10)]
)
def test_a_free_lock_is_acquired_over_a_slow_link(round_trip_s, timeout):
    async def script(stage, kv):
        await kv.put("s", "taken")
        for server in stage.cluster.servers:
            ends = asyncio.get_running_loop().machine.address, server.host.address
            stage.world.network.slow.update(dict.fromkeys([ends, ends[::-1]], round_trip_s / 2))
        for client in [kv] * (timeout > 1) + [await stage.connect()] * 3:
            async with client.lock("l", timeout=timeout), client.semaphore("s", 2, timeout=timeout) as second:
                assert second.slot == 1

    run(script)


def test_a_first_waiter_on_a_slow_link_keeps_its_place():
    async def script(stage, kv):
        await kv.put("l", "taken")
        host = stage.process(use_lock).machine
        for server in stage.cluster.servers:
            ends = host.address, server.host.address
            stage.world.network.slow.update(dict.fromkeys([ends, ends[::-1]], 0.35 / 2))
        await asyncio.sleep(6)
        stage.process(use_lock)
        await stage.until(lambda: stage.waiters() == 2)
        assert not await stage.world.wait_until(lambda: stage.waiters() != 2, 5, poll_s=0.02)

    run(script)


def test_a_pause_of_the_process_does_not_use_up_a_short_timeout():
    async def script(stage, kv):
        acquiring = asyncio.create_task(kv.lock("l", timeout=0.01).acquire())
        await asyncio.sleep(0.0003)
        asyncio.get_running_loop().pause(0.5)
        assert await acquiring

    run(script)


def test_a_waiter_whose_write_is_in_doubt_goes_on_when_an_earlier_waiter_returns():
    async def script(stage, kv):
        earlier, later = await stage.connect(), await stage.connect()
        has_landed, put = asyncio.Event(), later.put

        async def refuse(*arguments, **options):
            if not has_landed.is_set():
                raise paxoskv.Unavailable("no quorum")
            return await kv.put(*arguments, **options)

        async def lose_the_reply(*arguments, **options):
            later.put = put
            await put(*arguments, **options)
            has_landed.set()
            await asyncio.sleep(1)  # Meanwhile the earlier waiter becomes first again.
            raise paxoskv.OutcomeUnknown("no reply")

        earlier.put, later.put = refuse, lose_the_reply
        first = asyncio.create_task(use_lock(earlier))
        await asyncio.sleep(0.1)
        async with asyncio.timeout(10):
            await asyncio.gather(first, use_lock(later))

    run(script)


@pytest.mark.parametrize("limit", [1, 16])
def test_a_first_waiter_that_cannot_write_lets_the_next_one_try(limit):
    run(partial(stuck_waiter, limit))


@pytest.mark.parametrize(("layout", "limit", "hold_s"), [("sharded", 1, 0), ("raft", 1, 0), ("paxos", 3, 0.01)])
def test_a_hand_over_costs_at_most_three_writes_with_300_waiters(layout, limit, hold_s):
    async def script(stage, kv):
        writes, inside, most = 0, 0, 0

        def counted(write):
            def call(*arguments, **options):
                nonlocal writes
                writes += 1
                return write(*arguments, **options)

            return call

        async def use(client):
            nonlocal inside, most
            async with client.semaphore("l", limit):
                inside += 1
                most = max(most, inside)
                await asyncio.sleep(hold_s)
                inside -= 1

        clients = [await stage.connect() for _ in range(4)]
        for client in clients:
            client.put, client.delete = counted(client.put), counted(client.delete)
        await asyncio.gather(*[use(clients[number % 4]) for number in range(300)])
        assert 2 * 300 <= writes <= 3 * 300
        assert most <= limit

    run(script, layout)


def changed_key(change, reason):
    async def script(stage, kv):
        async def hold():
            async with kv.lock("l", DAY):
                await (kv.delete("l") if change == "delete" else kv.put("l", "other"))
                await asyncio.sleep(0.2)

        with pytest.raises(paxoskv.LockLost, match=reason):
            await hold()
        assert (await kv.get("l")).value == (None if change == "delete" else b"other")

    return script


@every_layout
@pytest.mark.parametrize(("change", "reason"), [("delete", "was deleted"), ("put", "was overwritten")])
def test_a_holder_learns_at_once_that_its_key_has_changed(layout, change, reason):
    run(changed_key(change, reason), layout)


@every_layout
@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_a_timeout_holds_without_a_quorum(layout, fault):
    async def script(stage, kv):
        for server in stage.replicas(b"l")[:2]:
            server.kill() if fault == "kill" else server.process.loop.pause(30)
        for timeout, seconds in ((0.2, 0.45), (0, 1), (3, 3)):
            began = stage.now
            with pytest.raises(paxoskv.LockTimeout, match="was not acquired") as caught:
                await kv.lock("l", timeout=timeout).acquire()
            assert isinstance(caught.value, paxoskv.Unavailable)
            assert stage.now - began == pytest.approx(seconds, abs=0.01)
        assert isinstance(caught.value.__cause__, paxoskv.PaxosKVError)

    run(script, layout)


def test_a_timeout_says_whether_the_lock_is_taken_or_no_node_is_reachable():
    async def script(stage, kv):
        await kv.lock("l", DAY).acquire()
        for outcome in await asyncio.gather(
            *[kv.lock("l", timeout=timeout).acquire() for timeout in (0, 0.5, 0.2)], return_exceptions=True
        ):
            assert type(outcome) is paxoskv.LockTimeout
        for server in stage.cluster.servers:
            server.kill()
        with pytest.raises(paxoskv.NotReached) as caught:
            await kv.lock("l", timeout=0.2).acquire()
        assert isinstance(caught.value, paxoskv.LockTimeout)

    run(script)


def test_a_lock_lost_in_an_outage_has_the_last_failure_as_its_cause():
    async def script(stage, kv):
        async def hold():
            async with kv.lock("l"):
                for server in stage.cluster.servers[:2]:
                    server.kill()
                await asyncio.sleep(10)

        with pytest.raises(paxoskv.LockLost, match="not be renewed in time") as caught:
            await hold()
        assert str(caught.value.__cause__) in str(caught.value)
        assert isinstance(caught.value.__cause__, paxoskv.Unavailable | paxoskv.OutcomeUnknown)

    run(script)


def test_a_held_lock_is_renewed_until_the_client_closes_and_then_lasts_for_its_ttl():
    async def script(stage, kv):
        async with new_client(stage.cluster.first_endpoints) as holder:
            await holder.lock("l", 3).acquire()  # The application keeps no reference.
            gc.collect()
            await asyncio.sleep(10)
        await asyncio.sleep(1.9)
        assert (await kv.get("l")).value is not None
        await asyncio.sleep(1.2)
        assert (await kv.get("l")).value is None

    run(script)


def test_a_released_lock_is_not_kept_alive_by_its_client():
    async def script(stage, kv):
        async with kv.lock("l", DAY) as lock:
            await asyncio.sleep(0.1)
        reference = weakref.ref(lock._acquisition)
        del lock
        await asyncio.sleep(0.1)
        gc.collect()
        assert reference() is None

    run(script)


@every_layout
def test_a_semaphore_admits_its_limit_and_then_waiters_in_order(layout):
    async def script(stage, kv):
        holders = [kv.semaphore("l", 20, timeout=0) for _ in range(20)]
        await asyncio.gather(*[holder.acquire() for holder in holders])
        assert sorted(holder.slot for holder in holders) == list(range(20))
        for refused in (kv.semaphore("l", 20, timeout=0), kv.lock("l", timeout=0)):
            with pytest.raises(paxoskv.LockTimeout, match="still taken"):
                await refused.acquire()
        async with kv.semaphore("l", 21, timeout=0) as wider:
            assert wider.slot == 20
        served = []
        tasks = await queue_up(lambda number: kv.semaphore("l", 20), 6, served, hold_s=0.05)
        assert not served
        await holders[7].release()
        await asyncio.gather(*tasks)
        assert served == list(range(6))

    run(script, layout)


def test_a_semaphore_uses_the_slots_that_have_a_quorum():
    async def script(stage, kv):
        for server in stage.replicas(b"l")[:2]:
            server.kill()
        for _ in range(5):
            async with kv.semaphore("l", 30, timeout=1) as semaphore:
                assert semaphore.slot != 0

    run(script, "sharded")


@pytest.mark.parametrize("limit", [0, 1025, 1.0, True, "2"])
def test_a_semaphore_refuses_an_invalid_limit(limit):
    with pytest.raises(paxoskv.BadRequest, match="from 1 to 1,024"):
        paxoskv.connect("127.0.0.1:1").semaphore("l", limit)


def test_names_up_to_the_key_limit_work_and_others_are_refused():
    async def script(stage, kv):
        async with kv.lock(b"x" * 1024) as lock:
            assert lock.held
        for name in (b"", b"x" * 1025, bytes(20_000_000)):
            with pytest.raises(paxoskv.OutOfLimits):
                await kv.lock(name).acquire()
        for _ in range(10):
            with pytest.raises(paxoskv.OutOfLimits):
                await kv.semaphore(b"x" * 1022, 11).acquire()

    run(script)


def test_waiters_compete_if_the_queues_are_full(monkeypatch):
    monkeypatch.setattr("paxoskv.server.clients.lock_queues.WAITERS_MAX", 0)

    async def script(stage, kv):
        served = []
        async with kv.lock("l"):
            tasks = await queue_up(lambda number: kv.lock("l"), 5, served)
            assert not stage.waiters()
        await asyncio.gather(*tasks)
        assert sorted(served) == list(range(5))

    run(script)


async def remove_at_once(self):
    value, version = await self._store.get(self.key)
    if value == self._value:
        await delete_own(self._store, self.key, value, version, self._call_s)


def tell_only_the_first(self, now):
    for name, queue in list(self._queues.items()):
        if silent := [waiter for waiter in queue if waiter.expires_at <= now]:
            self._remove(name, silent, now)


CLIENT, SERVER = "paxoskv.client.locks", "paxoskv.server.clients"
MUTANTS = {
    "the clean-up overtakes the write": (
        f"{CLIENT}.acquisition:Acquisition._remove",
        remove_at_once,
        lambda stage, kv: cancel_at_every_step(stage, kv, use_lock, False),
    ),
    "a late write stays": (f"{CLIENT}.strays:Strays.add", lambda *_: None, late_write),
    "the holder does not watch": (
        f"{CLIENT}.acquisition:Acquisition._start_watch",
        lambda *_: None,
        changed_key("delete", "was deleted"),
    ),
    "each node has its own queue": (
        f"{SERVER}.lock_waiters:LockWaiters._queue_node_of",
        lambda self, name: self._context.id,
        order_through_any_node,
    ),
    "there is no roll call": (f"{SERVER}.lock_queues:LockQueues.tick", tell_only_the_first, dead_waiters("pause")),
}


@pytest.mark.parametrize("name", MUTANTS)
def test_a_script_catches_the_mutant(name):
    where, function, script = MUTANTS[name]
    with planted(MethodMutant(name, "", where, function)), pytest.raises(AssertionError):
        run(script)
