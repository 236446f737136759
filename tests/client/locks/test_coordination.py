"""Watches, locks, elections, bulk calls and discovery on real clusters, with their commands and examples."""

import asyncio
import contextlib
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from harness.processes import started
from harness.ttl import TTL_EXCESS_S
from harness.waiting import eventually_async
from sim.system import scripted

import paxoskv.sync
from paxoskv.check import Model, ModelRecorder, assert_linearizable

pytestmark = pytest.mark.cluster("sharded", "raft")

WAIT_S = 30
EXAMPLES = {}
for block in re.findall(
    r"```python\n(.*?)```", (Path(__file__).parents[3] / "docs/guides/coordinate.md").read_text(), re.DOTALL
):
    exec(block, EXAMPLES)

one_mode = pytest.mark.parametrize("cluster", ["sharded"], indirect=True)


async def take(events):
    async with asyncio.timeout(WAIT_S):
        return await anext(events)


@contextlib.asynccontextmanager
async def background(coroutine):
    task = asyncio.create_task(coroutine)
    try:
        yield task
    finally:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task


@contextlib.contextmanager
def failed(cluster, node, fault):
    cluster.kill(node) if fault == "kill" else cluster.signal(node, signal.SIGSTOP)
    try:
        yield
    finally:
        if fault == "kill":
            cluster.start(node)
            cluster.wait_ready(node)
        else:
            cluster.signal(node, signal.SIGCONT)


async def test_a_watch_reports_the_state_a_write_a_delete_and_an_expiry(kv):
    events = kv.watch("w")
    assert await take(events) == (b"w", None, 0)
    for remove in (lambda: kv.delete("w"), lambda: kv.expire("w", 0.05)):
        version = await kv.put("w", "x")
        assert await take(events) == (b"w", b"x", version)
        await remove()
        while (event := await take(events)).value is not None:
            assert event.version > version
    for wrong in (kv.watch(), kv.watch("a", prefix="b"), kv.watch("")):
        with pytest.raises(paxoskv.BadRequest):
            await take(wrong)


async def test_a_slow_prefix_watcher_reaches_the_final_state(kv):
    await kv.put("p/gone", "x")
    events = kv.watch(prefix="p/")
    assert (await take(events)).key == b"p/gone"
    expected = {b"p/%d" % number: bytes(300) for number in range(1500)} | {b"p/large": bytes(1 << 20)}
    assert all(type(version) is int for version in await kv.put_many(expected))
    await kv.delete("p/gone")
    seen = dict([(await take(events))[:2] for _ in range(len(expected) + 1)])
    assert seen == expected | {b"p/gone": None}


@pytest.mark.parametrize("fault", ["pause", "kill"])
async def test_a_watch_outlives_its_node_and_the_only_endpoint(cluster, kv, fault):
    await kv.put("f", "before")
    async with paxoskv.connect(cluster.endpoints[0], prefer=0) as watcher:
        await eventually_async(lambda: sum(link.usable for link in watcher._router.links) == len(cluster.endpoints))
        events = watcher.watch("f")
        assert (await take(events)).value == b"before"
        with failed(cluster, 1, fault):
            await kv.put("f", "after")
            assert (await take(events)).value == b"after"


@one_mode
async def test_clients_route_to_a_keys_home_node_unless_discovery_is_off(cluster, kv):
    await eventually_async(lambda: kv._router.is_sharded and all(link.usable for link in kv._router.links))
    topology = kv._router._topology
    for key in (b"%d" % number for number in range(50)):
        assert topology.route(key).from_home(key)[0].node == topology._placement.home(key)
    async with paxoskv.connect(cluster.endpoints[0], discover=False) as alone:
        await eventually_async(lambda: alone._router.is_sharded)
        assert all(type(version) is int for version in await alone.put_many((str(n), "x") for n in range(50)))
        assert len(alone._router.links) == 1


