"""Views, integers, timedeltas and pages, on a real cluster. Each test runs with both clients."""

import inspect
import os
import pickle
import re
import textwrap
from dataclasses import dataclass
from datetime import timedelta
from types import SimpleNamespace

import pytest
from harness.manual import example

import paxoskv
import paxoskv.sync
from paxoskv import BadRequest, DecodeError, JsonCodec, MsgpackCodec, TextCodec

pytestmark = pytest.mark.cluster("paxos")
GUIDE = "docs/guides/values.md"
MINUTE = timedelta(minutes=1)


@dataclass
class Point:
    x: int
    y: int = 0


def without_await(source):
    return re.sub(r"\b(async|await) ", "", source).replace("anext(", "next(")


def in_both_clients(test):
    """Run an async test as it is, and with the blocking client after removing `async` and `await`."""

    @pytest.mark.parametrize("is_blocking", [False, True], ids=["asyncio", "blocking"])
    async def run(endpoints, blocking_kv, is_blocking):
        blocking_kv.delete_prefix("", all_keys=True)
        if is_blocking:
            names = dict(globals())
            exec(without_await(textwrap.dedent(inspect.getsource(test)).partition("\n")[2]), names)
            names[test.__name__](blocking_kv)
        else:
            async with paxoskv.connect(endpoints, timeout=MINUTE) as kv:
                await test(kv)

    return run


@in_both_clients
async def test_the_guides_examples_work(kv):
    program = "\n".join([example(GUIDE, "class Order"), example(GUIDE, "def list_page"), example(GUIDE, "def place")])
    names = {"__name__": __name__}
    exec(without_await(program) if isinstance(kv, paxoskv.sync.BlockingClient) else program, names)
    order = await names["save_and_load"](kv)
    assert (await kv.get("orders/1")).value == b'{"item":"tea","count":2}'
    assert 29 * 86_400 < await kv.ttl("orders/1") < 31 * 86_400

    orders, stock = kv.view("orders/", JsonCodec(type(order))), kv.view("stock/", JsonCodec(int))
    await stock.incr("tea", 5)
    assert [await names["place"](orders, stock, name, order) for name in "234"] == [True, True, False]
    assert (await stock.get("tea")).value == 1

    page, following = await names["list_page"](orders, size=2)
    assert ([item.key for item in page], following) == (["1", "2"], "3")
    page, following = await names["list_page"](orders, following, 2)
    assert ([item[:2] for item in page], following) == ([("3", order)], None)
    assert await names["list_page"](orders, "zzz") == ([], None)


@in_both_clients
async def test_a_scan_stays_inside_its_prefix(kv):
    await kv.put_many(dict.fromkeys(["a", "b/1", "b/2", "b/3", "c", b"\xff", b"\xff\x01"], 1))
    for prefix, bounds, expected in [
        ("b/", {"start": "b/1\0"}, [b"b/2", b"b/3"]),
        ("b/", {"start": "a", "end": "z"}, [b"b/1", b"b/2", b"b/3"]),
        ("b/", {"end": "b/2"}, [b"b/1"]),
        ("b/", {"start": "c"}, []),
        ("b/", {"end": "a"}, []),
        ("b/", {"end": ""}, []),
        (b"\xff", {"start": b"\xff\x00"}, [b"\xff\x01"]),
    ]:
        assert [found.key async for found in kv.scan(prefix, **bounds)] == expected


@in_both_clients
async def test_a_view_without_a_codec_stores_what_the_client_stores(kv):
    view = kv.view("v/")
    for value, stored in [("é", "é".encode()), (-5, b"-5"), (bytearray(b"a"), b"a"), (memoryview(b"b"), b"b")]:
        await view.put("put", value)
        await view.put_many({"many": value})
        await view.atomic().put("atomic", value).commit()
        await view.transact(lambda tx, value=value: tx.put("transact", value))
        updated = await view.update("update", lambda _, value=value: value)
        assert (type(updated.value), updated.value) == (bytes, stored)
        async with view.lease() as lease:
            await lease.put("lease", value)
            assert [found.value async for found in kv.scan("v/")] == [stored] * 6
    for value in (True, 1.5, {}):
        with pytest.raises(BadRequest, match="with a codec"):
            await view.put("k", value)
    with pytest.raises(BadRequest, match="codec must return bytes, not str"):
        await kv.view("v/", SimpleNamespace(encode=str, decode=int)).put("k", 1)


@in_both_clients
async def test_integers_are_stored_as_counters(kv):
    await kv.put("n", -5)
    assert (await kv.incr("n")).value == -4
    await kv.cas("n", -4, 2**63 - 2)
    assert (await kv.swap("n", 1)).old == b"9223372036854775806"
    await kv.atomic().check("n", value=1).put("n", 2).commit()
    await kv.transact(lambda tx: tx.put("n", int(tx.get("n")) + 1), keys=["n"])
    assert (await kv.update("n", lambda old: int(old) + 1)).value == b"4"
    for value in (True, 1.0, None, 2**63):
        with pytest.raises(BadRequest):
            await kv.put("n", value)
    with pytest.raises(BadRequest):
        await kv.put(1, "keys are never numbers")


