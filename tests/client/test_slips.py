"""Mistakes and surroundings that need real threads or clocks. tests/sim/system/test_slips.py has the others."""

import asyncio
import contextlib
import copy
import logging
import pickle
import subprocess
import sys

import freezegun
import pytest

import paxoskv
import paxoskv.sync
from paxoskv.client.mistakes import log_mistake


def test_the_blocking_client_refuses_generators_and_repeated_writes_through_the_client(kv):
    def generator(tx):
        yield tx.put("k", "1")

    with pytest.raises(paxoskv.BadRequest, match="generator"):
        kv.view("v/").transact(generator)
    writes = [
        kv.incr,
        lambda key: kv.put_many({key: 1}),
        lambda key: kv.atomic().incr(key).commit(),
        lambda key: kv.update(key, lambda value: int(value or 0) + 1),
        lambda key: kv.transact(lambda tx: tx.put(key, int(tx.get(key) or 0) + 1)),
    ]
    for number, write in enumerate(writes):
        key = f"own/{number}"
        with pytest.raises(paxoskv.BadRequest, match="itself"):
            kv.transact(lambda tx, key=key, write=write: (tx.get(key), write(key), tx.put("done", "")))
        assert kv.incr(key).value == 2
    assert kv.get("done").value is None


def test_an_entry_is_false_only_if_its_key_is_absent():
    assert [bool(paxoskv.Entry(None, 0)), bool(paxoskv.Entry(b"", 1))] == [False, True]


@pytest.mark.parametrize(
    ("result", "value", "field"),
    [
        (paxoskv.Entry(b"hello", 1), "hello", "value"),
        (paxoskv.Entry(b"hello", 1), b"hello", "value"),
        (paxoskv.ViewEntry("hello", 1), "hello", "value"),
        (paxoskv.ActionResult(b"hello", 1), b"hello", "value"),
        (paxoskv.Counter(1, 1), 1, "value"),
        (paxoskv.Appended(5, 1), 5, "length"),
        (paxoskv.Swapped(b"hello", 1), b"hello", "old"),
    ],
)
def test_a_result_never_equals_its_value_and_warns_at_the_line_that_compares_them(result, value, field):
    with pytest.warns(RuntimeWarning, match=rf"compare its `\.{field}`") as caught:
        assert [result == value, value == result, result != value] == [False, False, True]
    assert [each.filename for each in caught] == [__file__] * 3
    plain = tuple(result)
    assert [result == plain, result != plain, result in (None, [*plain])] == [True, False, False]
    assert hash(result) == hash(plain)
    assert pickle.loads(pickle.dumps(result)) == result


async def test_a_plain_with_on_an_asyncio_object_names_both_remedies():
    kv = paxoskv.connect("127.0.0.1:1")
    view = kv.view("v/")
    for each in (kv, kv.lock("l"), kv.semaphore("s", 2), kv.lease(), kv.watch("w"), view.lease(), view.watch("w")):
        assert not isinstance(each, contextlib.AbstractContextManager), "a library would choose the plain `with`"
        assert not any(hasattr(each, name) for name in ("__enter__", "__exit__"))
        assert [name for holder in (each, type(each)) for name in dir(holder) if not hasattr(holder, name)] == []
        with pytest.raises(TypeError, match=r"`async with`.*`paxoskv\.sync\.connect"), each:
            pass
    await kv.close()


@pytest.mark.parametrize(
    ("client", "connect"), [(paxoskv.Client, paxoskv.connect), (paxoskv.sync.BlockingClient, paxoskv.sync.connect)]
)
def test_a_client_class_needs_only_endpoints_and_has_the_defaults_of_connect(client, connect):
    assert client.__init__.__kwdefaults__ == connect.__kwdefaults__


def check_cannot_be_copied(kv):
    view = kv.view("v/")
    users = [kv.lock("l"), kv.semaphore("s", 2), kv.election("e"), kv.lease(), kv.watch("w")]
    for each in (kv, view, view.lease(), view.watch("w"), *users):
        for function in (pickle.dumps, copy.deepcopy):
            with pytest.raises(TypeError, match="paxoskv client"):
                function(each)