async def test_bulk_calls_give_one_result_or_error_per_key(kv):
    first, refused, last = await kv.put_many([("b1", "x"), ("", "y"), ("b2", "z")])
    assert isinstance(refused, paxoskv.OutOfLimits)
    assert await kv.get_many(["b2", "b0", "b1"]) == [(b"z", last), (None, 0), (b"x", first)]
    assert await kv.delete_many(iter(["b1", "b0"])) == [True, False]
    assert await kv.get_many([]) == []
    with pytest.raises(paxoskv.BadRequest, match="not a single key"):
        await kv.delete_many("b2")


async def test_concurrent_updates_all_apply_and_keep_the_ttl(kv):
    await kv.put("u", "", ttl=1000)
    await asyncio.gather(*[kv.update("u", lambda old: old + b"x") for _ in range(20)])
    assert (await kv.get("u")).value == b"x" * 20
    assert await kv.ttl("u") <= 1000 + TTL_EXCESS_S
    assert await kv.update("u", lambda old: None) == await kv.get("u") == (None, 0)


class FencedLock(Model):
    """The state is the highest token, and whether its holder still has the lock."""

    def initial(self):
        return 0, False

    def step(self, state, operation):
        token, is_held = state
        if operation.kind == "release":
            yield token, False
        elif not is_held and operation.result > token:
            yield operation.result, True


async def test_locks_exclude_and_tokens_increase_while_nodes_fail(cluster, kv):
    history, tokens, stop = ModelRecorder(FencedLock()), [], asyncio.Event()

    async def contend(client):
        lock = kv.lock("contended", ttl=20)
        while not stop.is_set():
            with history.call(client=client, kind="acquire") as call:
                call.returned(await lock.acquire())
            tokens.append(lock.token)
            await asyncio.sleep(0.002)
            with history.call(client=client, kind="release") as call:
                call.returned(await lock.release())

    contenders = asyncio.gather(*map(contend, range(4)))
    for node, fault in ((1, "pause"), (2, "kill"), (3, "pause")):
        goal = len(tokens) + 20
        with failed(cluster, node, fault):
            await eventually_async(lambda goal=goal: len(tokens) > goal or contenders.done())
    stop.set()
    await contenders
    assert_linearizable(history)


PAUSED_HOLDER = """
import os, signal, sys, paxoskv.sync
with paxoskv.sync.connect(sys.argv[1]) as kv:
    try:
        with kv.lock("paused", ttl=1.5) as lock:
            print(lock.token, flush=True)
            os.kill(os.getpid(), signal.SIGSTOP)
            print(lock.held)
    except paxoskv.LockLost:
        print("lost")
"""


def test_a_holder_paused_past_its_ttl_is_fenced_and_notified(cluster):
    history = ModelRecorder(FencedLock())
    with (
        started([sys.executable, "-c", PAUSED_HOLDER, cluster.endpoints[0]], stdout=subprocess.PIPE) as holder,
        paxoskv.sync.connect(cluster.endpoints, timeout=WAIT_S) as kv,
    ):
        with history.call(client="paused", kind="acquire") as call:
            call.returned(int(holder.stdout.readline()))
        assert os.WIFSTOPPED(os.waitpid(holder.pid, os.WUNTRACED)[1])
        lock = kv.lock("paused", timeout=WAIT_S)
        # Its validity period ends at some time during the pause.
        with history.call(client="paused", kind="release") as expiry:
            with history.call(client="next", kind="acquire") as call:
                call.returned(lock.acquire())
            expiry.returned(False)
        holder.send_signal(signal.SIGCONT)
        assert holder.communicate(timeout=WAIT_S)[0].split() == ["False", "lost"]
        assert lock.release()
    assert_linearizable(history)


def test_a_lock_renews_itself_and_its_loss_cancels_the_block():
    """In virtual time, where no stall can make the lock miss a renewal."""

    async def hold(kv):
        async with kv.lock("l", ttl=2) as lock:
            with pytest.raises(paxoskv.LockTimeout):
                await kv.lock("l", timeout=2.2).acquire()
            with pytest.raises(paxoskv.BadRequest, match="in use"):
                await lock.acquire()
            assert lock.held
            await kv.put("l", "taken over")
            await asyncio.sleep(WAIT_S)
            pytest.fail("the block was not cancelled")

    async def script(stage, kv):
        with pytest.raises(paxoskv.LockLost):
            await hold(kv)
        assert not asyncio.current_task().cancelling()
        assert (await kv.get("l")).value == b"taken over"

    scripted.run(script, nodes=4, replicas=3)


