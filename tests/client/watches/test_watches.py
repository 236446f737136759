"""The watch objects of both clients on real clusters. Faults are in tests/sim/system/test_watches.py."""

import asyncio
import contextlib
import os
import re
import signal
import threading
from collections.abc import AsyncGenerator, Generator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest
from harness.waiting import eventually

import paxoskv.sync
from paxoskv.client.blocking.watch import BlockingWatch
from paxoskv.core.watch.messages import DOUBT, WAIT, WATCH_CALL, Poll, WatchBatch

pytestmark = pytest.mark.cluster("sharded", "raft")

WAIT_S = 30
one_mode = pytest.mark.parametrize("cluster", ["sharded"], indirect=True)


@pytest.fixture
def key(request):
    return request.node.name.encode()


async def test_a_watch_carries_on_after_a_timeout(kv, key):
    watch = kv.watch(key)
    assert await watch.next(WAIT_S) == (key, None, 0)
    assert await watch.next(0.01) is None
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(anext(watch), 0.01)
    version = await kv.put(key, "v")
    assert await watch.next(WAIT_S) == (key, b"v", version)


async def test_the_first_state_of_a_prefix_may_be_empty(kv, key):
    async with kv.watch(prefix=key) as watch:
        assert (await watch.first_state(WAIT_S), watch.is_complete, watch.is_connected) == ([], True, True)
    versions = await kv.put_many({key + b"1": "a", key + b"2": "b", key + b"3": "c"})
    async with kv.watch(prefix=key) as watch:
        assert ((await watch.next(WAIT_S)).value, watch.is_complete, watch.is_current) == (b"a", False, False)
        assert [event.version for event in await watch.first_state(WAIT_S)] == versions[1:]
        assert (watch.is_complete, await watch.first_state(0)) == (True, [])


def follow_routes(*arguments):
    guide, example = (Path(__file__).parents[3] / "docs/guides/coordinate.md").read_text(), {}
    exec(re.search(r"async def follow_routes.*?(?=```)", guide, re.DOTALL)[0], example)
    return example["follow_routes"](*arguments)


async def test_the_guides_example_follows_a_prefix_and_reports_its_health(kv):
    states, health = asyncio.Queue(), []
    following = asyncio.create_task(follow_routes(kv, lambda new: states.put_nowait({**new}), health.append))
    async with asyncio.timeout(WAIT_S):
        assert await states.get() == {}
        await kv.put("routes/a", "here")
        assert await states.get() == {b"routes/a": b"here"}
        await kv.delete("routes/a")
        assert await states.get() == {}
    assert len(health) >= 2
    following.cancel()
    await asyncio.wait([following])


@one_mode
async def test_the_guides_example_applies_nothing_if_its_watch_is_closed_at_the_start(kv):
    watch, states = kv.watch(prefix="routes/"), []
    asyncio.get_running_loop().call_soon(watch.close)
    await follow_routes(SimpleNamespace(watch=lambda **_: watch), states.append, states.append)
    assert states == []


async def test_skip_renewals_leaves_out_only_changes_of_the_ttl(kv, key):
    await kv.put(key, "v")
    skipping, plain = kv.watch(key, skip_renewals=True), kv.watch(key)
    assert await skipping.next(WAIT_S) == await plain.next(WAIT_S)
    for renew in (lambda: kv.expire(key, 900), lambda: kv.put(key, "v", ttl=800), lambda: kv.persist(key)):
        version = await renew()
        assert (await plain.next(WAIT_S)).version == version
        assert await skipping.next(0.05) is None
    for value, ttl in (b"w", None), (b"w", None), (b"x", 900):
        version = await kv.put(key, value, ttl=ttl)
        assert await skipping.next(WAIT_S) == (key, value, version)
    await kv.delete(key)
    assert (await skipping.next(WAIT_S)).value is None
    await kv.put(key, "x", ttl=900)
    assert (await skipping.next(WAIT_S)).value == b"x"


@one_mode
async def test_a_watch_works_as_an_asynchronous_generator(kv, key):
    assert isinstance(kv.watch(key), AsyncGenerator)
    for start in (anext, lambda watch: watch.asend(None), lambda watch: watch.__anext__()):
        async with contextlib.aclosing(kv.watch(key)) as watch:
            assert await asyncio.create_task(start(watch)) == (key, None, 0)
        assert await anext(watch, "ended") == "ended"
    watch = kv.watch(key)
    with pytest.raises(KeyError):
        await watch.athrow(KeyError())
    assert watch.is_closed


@one_mode
def test_a_watch_can_be_created_outside_a_loop(cluster, key):
    async def first():
        async with kv:
            return await anext(watch)

    kv = paxoskv.connect(cluster.endpoints, timeout=WAIT_S)
    watch = kv.watch(key)
    assert asyncio.run(first()) == (key, None, 0)
    watch.close()


@one_mode
async def test_bad_arguments_are_refused_at_the_first_wait(kv, key):
    for watch in (kv.watch(), kv.watch(1), kv.watch(""), kv.watch(bytes(99_999)), kv.watch(key, skip_renewals="no")):
        for _ in range(2):
            with pytest.raises(paxoskv.BadRequest):
                await anext(watch)
        assert not watch.is_connected
    for timeout in (-1, float("nan"), "1", True):
        with pytest.raises(paxoskv.BadRequest, match="timeout"):
            await kv.watch(key).next(timeout)