def test_the_blocking_client_and_its_objects_explain_why_they_cannot_be_copied(kv):
    check_cannot_be_copied(kv)


async def test_the_asyncio_client_and_its_objects_explain_why_they_cannot_be_copied(kv, endpoints):
    check_cannot_be_copied(kv)
    async with copy.deepcopy(paxoskv.connect(endpoints, timeout=60)) as unused:
        assert (await unused.get("absent")).value is None


def test_a_mistake_goes_to_standard_error_only_if_logging_is_not_configured(monkeypatch, capsys):
    log_mistake("heard by pytest")
    monkeypatch.setattr(logging.getLogger(), "handlers", [])
    log_mistake("100% unheard")
    assert capsys.readouterr().err == "paxoskv: 100% unheard\n"


@pytest.mark.parametrize("tick", [False, True])
@pytest.mark.parametrize("date", ["1999-01-01", "2090-01-01"])
def test_the_blocking_client_ignores_freezegun(kv, endpoints, date, tick):
    key = f"frozen/{date}/{tick}"
    with kv.lock(f"{key}/lock", ttl=60) as lock:
        with freezegun.freeze_time(date, tick=tick):
            inside = paxoskv.sync.connect(endpoints, timeout=60)
            for client in [kv, inside] * 10:
                client.incr(key)
            assert lock.held
            assert not lock.wait_lost(0.01)
        with inside:
            assert [client.incr(key).value for client in [kv, inside] * 10] == list(range(21, 41))


@pytest.mark.parametrize("cluster", ["paxos", "raft"], indirect=True)
@pytest.mark.parametrize("tick", [False, True])
@pytest.mark.parametrize("date", ["1999-01-01", "2090-01-01"])
def test_the_asyncio_client_writes_once_after_its_loops_clock_has_stepped(endpoints, date, tick):
    async def main():
        key = f"stepped/{date}/{tick}"
        async with paxoskv.connect(endpoints, timeout=60) as before:
            with freezegun.freeze_time(date, tick=tick):
                inside = await paxoskv.connect(endpoints, timeout=60)
                assert [(await client.incr(key)).value for client in (before, inside)] == [1, 2]
            async with inside:
                assert [(await client.incr(key)).value for client in (before, inside)] == [3, 4]
                await inside.atomic().incr(key).commit()
            with freezegun.freeze_time(date, tick=tick, real_asyncio=True):
                async with before.lock(f"{key}/lock", ttl=60) as lock:
                    assert not await lock.wait_lost(0.01)

    asyncio.run(main())


GREENLETS = """
import sys, threading, paxoskv.sync
with paxoskv.sync.connect(sys.argv[1], timeout=60) as kv, kv.watch(sys.argv[2]) as watch:
    mutex = threading.Lock()
    def work():
        with mutex, kv.lock(sys.argv[2] + "/lock"):  # Switching greenlets here would deadlock.
            return kv.incr(sys.argv[2] + "/count").value
    workers = [green.spawn(work) for _ in range(2)]
    print(sorted((getattr(each, "get", None) or each.wait)() for each in workers))
    watch.next()
    green.spawn(kv.put, sys.argv[2], 1)
    print(watch.next(2.5))
"""


@pytest.mark.parametrize(
    "patch",
    [
        "import gevent as green, gevent.monkey; green.monkey.patch_all(thread=False)",
        "import eventlet as green; green.monkey_patch(thread=False)",
    ],
)
def test_a_wait_that_blocks_the_other_greenlets_says_why(endpoints, patch):
    command = [sys.executable, "-W", "ignore", "-c", patch + GREENLETS, endpoints, patch]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert done.stdout == "[1, 2]\nNone\n", done.stderr
    assert done.stderr.count("patch threads too") == 1