@one_mode
async def test_a_lock_recovers_from_writes_with_unknown_outcomes(kv, monkeypatch):
    put, replies = kv.put, iter([False, True])

    async def lossy(*arguments, **options):
        version = await put(*arguments, **options)
        if not next(replies, True):
            raise paxoskv.OutcomeUnknown("lost")
        return version

    monkeypatch.setattr(kv, "put", lossy)
    async with kv.lock("doubt", ttl=1000, timeout=WAIT_S) as lock:
        assert (await kv.get("doubt")).version == lock.token
    assert (await kv.get("doubt")).value is None


async def test_the_configuration_and_discovery_examples(kv):
    settings, addresses = [], {}
    async with background(EXAMPLES["follow_settings"](kv, settings.append)):
        await eventually_async(lambda: settings == [{}])
        await kv.put("config/app", '{"pool": 4}')
        await eventually_async(lambda: settings == [{}, {"pool": 4}])
    async with background(EXAMPLES["track"](kv, addresses)):
        async with background(EXAMPLES["announce"](kv, "web", "here:80", ttl=0.3)):
            await eventually_async(lambda: addresses == {b"services/web": b"here:80"})
        await eventually_async(lambda: not addresses)


async def test_the_lock_and_leader_examples(kv):
    runs = []

    async def job(fencing_token):
        runs.append(fencing_token)

    await EXAMPLES["migrate"](kv, job)
    assert runs.pop()
    leaders = kv.election("leaders/report").observe()
    assert await take(leaders) is None
    async with background(EXAMPLES["lead"](kv, "a", job)) as first:
        assert await take(leaders) == b"a"
        await eventually_async(lambda: runs)
        async with background(EXAMPLES["lead"](kv, "b b", job)):
            first.cancel()
            await eventually_async(lambda: len(runs) == 2)
            # The observer may see the vacancy between the two terms.
            assert (await take(leaders) or await take(leaders)) == b"b b"
    assert runs[0] < runs[1]


@one_mode
def test_the_blocking_client_has_the_same_features(cluster):
    with paxoskv.sync.connect(cluster.endpoints, timeout=WAIT_S) as kv:
        events, election = kv.watch("s"), kv.election("s/leader")
        assert next(events).value is None
        # The function and the iterator run on this thread, so they may use the client.
        assert kv.update("s", lambda old: str(kv.incr("s/n").value)).value == next(events).value == b"1"
        assert kv.get_many(found.key for found in kv.scan("s/n")) == [kv.get("s/n")]
        term = election.campaign("me")
        assert (election.is_leader, election.leader(), next(election.observe())) == (True, b"me", b"me")
        election.resign()
        assert term.wait_lost()
        abandoned = kv.lock("s/abandoned", ttl=10_000)
        abandoned.acquire()
    assert not abandoned.held
    with pytest.raises(paxoskv.ClientClosed):
        next(events)


@one_mode
async def test_release_and_resign_end_a_wait(kv):
    waiter, candidate = kv.lock("given-up"), kv.election("given-up")
    async with kv.lock("given-up"):
        for wait, give_up in ((waiter.acquire, waiter.release), (candidate.campaign, candidate.resign)):
            waiting = asyncio.create_task(wait())
            await asyncio.sleep(0.02)
            await give_up()
            with pytest.raises(paxoskv.LockTimeout):
                await asyncio.wait_for(waiting, WAIT_S)
    async with waiter:
        assert not candidate.is_leader


APPLICATION = """
import os, sys, threading
import paxoskv.sync
from django.conf import settings
settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}})
from django.db import connection

endpoint, key = sys.argv[1:]
kv, second = paxoskv.sync.connect(endpoint), paxoskv.sync.connect(endpoint.replace("127.0.0.1", "localhost"))
assert connection.cursor().execute("select 1").fetchone() == (1,)

# A waiting call must let the other threads or greenlets run.
waiter = threading.Thread(target=lambda: next(event for event in second.watch(key) if event.value))
waiter.start()
kv.incr(key)
waiter.join()

child = os.fork()
if not child and "eventlet" in sys.modules:
    eventlet.hubs.use_hub()  # As gunicorn does, or both processes would share one epoll set.
workers = [threading.Thread(target=lambda: [kv.incr(key) for _ in range(10)]) for _ in range(10)]
[worker.start() for worker in workers]
[worker.join() for worker in workers]
if not child:
    kv.close()
    second.close()
    os._exit(0)
assert os.waitpid(child, 0)[1] == 0
print(second.get(key).value.decode())
kv.close()
second.close()
"""