@in_both_clients
async def test_every_duration_may_be_a_timedelta(kv):
    moment = timedelta(milliseconds=1)
    await kv.put("a", 1, ttl=MINUTE, timeout=MINUTE)
    await kv.incr("b", ttl=MINUTE)
    await kv.update("c", lambda old: 1, ttl=MINUTE, timeout=MINUTE)
    await kv.atomic().put("d", 1).expire("d", MINUTE).commit(timeout=MINUTE)
    await kv.transact(lambda tx: tx.put("e", 1, ttl=MINUTE), timeout=MINUTE)
    async with kv.lock("f", MINUTE, timeout=MINUTE) as lock, kv.lease(MINUTE) as lease, kv.watch(prefix="x") as watch:
        await lease.put("g", 1, timeout=MINUTE)
        await kv.election("h", MINUTE).campaign(timeout=MINUTE)
        assert [1 < await kv.ttl(key) < 63 for key in "abcdefgh"] == [True] * 8
        assert await watch.first_state(MINUTE) == []
        assert not any([await lock.wait_lost(moment), await lease.wait_lost(moment), await watch.next(moment)])
    assert await kv.delete_prefix("a", timeout=MINUTE) == 1
    for bad in (-MINUTE, timedelta(0), timedelta.max):
        with pytest.raises(BadRequest):
            await kv.put("a", 1, ttl=bad)


@in_both_clients
async def test_a_view_reads_and_writes_only_its_own_keys(kv):
    await kv.put_many({"p": "before", "p0": "after"})
    points = kv.view("p/", MsgpackCodec(Point))
    assert not await points.get("a")
    version = await points.put("a", Point(0), if_version=0)
    assert await points.get("a") == (Point(0), version)
    assert (await points.update("a", lambda old: Point(old.x + 1))).value == Point(1)
    await points.put_many({"b": Point(2), b"\xff": Point(3)})
    assert [key async for key in points.scan_keys()] == ["a", "b", "\udcff"]
    assert [each.value for each in await points.snapshot(["\udcff", "c"])] == [Point(3), None]
    assert [item.value async for item in points.scan(start="b", end="c")] == [Point(2)]

    await points.expire("a", 60)
    assert await points.ttl("a") < 63
    await points.atomic().check("b", exists=True).persist("a").delete("b").put("c", Point(4)).commit()
    assert [each.value for each in await points.get_many(["b", "c"])] == [None, Point(4)]
    assert await points.persist("a")
    await points.view("names/", TextCodec()).put("a", "é")
    assert (await kv.view("p/names/").get("a")).value == "é".encode()

    assert [await points.delete("a"), *await points.delete_many(["c", "c2"])] == [True, True, False]
    with pytest.raises(BadRequest, match="every key of the view"):
        await points.delete_prefix("")
    assert await points.delete_prefix("", all_keys=True) == 2
    assert [found.key async for found in kv.scan()] == [b"p", b"p0"]


@in_both_clients
async def test_a_value_that_does_not_fit_names_its_key_and_changes_nothing(kv):
    points = kv.view("p/", JsonCodec(Point))
    for value in ({"x": "text"}, object(), None):
        with pytest.raises(BadRequest, match="key 'p/b' cannot be encoded"):
            await points.put_many({"a": Point(1), "b": value})
    assert not await points.get("a")
    with pytest.raises(BadRequest, match="no infinity"):
        await kv.view("p/", JsonCodec()).put("a", float("inf"))
    with pytest.raises(BadRequest, match="would misread"):
        await kv.view("p/", MsgpackCodec(int)).incr("a")
    await kv.put("p/bad", "null")
    with pytest.raises(DecodeError, match="is null"):
        await kv.view("p/", JsonCodec()).update("bad", lambda value: value)
    assert list(await points.transact(lambda tx: (key for key in ()))) == []

    async def read(tx):
        tx.put("a", Point(1))
        await tx.get("bad")

    async def scan():
        return [item async for item in points.scan()]

    await kv.put("p/bad", "{")
    for call in (lambda: points.get("bad"), lambda: points.update("bad", repr), lambda: points.transact(read), scan):
        with pytest.raises(DecodeError, match="key 'p/bad' cannot be decoded") as caught:
            await call()
        assert (caught.value.key, caught.value.value, caught.value.definite) == (b"p/bad", b"{", True)
    assert [type(each) for each in await points.get_many(["a", "bad"])] == [paxoskv.ViewEntry, DecodeError]
    assert [found.key async for found in kv.scan()] == [b"p/bad"]


