"""The asyncio recipes finish while a node is frozen, and write once when a reply is lost.

A recipe runs once for each of its requests, with the fault at that request. test_every_example.py checks that no
recipe is left out.
"""

import asyncio
import contextlib
import itertools
import json
from types import SimpleNamespace

import pytest
from harness.coordination_guide import Application
from harness.manual import example
from sim.system.scripted import run

import paxoskv

TRANSACTIONS = "docs/guides/transactions.md"
VALUES = "docs/guides/values.md"

pytestmark = [
    pytest.mark.parametrize("fault", ["frozen", "lost reply"]),
    pytest.mark.parametrize("mode", ["paxos", "raft"]),
]


@contextlib.contextmanager
def injecting(stage, fault, position):
    """Freeze the node that gets the request at this position, or silence the connection that carries that reply.

    Yields a list, which is empty until the fault has happened.
    """

    def tap(connection, data):
        if stage.here.address in connection.route and next(positions) == position:
            struck.append(connection.route)
            if fault == "frozen":
                stack.enter_context(stage.paused(servers[connection.route[1]]))
            else:
                connection.is_forgotten = connection.peer.is_forgotten = True

    servers = {server.host.address: server for server in stage.cluster.servers}
    taps, positions, struck = stage.world.network.taps, itertools.count(), []
    with contextlib.ExitStack() as stack:
        for address in [stage.here.address] if fault == "frozen" else servers:
            taps[address] = tap
            stack.callback(taps.pop, address)
        yield struck


def load(*blocks):
    """Return what the blocks define. A page imports paxoskv only in its first block."""
    exec("\n".join(blocks), names := {"paxoskv": paxoskv})
    return names


def check(mode, fault, use, before, after, expiring=()):
    """Run `use(kv)` on the keys `before`, which have a TTL. It must leave exactly `after`, with TTLs on `expiring`."""

    async def script(stage, kv):
        for position in itertools.count():
            await kv.delete_many([item.key async for item in kv.scan()])
            for key, value in before.items():
                await kv.put(key, value, ttl=3600)
            async with stage.connect() as client:
                await asyncio.sleep(0.05)  # Handshakes are not the recipe's requests.
                with injecting(stage, fault, position) as struck:
                    await use(client)
            await asyncio.sleep(0.1)  # The resumed node finds the copies that waited for it.
            assert {item.key.decode(): item.value.decode() async for item in kv.scan()} == after, position
            assert [key for key in expiring if await kv.ttl(key) == float("inf")] == []
            if not struck:
                assert position
                return

    run(script, mode)


def test_a_registration_counts_once(mode, fault):
    register = load(example(TRANSACTIONS, "def register("))["register"]

    async def use(kv):
        assert await register(kv, "ada", "a@b") == "registered"
        assert await register(kv, "bob", "a@b") == "a@b belongs to ada"

    check(mode, fault, use, {}, {"emails/a@b": "ada", "users": "1"})


def test_a_transfer_moves_its_amount_once(mode, fault):
    page = load(
        example(TRANSACTIONS, "def transfer("),
        example(TRANSACTIONS, "def total("),
        example(TRANSACTIONS, "def status_of("),
    )

    async def use(kv):
        assert await page["status_of"](page["transfer"](kv, "a", "b", 10)) == 200
        assert await page["total"](kv, ["a", "b"]) == 100

    check(mode, fault, use, {"a": "100"}, {"a": "90", "b": "10"})


def test_a_report_is_published_and_its_lock_released(mode, fault):
    publish = load(example(TRANSACTIONS, "def publish("))["publish"]
    check(mode, fault, lambda kv: publish(kv, lambda: asyncio.sleep(0, "done")), {}, {"report": "done"})


def test_orders_are_saved_placed_once_and_listed(mode, fault):
    page = load(example(VALUES, "def save_and_load("), example(VALUES, "def place("), example(VALUES, "def list_page("))

    async def use(kv):
        orders, stock = kv.view("orders/", paxoskv.JsonCodec(page["Order"])), kv.view("stock/", paxoskv.JsonCodec(int))
        assert await page["place"](orders, stock, "2", await page["save_and_load"](kv))
        [first], following = await page["list_page"](orders, size=1)
        assert (first.key, following) == ("1", "2")

    order = '{"item":"tea","count":2}'
    check(mode, fault, use, {"stock/tea": "5"}, {"orders/1": order, "orders/2": order, "stock/tea": "3"}, ["orders/1"])


def test_a_cart_gets_its_item_once_and_keeps_its_ttl(mode, fault):
    add_to_cart = load(example(VALUES, "def add_to_cart("))["add_to_cart"]

    async def use(kv):
        await add_to_cart(kv.view("carts/", paxoskv.JsonCodec()), "ada", "tea")

    check(mode, fault, use, {"carts/ada": '["pot"]'}, {"carts/ada": '["pot","tea"]'}, ["carts/ada"])


def test_a_queue_is_drained_in_order(mode, fault):
    drain = load(example(VALUES, "def drain("))["drain"]

    async def use(kv):
        handled = asyncio.Queue()
        assert await drain(kv.view("jobs/"), handled.put, "2") == "3"
        assert [handled.get_nowait() for _ in range(handled.qsize())] == [b"b", b"c"]

    check(mode, fault, use, {"jobs/1": "a", "jobs/2": "b", "jobs/3": "c"}, {"jobs/1": "a"})


def test_a_queue_consumer_outlasts_an_outage_and_finds_a_late_job(mode, fault):
    consume = load(example(VALUES, "def consume("))["consume"]

    async def script(stage, kv):
        jobs, handled = kv.view("jobs/"), asyncio.Queue()
        consumer = asyncio.create_task(consume(jobs, handled.put))
        await jobs.put("2", b"first")
        assert await handled.get() == b"first"
        await asyncio.sleep(1)
        with stage.paused(1) if fault == "frozen" else stage.killed(1):
            await asyncio.sleep(12)
        assert not consumer.done()
        await jobs.put("1", b"late")
        async with asyncio.timeout(70):
            assert await handled.get() == b"late"
        consumer.cancel()

    run(script, mode, nodes=1)


def test_the_rate_limiter_counts_each_call_once_and_resets(mode, fault):
    page = load(example("docs/reference/python-api.md", "def is_allowed("))

    async def use(kv):
        page["time"] = SimpleNamespace(time=iter([58, 59, 60]).__next__)
        assert [await page["is_allowed"](kv, "ada", limit=1) for _ in range(3)] == [True, False, True]

    counters = {"rate/ada/0": "2", "rate/ada/1": "1"}
    check(mode, fault, use, {}, counters, expiring=counters)


def test_the_coordination_recipes_go_on_and_lose_nothing_that_they_hold(mode, fault):
    """They never end, so they run together, and the fault strikes a few times."""

    async def script(stage, kv):
        async with Application("asyncio", wait_s=15).started(stage.connect) as app:
            await app.until(lambda: app.settings and app.jobs)
            for number in range(1, 5):
                with injecting(stage, fault, 2 * number) as struck:
                    await kv.put("config/app", json.dumps({"number": number}))
                    await kv.atomic().put(f"routes/{number}", "up").delete(f"routes/{number - 1}").commit()
                    await app.until(lambda: struck)
                    await app.wait_for_progress(number, {b"services/own": b"here:80"})
                await asyncio.sleep(0.1)
            assert not app.count_losses().total()
            assert app.jobs[-1] == app.jobs[0], "the first leader still leads"

    run(script, mode)