@one_mode
async def test_a_cursor_cannot_leave_the_prefix(kv):
    link = kv._router.pick(b"", (), True)
    for key, is_prefix, cursor in (b"b", True, b"a"), (b"b", True, b"c"), (b"b", False, b"b1"):
        with pytest.raises(paxoskv.BadRequest, match="within its prefix"):
            await link.call(WATCH_CALL, Poll(bytes(16), key, is_prefix, WAIT, cursor), WatchBatch, False)


@one_mode
async def test_a_watch_cannot_doubt_other_keys_or_too_many(kv):
    link = kv._router.pick(b"", (), True)
    for key, is_prefix, keys in (
        (b"b", True, [b"c"]),
        (b"b", False, [b"b1"]),
        (b"", True, [b""]),
        (b"b", True, [b"b"] * 257),
    ):
        with pytest.raises(paxoskv.BadRequest, match="doubt"):
            await link.call(WATCH_CALL, Poll(bytes(16), key, is_prefix, DOUBT, keys=keys), type(None), False)


@one_mode
@pytest.mark.parametrize("closer", ["task", "thread"])
async def test_closing_ends_every_wait_quietly(kv, key, closer):
    watch = kv.watch(key)
    await anext(watch)
    waits = asyncio.gather(anext(watch, "ended"), watch.next(), watch.next(WAIT_S))
    await asyncio.sleep(0)
    await (watch.aclose() if closer == "task" else asyncio.to_thread(watch.close))
    assert (await waits, watch.error) == (["ended", None, None], None)
    with pytest.raises(paxoskv.BadRequest, match="closed"):
        await watch.next(0)


@one_mode
async def test_closing_the_client_raises(kv, key):
    started, unused = kv.watch(key), kv.watch(key)
    await anext(started)
    waiting = asyncio.create_task(anext(started))
    await kv.close()
    for wait in (waiting, anext(started), unused.next(0), unused.first_state()):
        with pytest.raises(paxoskv.ClientClosed):
            await wait


def test_the_blocking_watch_has_the_same_features(blocking_kv, key):
    public = [{name for name in dir(kind) if name[0] != "_"} for kind in (paxoskv.Watch, BlockingWatch)]
    assert public[0] ^ public[1] == {"aclose", "asend", "athrow", "send", "throw"}
    first = blocking_kv.put(key + b"1", "v", ttl=900)
    with blocking_kv.watch(prefix=key, skip_renewals=True) as watch:
        assert isinstance(watch, Generator)
        eventually(lambda: watch.is_connected)
        assert (watch.is_complete, watch.is_current) == (False, False)
        assert (watch.first_state(WAIT_S), watch.is_complete) == ([(key + b"1", b"v", first)], True)
        blocking_kv.expire(key + b"1", 800)
        assert watch.next(0.02) is None
        eventually(lambda: watch.is_current)
        blocking_kv.put(key + b"2", "w")
        assert watch.send(None).value == b"w"
    assert watch.first_state() is None
    assert (watch.is_closed, watch.is_connected, list(watch), watch.next()) == (True, False, [], None)
    with pytest.raises(paxoskv.BadRequest, match="closed"):
        watch.next()


@one_mode
def test_another_thread_can_close_a_blocking_watch(blocking_kv, key):
    watch = blocking_kv.watch(key)
    with ThreadPoolExecutor() as pool, contextlib.closing(watch):
        events = pool.submit(list, watch)
        eventually(lambda: watch.is_current)
    assert events.result() == [(key, None, 0)]


@one_mode
def test_a_dropped_blocking_watch_leaves_nothing_behind(blocking_kv, key):
    for _ in blocking_kv.watch(key):
        assert blocking_kv._client._background._tasks
        break
    eventually(lambda: not blocking_kv._client._background._tasks)


@one_mode
@pytest.mark.parametrize("wait", [next, BlockingWatch.first_state])
def test_an_interrupt_that_comes_with_the_event_does_not_lose_it(blocking_kv, key, wait, monkeypatch):
    def hand_and_interrupt(take):
        hand(take)
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

    watch = blocking_kv.watch(key)
    hand = watch._hand
    previous = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    try:
        with monkeypatch.context() as patch:
            patch.setattr(watch, "_hand", hand_and_interrupt)
            with pytest.raises(KeyboardInterrupt):
                wait(watch)
    finally:
        signal.signal(signal.SIGUSR1, previous)
    assert (watch.is_complete, watch.is_current) == (False, False)
    assert wait(watch) in ((key, None, 0), [(key, None, 0)])
    assert watch.is_complete


@one_mode
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_child_neither_uses_nor_ends_its_parents_watch(blocking_kv, key):
    watch = blocking_kv.watch(key)
    next(watch)
    if not (child := os.fork()):
        code = 1
        try:
            with pytest.raises(paxoskv.ClientClosed, match="forked"):
                next(watch)
            code = int(watch.is_connected)
            watch.close()
        finally:
            os._exit(code)
    assert os.waitpid(child, 0)[1] == 0
    blocking_kv.put(key, "v")
    assert watch.next(WAIT_S).value == b"v"