@in_both_clients
async def test_a_watch_goes_on_after_a_value_that_it_cannot_decode(kv):
    numbers = kv.view("n/", JsonCodec(int))
    await kv.put_many({"n/a": 1, "n/bad": "x", "n/c": 3, "o": "other"})
    async with numbers.watch(prefix="") as watch:
        with pytest.raises(DecodeError, match="n/bad"):
            await watch.first_state(60)
        assert not watch.is_complete
        assert sorted([item[:2] for item in await watch.first_state(60)]) == [("a", 1), ("c", 3)]
        assert watch.is_complete
        await kv.put("n/bad", "y")
        with pytest.raises(DecodeError):
            await anext(watch)
        await numbers.delete("a")
        assert await watch.next(60) == ("a", None, 0)
    assert [item async for item in watch] == []


@in_both_clients
async def test_locks_and_leases_use_the_prefix_and_fence_transactions(kv):
    view = kv.view("v/", JsonCodec())
    async with view.lock("lock") as lock, view.semaphore("slots", 2), view.lease() as lease:
        await view.election("leader").campaign("me")
        await lease.put("member", {"port": 1})
        assert (lease.holds("member"), lease.lost, (await view.get("member")).value) == (True, {}, {"port": 1})
        assert {"leader", "lock", "member"} < {key async for key in view.scan_keys()}
        await view.atomic().check_lock(lock).check_lease(lease, "member").incr("n").commit()
        await view.transact(lambda tx: tx.put("n", tx.get("n") + 1), keys=["n"], lock=lock, lease=(lease, "member"))
        assert await lease.delete("member")
        with pytest.raises(paxoskv.LockNotHeld):
            await view.transact(lambda tx: tx.delete("n"), lease=(lease, "member"))
    assert (await view.get("n")).value == 2


@pytest.mark.parametrize("codec", [JsonCodec, Point, "json", str, object()])
def test_a_class_or_a_name_is_not_a_codec(codec):
    with pytest.raises(BadRequest, match="such as JsonCodec"):
        paxoskv.connect("127.0.0.1:1").view("p/", codec)


async def test_connect_reads_the_endpoints_from_the_environment(endpoints, monkeypatch):
    monkeypatch.setenv("PAXOSKV_ENDPOINTS", endpoints)
    async with paxoskv.connect(timeout=60) as kv:
        await kv.put("key", "value")
    with paxoskv.sync.connect(timeout=60, wait=False) as blocking:
        assert blocking.get("key").value == b"value"
    monkeypatch.setenv("PAXOSKV_ENDPOINTS", " ")
    for connect in (paxoskv.connect, paxoskv.sync.connect):
        with pytest.raises(BadRequest, match="set PAXOSKV_ENDPOINTS"):
            connect()


def test_a_blocking_client_can_be_created_while_the_cluster_is_down():
    with paxoskv.sync.connect("127.0.0.1:1", timeout=0.05, wait=False) as kv, pytest.raises(paxoskv.NotReached):
        kv.put("key", "value")


class WithoutEquality:
    pass


PICKLE = SimpleNamespace(encode=pickle.dumps, decode=pickle.loads)
SALTED = SimpleNamespace(encode=lambda value: pickle.dumps(value) + os.urandom(8), decode=pickle.loads)


@in_both_clients
async def test_an_update_that_changes_its_argument_and_returns_none_is_refused_and_keeps_the_key(kv):
    for codec, value, function in [
        (JsonCodec(list[str]), ["tea"], lambda cart: cart.append("milk")),
        (JsonCodec(list[str]), [], lambda cart: cart.append(object())),
        (MsgpackCodec(), {"items": []}, lambda cart: cart["items"].append(1)),
        (JsonCodec(Point), Point(1), lambda point: setattr(point, "x", 2)),
        (PICKLE, WithoutEquality(), lambda value: setattr(value, "x", 2)),
    ]:
        view = kv.view("v/", codec)
        await view.put("k", value)
        with pytest.raises(paxoskv.BadRequest, match="would delete the key"):
            await view.update("k", function)
        assert await view.get("k")


@in_both_clients
async def test_an_update_that_deletes_on_purpose_is_not_refused(kv):
    for codec, stored, function in [
        (JsonCodec(), b'["tea"]', lambda cart: cart.remove("tea")),
        (JsonCodec(Point), b'{ "x": 1 }', lambda _: None),
        (PICKLE, pickle.dumps(WithoutEquality()), lambda _: None),
        (PICKLE, pickle.dumps([float("nan")]), lambda _: None),
        (SALTED, pickle.dumps(WithoutEquality()), lambda _: None),
    ]:
        await kv.put("v/k", stored)
        assert not await kv.view("v/", codec).update("k", function)


@in_both_clients
async def test_the_guides_update_creates_and_extends_a_value(kv):
    program, names, carts = example(GUIDE, "def add_to_cart"), {}, kv.view("carts/", JsonCodec(list[str]))
    exec(without_await(program) if isinstance(kv, paxoskv.sync.BlockingClient) else program, names)
    for item in ("tea", "milk"):
        await names["add_to_cart"](carts, "ann", item)
    assert (await carts.get("ann")).value == ["tea", "milk"]
