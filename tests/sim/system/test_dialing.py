"""A client's time limit for connecting counts the node's delay, and not that of a lookup or of its own process."""

import asyncio
import contextlib
from types import SimpleNamespace

import pytest

from paxoskv.client.nodes.link import CONNECT_S
from paxoskv.core.address import Address
from paxoskv.sim.system.world import new_client
from paxoskv.wire.net import names
from sim.system.scripted import run


def connect_by_name(stage, monkeypatch, lookups_s):
    """Return a client that knows the only node by name. Its first lookup is prompt, and the others take `lookups_s`."""
    address, first_s = Address.parse(stage.server(1).client_address), iter([0])

    def thread(args, **_):
        [lookup], seconds = args, next(first_s, lookups_s)
        return SimpleNamespace(start=lambda: lookup.get_loop().call_later(seconds, lookup.set_result, [address.host]))

    monkeypatch.setattr(names, "threading", SimpleNamespace(Thread=thread))
    return new_client([f"node.example:{address.port}"], discover=False)


@contextlib.contextmanager
def starved(iteration_s):
    async def keep_busy():
        while True:
            asyncio.get_running_loop().pause(iteration_s)
            await asyncio.sleep(0)

    task = asyncio.create_task(keep_busy())
    try:
        yield
    finally:
        task.cancel()


async def crash(stage):
    with stage.killed(1):
        await asyncio.sleep(0.01)


@pytest.mark.parametrize("lookups_s", [1.6, 100])
def test_a_slow_lookup_leaves_each_round_trip_its_time(monkeypatch, lookups_s):
    async def script(stage, _):
        async with connect_by_name(stage, monkeypatch, lookups_s) as kv:
            stage.world.network.slow[stage.here.address, stage.host(1).address] = 0.6
            await crash(stage)
            assert (await kv.incr("n", timeout=6)).value == 1

    run(script, nodes=1)


@pytest.mark.parametrize("iteration_s", [0.3, 0.7, 2.5])
def test_a_starved_client_reconnects(monkeypatch, iteration_s):
    async def script(stage, _):
        async with connect_by_name(stage, monkeypatch, 1) as kv:
            with starved(iteration_s):
                await crash(stage)
                assert (await kv.incr("n", timeout=30 * iteration_s)).value == 1

    run(script, nodes=1)


@pytest.mark.parametrize("lookups_s", [0, 100])
@pytest.mark.parametrize("outage_s", [6, 7, 8])
def test_a_client_reconnects_soon_after_a_black_hole(monkeypatch, lookups_s, outage_s):
    async def script(stage, _):
        async with connect_by_name(stage, monkeypatch, lookups_s) as kv:
            await crash(stage)
            with stage.cut_off():
                await asyncio.sleep(outage_s)
            assert (await kv.incr("n", timeout=1.6)).value == 1

    run(script, nodes=1)


def test_a_pause_during_the_handshake_is_not_taken_for_a_long_round_trip():
    async def script(stage, _):
        stage.server(1).process.loop.pause(0.2)
        loop = asyncio.get_running_loop()
        loop.call_later(0.1, loop.pause, 40)
        async with stage.through(1, timeout=60) as kv:
            assert (await kv.incr("n")).value == 1
            assert kv._router.slow_write_s() < 0.5
            stage.forget_connections()
            assert (await kv.incr("n", timeout=1)).value == 2

    run(script, nodes=1)


def test_clients_connect_although_a_node_needs_longer_for_all_their_handshakes_than_one_of_them_waits():
    """The simulator has no TLS, so a proxy takes the time of each handshake, in order, even if its client has left."""
    count, port = 30, 9000

    async def script(stage, _):
        async def copy(reader, writer):
            with contextlib.closing(writer), contextlib.suppress(OSError):
                while data := await reader.read(4096):
                    writer.write(data)

        async def serve(reader, writer):
            async with cpu:
                await asyncio.sleep(3 * CONNECT_S / count)
            replies, requests = await asyncio.open_connection(*Address.parse(stage.server(1).client_address))
            await asyncio.gather(copy(reader, requests), copy(replies, writer))

        async def use():
            async with new_client([f"{stage.here.address}:{port}"], discover=False, timeout=25) as kv:
                await kv.get("key")

        cpu = asyncio.Lock()
        await asyncio.start_server(serve, stage.here.address, port)
        await asyncio.gather(*[use() for _ in range(count)])

    run(script, nodes=1)
