"""The link proxy, over real sockets."""

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable

import pytest
from harness.waiting import eventually_async

from paxoskv.tools.local.proxy import LinkProxy

Connect = Callable[[LinkProxy], Awaitable[tuple[asyncio.StreamReader, asyncio.StreamWriter]]]


class Echo:
    """An echo server that counts connections."""

    def __init__(self) -> None:
        self.accepted = 0
        self.received = b""
        self.port = 0

    async def start(self) -> asyncio.Server:
        server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        self.port = server.sockets[0].getsockname()[1]
        return server

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.accepted += 1
        try:
            while data := await reader.read(65_536):
                self.received += data
                writer.write(data)
                await writer.drain()
        except ConnectionError:
            pass
        finally:
            writer.transport.abort()
            writer.close()


@pytest.fixture
async def echo() -> AsyncIterator[Echo]:
    found = Echo()
    server = await found.start()
    yield found
    server.close()


@pytest.fixture
async def link(echo: Echo) -> AsyncIterator[LinkProxy]:
    proxy = LinkProxy("127.0.0.1", echo.port, random.Random(1))
    await proxy.start()
    yield proxy
    await proxy.stop()


@pytest.fixture
async def connect() -> AsyncIterator[Connect]:
    writers = []

    async def through(proxy: LinkProxy) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        reader, writer = await asyncio.open_connection("127.0.0.1", proxy.port)
        writers.append(writer)
        return reader, writer

    yield through
    for writer in writers:
        writer.transport.abort()
        writer.close()


async def test_data_is_forwarded_in_both_directions(link: LinkProxy, connect: Connect) -> None:
    reader, writer = await connect(link)
    sent = random.Random(2).randbytes(1_000_000)
    writer.write(sent)
    assert await reader.readexactly(len(sent)) == sent


async def test_a_cut_resets_and_refuses_connections_until_healed(link: LinkProxy, connect: Connect) -> None:
    reader, writer = await connect(link)
    writer.write(b"x")
    await reader.readexactly(1)
    link.cut()
    link.cut()
    assert await is_closed(reader)
    link.heal()
    reader, _ = await connect(link)
    assert await is_closed(reader), "the second cut is still in effect"
    link.heal()
    reader, writer = await connect(link)
    writer.write(b"y")
    assert await reader.readexactly(1) == b"y"


async def is_closed(reader: asyncio.StreamReader) -> bool:
    try:
        return await reader.read(1) == b""
    except ConnectionError:
        return True


async def test_a_stall_holds_data_without_losing_it(link: LinkProxy, echo: Echo, connect: Connect) -> None:
    reader, writer = await connect(link)
    writer.write(b"before")
    await reader.readexactly(6)
    link.stall()
    writer.write(b"during")
    await writer.drain()
    for _ in range(50):
        await asyncio.sleep(0)
    assert echo.received == b"before"
    link.resume()
    assert await reader.readexactly(6) == b"during"


async def test_a_delay_keeps_the_order(link: LinkProxy, connect: Connect) -> None:
    link.delay(0.02)
    reader, writer = await connect(link)
    loop = asyncio.get_running_loop()
    began = loop.time()
    for number in range(20):
        writer.write(b"%02d" % number)
    assert await reader.readexactly(40) == b"".join(b"%02d" % number for number in range(20))
    # The delay applies in each direction, so a round trip takes at least twice as long.
    assert loop.time() - began >= 0.039


async def test_data_sent_before_a_close_arrives_after_a_stall(link: LinkProxy, echo: Echo, connect: Connect) -> None:
    link.stall()
    _, writer = await connect(link)
    writer.write(b"last words")
    writer.close()
    await writer.wait_closed()
    for _ in range(50):
        await asyncio.sleep(0)
    assert echo.received == b""
    link.resume()
    await eventually_async(lambda: echo.received == b"last words", interval_s=0)


async def test_a_stall_applies_backpressure_until_it_ends(link: LinkProxy, connect: Connect) -> None:
    link.stall()
    reader, writer = await connect(link)
    sent = 0
    while writer.transport.get_write_buffer_size() < 2 << 20:
        assert sent < 200 << 20, "the proxy buffers without limit"
        writer.write(bytes(65_536))
        sent += 65_536
        await asyncio.sleep(0)
    link.resume()
    assert await reader.readexactly(sent) == bytes(sent)


async def test_a_lossy_link_breaks_its_connection(link: LinkProxy, connect: Connect) -> None:
    link.lose(1.0)
    reader, writer = await connect(link)
    writer.write(b"x")
    assert await is_closed(reader)
    link.lose(-1.0)
    reader, writer = await connect(link)
    writer.write(b"y")
    assert await reader.readexactly(1) == b"y"


async def test_an_unreachable_target_closes_only_the_connection(closed_port: int, connect: Connect) -> None:
    proxy = LinkProxy("127.0.0.1", closed_port, random.Random(1))
    await proxy.start()
    reader, _ = await connect(proxy)
    assert await is_closed(reader)
    await proxy.stop()


async def test_stopping_a_proxy_with_a_full_queue_leaves_no_task_behind() -> None:
    """asyncio reports a leaked task as "Task was destroyed but it is pending"."""
    tasks_before = asyncio.all_tasks()
    target = await asyncio.get_running_loop().create_server(asyncio.Protocol, "127.0.0.1", 0)
    async with target:
        proxy = LinkProxy("127.0.0.1", target.sockets[0].getsockname()[1], random.Random(1))
        await proxy.start()
        proxy.stall()
        proxy.lose(1.0)
        _, writer = await asyncio.open_connection("127.0.0.1", proxy.port)
        for _ in range(2000):
            writer.write(bytes(1024))
            await asyncio.sleep(0)
        await proxy.stop()
        writer.transport.abort()
    assert asyncio.all_tasks() <= tasks_before