@one_mode
@pytest.mark.parametrize(
    "patch", ["pass", "from gevent import monkey; monkey.patch_all()", "import eventlet; eventlet.monkey_patch()"]
)
def test_the_blocking_client_works_with_greenlets_django_and_fork(cluster, patch):
    program = [sys.executable, "-W", "ignore", "-c", patch + APPLICATION, cluster.endpoints[0], patch]
    done = subprocess.run(program, capture_output=True, text=True, timeout=WAIT_S)
    assert (done.stdout, done.returncode) == ("201\n", 0), done.stderr
    assert "Traceback" not in done.stderr


PENDING_WAKEUP = """
import os, posix, time
from paxoskv.client.green import Signal

signal = Signal()
signal.set()  # The parent does not yield before the child has exited, so the child's relay sees this wakeup.
child = posix.fork()
if not child:
    time.sleep(0.05)
    os._exit(0)
posix.waitpid(child, 0)
signal.wait()
print("woken")
"""


@pytest.mark.parametrize(
    "patch", ["from gevent import monkey; monkey.patch_all()", "import eventlet; eventlet.monkey_patch()"]
)
def test_a_forked_child_leaves_a_pending_wakeup_to_its_parent_without_an_error(patch):
    program = [sys.executable, "-W", "ignore", "-c", patch + PENDING_WAKEUP]
    done = subprocess.run(program, capture_output=True, text=True, timeout=WAIT_S)
    assert done.stdout == "woken\n", done.stderr
    assert "Error" not in done.stderr


PRELOADED = """
import asyncio, multiprocessing, sys
import paxoskv

kv = paxoskv.connect(sys.argv[1], timeout=30)

async def work():
    async with kv, kv.lock("preloaded/lock"):
        print(kv._router.write_ids.issue(0).hex(), (await kv.get("preloaded/lock")).value.decode(), flush=True)

workers = [multiprocessing.get_context("fork").Process(target=lambda: asyncio.run(work())) for _ in range(2)]
for worker in workers:
    worker.start()
for worker in workers:
    worker.join()
"""


@one_mode
def test_workers_forked_from_an_unused_client_share_neither_operation_ids_nor_lock_values(cluster):
    program = [sys.executable, "-c", PRELOADED, cluster.endpoints[0]]
    done = subprocess.run(program, capture_output=True, text=True, timeout=WAIT_S)
    (first_id, first_value), (second_id, second_value) = [line.split()[:2] for line in done.stdout.splitlines()]
    assert abs(int(first_id, 16) - int(second_id, 16)) > 2**32, "the id ranges must be far apart"
    assert first_value != second_value


@one_mode
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_child_neither_holds_nor_releases_the_lock_of_its_parent(cluster):
    script = f"""
import asyncio, os, signal, sys, paxoskv.sync
run = asyncio.new_event_loop().run_until_complete
awaited = run(paxoskv.connect({cluster.endpoints!r})).lock("fork/awaited", 60)
run(awaited.acquire())
with paxoskv.sync.connect({cluster.endpoints!r}) as kv, kv.lock("fork/blocking", 60) as lock:
    if (child := os.fork()) == 0:
        signal.alarm(20)
        print(lock.held, lock.release(), awaited.held, asyncio.run(awaited.release()), flush=True)
        print(asyncio.run(awaited.wait_lost()), "fork of" in str(lock.loss), flush=True)
        os._exit(0)
    print(os.waitpid(child, 0)[1], lock.held, run(awaited.release()))
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=60)
    assert done.stdout.split() == [*["False"] * 4, "True", "True", "0", "True", "True"], done
