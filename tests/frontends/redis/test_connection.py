"""Redis connections over real sockets, with a fake engine whose replies the test controls."""

import asyncio
import gc
import random
import socket
import struct
import time

import pytest
import redis.asyncio
from harness.redis_server import Judge, Server
from harness.waiting import eventually_async

from paxoskv.core import errors
from paxoskv.core.operations import Operation
from paxoskv.core.results import Result
from paxoskv.core.scan import PAGE_KEYS_MAX, ScanOperation
from paxoskv.frontends.redis import connection as connections
from paxoskv.frontends.redis.atomic.batch import Batch
from paxoskv.frontends.redis.atomic.job import Segment
from paxoskv.frontends.redis.commands import keyspace
from paxoskv.frontends.redis.commands.table import CommandCall
from paxoskv.frontends.redis.connection import _address
from paxoskv.frontends.redis.fair_queue import CALLS_SHARED, COMMANDS_PER_ITERATION
from paxoskv.frontends.redis.pipeline import OPERATION_S_MAX
from paxoskv.runtime.partial_requests import PartialRequests
from paxoskv.wire.net.sockets import has_hung_up


def test_addresses_are_written_as_redis_writes_them() -> None:
    assert [_address(name) for name in (("127.0.0.1", 7), ("::1", 7, 0, 0))] == ["127.0.0.1:7", "[::1]:7"]


@pytest.fixture
def key_order(server: Server) -> None:
    """Commands on different keys run concurrently, so a test can count them among the held operations."""
    server.sessions.serial = False


by_key = pytest.mark.usefixtures("key_order")
SET_BEGUN = b"*3\r\n$3\r\nSET\r\n$1\r\nv\r\n$450000\r\n"


async def test_the_stalest_partial_request_is_discarded_under_memory_pressure(server: Server) -> None:
    """The remainder of a discarded value must not be parsed as commands."""
    unfinished = server.host.resources.partial_requests = PartialRequests(lambda reason: None, 1024 * 1024)
    server.host.held_keys.add(b"k")
    (slow_reader, slow), (stale_reader, stale), (last_reader, last) = [await server.connect() for _ in range(3)]
    for writer, data, total in [
        (slow, SET_BEGUN + bytes(300_000), 300_000),
        (stale, b"INCR k\r\n" + SET_BEGUN + bytes(400_000), 700_000),
        (slow, bytes(50_000), 750_000),
    ]:
        writer.write(data)
        await eventually_async(lambda total=total: unfinished.bytes > total)
    last.write(SET_BEGUN + bytes(400_000))
    await eventually_async(lambda: server.connections[1]._parser._discards)
    stale.write(b"\r\nSET within value\r\n".ljust(50_000) + b"\r\nINCR k\r\nGET k\r\nQUIT\r\n")
    await eventually_async(lambda: server.connections[1]._intake.ended)
    slow.write(bytes(100_000) + b"\r\n")
    assert await slow_reader.readline() == b"+OK\r\n"
    last.write(bytes(50_000) + b"\r\n")
    assert await last_reader.readline() == b"+OK\r\n"
    server.host.release()
    first, discarded, behind, *others = (await stale_reader.read()).decode().splitlines()
    assert (first, discarded, others) == (":1", f"-OVERLOADED {unfinished.reason}", ["$1", "1", "+OK"])
    assert behind.endswith("so this write was not sent")
    assert server.host.values.keys() == {b"k", b"v"}
    assert unfinished.bytes == 0


@pytest.mark.parametrize("end", [b"", b"?\r\n"], ids=["closed", "a protocol error"])
async def test_a_partial_request_is_accounted_for_until_its_connection_ends(server: Server, end: bytes) -> None:
    """A single request may exceed the shared limit."""
    unfinished = server.host.resources.partial_requests = PartialRequests(lambda reason: None, 1024 * 1024)
    _, writer = await server.connect()
    writer.write(b"*50000\r\n$3\r\nDEL\r\n" + b"$2\r\nab\r\n" * 40_000)
    await eventually_async(lambda: unfinished.bytes > 2_000_000)
    if end:
        writer.write(end)
    else:
        writer.close()
    await eventually_async(lambda: unfinished.bytes == 0)


async def blocked_client(server: Server, command: bytes) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """A client whose only command, on the key "k", waits in the engine."""
    server.host.held_keys.add(b"k")
    reader, writer = await server.connect()
    writer.write(command)
    await eventually_async(lambda: bool(server.host.held))
    return reader, writer


SET_K = b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1\r\nv\r\n"
GET_K = b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n"


@pytest.mark.parametrize(
    ("first", "second", "answers"),
    [(SET_K, GET_K, b"+OK\r\n$1\r\nv\r\n"), (GET_K, SET_K, b"$-1\r\n+OK\r\n")],
)
async def test_later_commands_on_a_busy_key_wait(server: Server, first: bytes, second: bytes, answers: bytes) -> None:
    reader, writer = await blocked_client(server, first)
    [session] = server.sessions.open.values()
    assert session.pending() == 1
    writer.write(second)
    await eventually_async(lambda: server.sessions.commands_processed == 2)
    assert (server.host.submitted, session.pending()) == (1, 2)
    server.host.release()
    assert await reader.readexactly(len(answers)) == answers


async def test_a_single_command_is_answered_after_a_half_close(server: Server) -> None:
    reader, writer = await blocked_client(server, SET_K)
    writer.write_eof()
    await eventually_async(lambda: server.connections[0]._half_closed)
    server.host.release()
    assert await reader.read() == b"+OK\r\n"


async def test_a_command_in_flight_is_answered_during_shutdown(server: Server) -> None:
    reader, _ = await blocked_client(server, SET_K)
    left = server.connections[0].leave()
    assert not left.done()
    server.host.release()
    assert await reader.read() == b"+OK\r\n"


async def test_a_failed_command_is_reported_and_counted(server: Server) -> None:
    reader, _ = await blocked_client(server, SET_K)
    server.host.judge = lambda _: Result(errors.OutcomeUnknown.status, b"in doubt", 0)
    server.host.release()
    assert await reader.readline() == b"-UNKNOWN in doubt\r\n"
    assert server.sessions.error_replies == 1


def plain(name: bytes, *keys: bytes) -> bytes:
    """Encode a GET of each key, or a SET of each key to "v"."""
    command = GET_K if name == b"GET" else SET_K
    return b"".join([command.replace(b"$1\r\nk", b"$%d\r\n%b" % (len(key), key)) for key in keys])


@by_key
async def test_replies_stop_at_a_blocked_command_and_resume_in_order(server: Server) -> None:
    reader, writer = await blocked_client(server, plain(b"SET", b"a", b"k", b"b"))
    assert await reader.readline() == b"+OK\r\n"
    [session] = server.sessions.open.values()
    assert session.pending() == 2
    writer.write(plain(b"GET", b"k", b"c"))
    await eventually_async(lambda: server.sessions.commands_processed == 5)
    assert (server.host.submitted, session.pending()) == (4, 4)
    server.host.release()
    writer.write_eof()
    assert await reader.read() == b"+OK\r\n+OK\r\n$1\r\nv\r\n$-1\r\n"


async def test_an_error_keeps_its_position_in_a_pipeline(server: Server) -> None:
    server.host.judge = lambda each: Result(errors.OutcomeUnknown.status, b"in doubt", 0) if each.key == b"k" else None
    reader, _ = await blocked_client(server, plain(b"GET", b"a", b"k", b"b"))
    server.host.release()
    assert [await reader.readline() for _ in range(3)] == [b"$-1\r\n", b"-UNKNOWN in doubt\r\n", b"$-1\r\n"]
    assert server.sessions.error_replies == 1


@by_key
async def test_a_failure_that_waits_in_a_pipeline_is_counted_once(server: Server) -> None:
    server.host.judge = lambda each: Result(errors.OutcomeUnknown.status, b"in doubt", 0) if each.key == b"b" else None
    reader, writer = await blocked_client(server, plain(b"GET", b"k", b"b"))
    writer.write(b"QUIT\r\n")
    await eventually_async(lambda: server.sessions.commands_processed == 3)
    server.host.release()
    assert await reader.read() == b"$-1\r\n-UNKNOWN in doubt\r\n+OK\r\n"
    assert server.sessions.error_replies == 1


@pytest.mark.parametrize("second", [b"k", b"", b"x" * 1001])
async def test_a_repeated_or_invalid_key_is_not_submitted_with_the_first(server: Server, second: bytes) -> None:
    server.host.key_bytes_max = 1000
    await blocked_client(server, plain(b"GET", b"k", second))
    assert server.host.submitted == 1


@pytest.mark.parametrize("then", [b"", b"PING\r\n"])
@pytest.mark.parametrize("ends", [False, True])
async def test_a_pipeline_in_the_fair_queue_survives_more_input_and_eof(
    server: Server, then: bytes, ends: bool
) -> None:
    reader, _ = await server.connect()
    await eventually_async(lambda: bool(server.sessions.open))
    [connection] = server.connections
    server.sessions.fair_queue.charge(COMMANDS_PER_ITERATION)
    connection.data_received(plain(b"SET", b"a", b"b"))
    if then:
        connection.data_received(then)
    if ends:
        assert connection.eof_received()
    assert server.host.submitted == 0
    answers = b"+OK\r\n+OK\r\n" + b"+PONG\r\n" * bool(then)
    assert await (reader.read() if ends else reader.readexactly(len(answers))) == answers
    assert not server.sessions.fair_queue.backlogged


@by_key
async def test_a_blocked_key_delays_only_its_own_connection(server: Server) -> None:
    host = server.host
    host.held_keys.add(b"slow")
    reader, writer = await server.connect()
    writer.write(b"SET quick 1\r\nGET slow\r\nGET quick\r\nPING\r\n")
    assert await reader.readline() == b"+OK\r\n"
    others, another = await server.connect()
    another.write(b"GET quick\r\nPING\r\n")
    assert await others.readexactly(14) == b"$1\r\n1\r\n+PONG\r\n"
    assert [operation.key for operation in host.held] == [b"slow"]
    # The unblocked commands have run, but their replies are held back.
    assert host.submitted == 4
    host.release()
    assert await reader.readexactly(19) == b"$-1\r\n$1\r\n1\r\n+PONG\r\n"


@by_key
async def test_commands_on_other_keys_overtake_one_that_waits_for_its_key(server: Server) -> None:
    """Otherwise each SET and GET pair would cost its own round trip."""
    host = server.host
    host.held_keys |= {b"a", b"b", b"c"}
    reader, writer = await server.connect()
    writer.write(b"SET a 1\r\nGET a\r\nSET a 2\r\nINCR a\r\nGET a\r\nSET b 5\r\nGET b\r\nSET c 7\r\nMGET a c\r\n")
    await eventually_async(lambda: len(host.held) == 3)
    assert [operation.key for operation in host.held] == [b"a", b"b", b"c"]
    while host.held:
        host.release()
        await asyncio.sleep(0)
    expected = b"+OK\r\n$1\r\n1\r\n+OK\r\n:3\r\n$1\r\n3\r\n+OK\r\n$1\r\n5\r\n+OK\r\n*2\r\n$1\r\n3\r\n$1\r\n7\r\n"
    assert await reader.readexactly(len(expected)) == expected
    assert not server.connections[0]._pipeline.order.lines


@pytest.mark.parametrize("command", [b"MGET a a", b"EXISTS a b a", b"MSET a 1 a 2"])
async def test_a_repeated_key_is_released_once(server: Server, command: bytes) -> None:
    """A second release would drop the next command's reservation."""
    host = server.host
    host.held_keys.add(b"a")
    reader, writer = await server.connect()
    writer.write(command + b"\r\nSETNX a x\r\nGET a\r\nPING\r\n")
    await eventually_async(lambda: bool(host.held))
    while host.held[0].condition is None:
        host.answer([host.held.pop(0)])
        await eventually_async(lambda: bool(host.held))
    # Once another client has a reply, the whole batch has been submitted.
    others, another = await server.connect()
    another.write(b"PING\r\n")
    await others.readline()
    assert [operation.condition for operation in host.held] == [0]
    host.release()
    await reader.readuntil(b"+PONG\r\n")


async def test_draining_delivers_all_replies_despite_unread_input(server: Server) -> None:
    """Closing with unread input resets the connection, and the client can lose replies."""
    reader, writer = await server.connect()
    writer.write(b"INCR a\r\n")
    await eventually_async(lambda: server.sessions.commands_processed == 1)
    writer.write(b"INCR a\r\n" * 100)
    over = server.connections[0].leave()
    assert await reader.read() == b":1\r\n"
    assert not over.done()
    writer.close()
    await over
    assert not server.sessions.connections


async def test_draining_closes_an_idle_connection_immediately(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    """Pooled clients do not read from idle connections, so they would not notice a half-close."""
    reader, writer = await server.connect()
    writer.write(b"PING\r\n")
    assert await reader.readline() == b"+PONG\r\n"
    monkeypatch.setattr(server.host, "now", lambda: time.monotonic() + 10)
    await server.connections[0].leave()
    assert await reader.read() == b""


async def test_commands_that_have_waited_long_do_not_start_after_a_disconnect(server: Server, monkeypatch) -> None:
    monkeypatch.setattr("paxoskv.frontends.redis.pipeline._AFTER_CLOSE_S", 0.0)
    host = server.host
    host.held_keys.add(b"a")
    _, writer = await server.connect()
    writer.write(b"SET a 1\r\nGET a\r\nSET a 2\r\n")
    await eventually_async(lambda: len(host.held) == 1)
    # Reset the connection. After a half-close the commands would still run.
    line = writer.get_extra_info("socket")
    line.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    writer.transport.abort()
    await eventually_async(lambda: not server.sessions.connections)
    host.release()
    assert host.submitted == 1


@pytest.mark.parametrize("behind", [b"", b"PING\r\n"], ids=["alone", "more is to come"])
@pytest.mark.parametrize("is_reset", [False, True], ids=["closed", "reset"])
@pytest.mark.parametrize("command", [b"FLUSHALL", b"DBSIZE"])
async def test_a_command_over_all_keys_ends_with_its_connection(
    server: Server, command: bytes, is_reset: bool, behind: bytes
) -> None:
    """An abandoned FLUSHALL must not keep deleting what other clients write."""
    host = server.host
    host.values |= {b"%05d" % number: (b"v", 1, 0) for number in range(5000)}
    host.page_keys_max = 100
    host.held_keys.add(b"00100")
    reader, writer = await server.connect()
    writer.write(command + b"\r\n" + behind)
    await eventually_async(lambda: bool(host.held))
    [owner] = server.connections
    if is_reset:
        line = writer.get_extra_info("socket")
        line.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        writer.transport.abort()
    else:
        writer.write_eof()
    await eventually_async(lambda: owner._socket.transport is None or has_hung_up(owner._socket.transport))
    if command == b"DBSIZE" and not is_reset:
        host.ahead_s = OPERATION_S_MAX
    host.release()
    if not is_reset:
        # A half-closed client still receives the outcome.
        word = b"UNKNOWN" if command == b"FLUSHALL" else b"ERR"
        assert (await reader.readline()).startswith(b"-%b stopped before completion: " % word)
        assert await reader.read() == (b"+PONG\r\n" if behind else b"")
    await eventually_async(lambda: not server.sessions.connections)
    assert len(host.limits) == 2
    assert sum(value is None for value, _, _ in host.values.values()) == (100 if command == b"FLUSHALL" else 0)


@pytest.mark.parametrize(
    ("command", "answer"),
    [(b"DBSIZE", b":1\r\n"), (b"KEYS *", b"*1\r\n$1\r\nz\r\n"), (b"SCAN 0", b"*2\r\n$1\r\n0\r\n*1\r\n$1\r\nz\r\n")],
)
async def test_a_short_scan_completes_after_a_half_close(
    server: Server, monkeypatch: pytest.MonkeyPatch, command: bytes, answer: bytes
) -> None:
    """For example, `echo SCAN 0 | nc -N` with tombstones before the first live key."""
    host = server.host
    monkeypatch.setattr(host, "now", lambda: 0.0)
    host.values |= {b"%02d" % number: (None, 1, 0) for number in range(20)} | {b"z": (b"v", 1, 0)}
    host.page_keys_max = 5
    host.held_keys.add(b"")
    reader, writer = await server.connect()
    writer.write(command + b"\r\n")
    writer.write_eof()
    await eventually_async(lambda: bool(host.held) and server.connections[0]._half_closed)
    host.release()
    assert await reader.read() == answer


async def test_writes_to_one_key_never_run_concurrently(server: Server) -> None:
    host = server.host
    host.held_keys.add(b"k")
    reader, writer = await server.connect()
    writer.write(b"SET k 1\r\nINCR k\r\nAPPEND k 0\r\nGET k\r\nINCR k\r\nSET k 5 NX\r\nMGET k other\r\n")
    await eventually_async(lambda: server.sessions.commands_processed == 7 and bool(host.held))
    assert len(host.held) == 1
    host.held_keys.clear()
    host.release()
    expected = b"+OK\r\n:2\r\n:2\r\n$2\r\n20\r\n:21\r\n$-1\r\n*2\r\n$2\r\n21\r\n$-1\r\n"
    assert await reader.readexactly(len(expected)) == expected


@pytest.mark.interpreted
@pytest.mark.parametrize("bound", ["_UNPARSED_BYTES_MAX", "_ALL_UNPARSED_BYTES_MAX"])
async def test_a_client_that_does_not_read_is_throttled_then_disconnected(
    server: Server, monkeypatch: pytest.MonkeyPatch, bound: str
) -> None:
    monkeypatch.setattr(connections, "BACKLOG_S_MAX", 0.2)
    monkeypatch.setattr(connections, bound, 1024 * 1024)
    _, writer = await server.connect(receive_bytes=4096)
    writer.write(b"ECHO %b\r\n" % (b"x" * 1000) * 20_000)
    await eventually_async(lambda: bool(server.connections))
    [owner] = server.connections
    seen = 0

    def is_closed() -> bool:
        nonlocal seen
        if server.sessions.unparsed_bytes >= 2 * 1024 * 1024:
            pytest.fail(f"{server.sessions.unparsed_bytes} bytes of input are buffered")
        if owner._socket.transport is not None:
            seen = max(seen, owner._socket.transport.get_write_buffer_size())
        return not server.sessions.connections

    await eventually_async(is_closed)
    assert 1024 * 1024 < seen < 3 * 1024 * 1024
    assert server.sessions.commands_processed < 10_000
    assert server.sessions.unparsed_bytes == 0


@pytest.mark.parametrize("half_closes", [False, True])
async def test_a_pipeline_can_be_sent_whole_before_anything_is_read(server: Server, half_closes: bool) -> None:
    """redis-py does this. Pausing reads too early would deadlock until it resends."""
    reader, writer = await server.connect()
    values = [b"%010d" % number * 10_000 for number in range(400)]
    writer.write(b"".join(resp(b"SET", b"k", value) + b"GET k\r\n" for value in values))
    expected = b"".join(b"+OK\r\n$100000\r\n%b\r\n" % value for value in values)
    async with asyncio.timeout(60):
        await writer.drain()
        if half_closes:
            writer.write_eof()
        is_right = await (reader.read() if half_closes else reader.readexactly(len(expected))) == expected
    assert is_right
    assert server.sessions.unparsed_bytes == 0


LARGE = b"x" * 1024 * 1024
LARGE_ANSWER_BYTES = len(b"$1048576\r\n") + len(LARGE) + 2


@pytest.mark.interpreted
async def test_unread_large_replies_stop_commands_and_close_the_connection(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connections, "BACKLOG_S_MAX", 0.2)
    server.host.values |= {b"k%d" % number: (LARGE, 1, 0) for number in range(100)}
    _, writer = await server.connect(receive_bytes=4096)
    writer.write(b"".join(b"GET k%d\r\n" % number for number in range(100)) * 10)
    await eventually_async(lambda: bool(server.connections) and not server.sessions.connections)
    assert server.host.submitted <= 256


async def test_a_reading_client_receives_many_large_replies(server: Server) -> None:
    server.host.values |= {b"k%d" % number: (LARGE, 1, 0) for number in range(20)}
    reader, writer = await server.connect()
    answer = b"$1048576\r\n%b\r\n" % LARGE
    for _ in range(5):
        writer.write(b"".join(b"GET k%d\r\n" % number for number in range(20)))
        for _ in range(20):
            assert await reader.readexactly(len(answer)) == answer


@by_key
async def test_a_burst_of_large_replies_is_delivered(server: Server) -> None:
    """100 MB of replies become ready before the client can read any."""
    answers = [b"%03d" % number + LARGE[3:] for number in range(100)]
    host = server.host
    host.values |= {b"k%d" % number: (value, 1, 0) for number, value in enumerate(answers)}
    host.held_keys |= host.values.keys()
    reader, writer = await server.connect()
    writer.write(b"".join(b"GET k%d\r\n" % number for number in range(100)))
    await eventually_async(lambda: len(host.held) == 100)
    host.release()
    for value in answers:
        assert await reader.readexactly(len(value) + 12) == b"$1048576\r\n%b\r\n" % value


async def sync_with_server(server: Server) -> None:
    """Wait until the server has processed the input it has received."""
    reader, writer = await server.connect()
    writer.write(b"PING\r\n")
    assert await reader.readline() == b"+PONG\r\n"


@pytest.mark.parametrize("serial", [False, True])
async def test_multi_key_commands_in_flight_are_limited(server: Server, serial: bool) -> None:
    """Each may produce a reply of 64 MiB, and each that waits has an operation for each of its keys."""
    host, server.sessions.serial = server.host, serial
    host.held_keys.add(b"k")
    reader, writer = await server.connect()
    writer.write((b"MGET" + b" k" * 1000 + b"\r\n") * 20 + b"PING\r\n")
    await eventually_async(lambda: server.sessions.commands_processed >= 17)
    await sync_with_server(server)
    assert (len(host.held), server.connections[0]._session.pending()) == (1000, 17)
    host.release()
    expected = (b"*1000\r\n" + b"$-1\r\n" * 1000) * 20 + b"+PONG\r\n"
    assert await reader.readexactly(len(expected)) == expected
    assert host.submitted == 20_000


@by_key
async def test_large_replies_lower_the_in_flight_limit(server: Server) -> None:
    """Otherwise the node could buffer 256 MB per client."""
    host = server.host
    host.values |= {b"large": (LARGE, 1, 0)}
    keys = [b"%d" % number for number in range(100)]
    reader, writer = await server.connect()
    for asked, most in ((b"GET large\r\n", 16), (b"GET small\r\n", 100)):
        writer.write(asked)
        await reader.readexactly(LARGE_ANSWER_BYTES if most == 16 else 5)
        host.held_keys |= set(keys)
        writer.write(b"".join(b"GET %b\r\n" % key for key in keys))
        await eventually_async(lambda most=most: len(host.held) >= most)  # type: ignore[misc]
        await sync_with_server(server)
        assert len(host.held) == most
        host.release()
        assert await reader.readexactly(500) == b"$-1\r\n" * 100


async def test_client_list_does_not_show_a_queued_command(server: Server) -> None:
    host = server.host
    host.held_keys.add(b"k")
    reader, writer = await server.connect()
    writer.write(b"GET k\r\nDBSIZE\r\n")
    await eventually_async(lambda: bool(host.held))
    await sync_with_server(server)
    session = server.connections[0]._session
    assert " cmd=get " in session.describe()
    assert " oll=1 " in session.describe()
    host.release()
    await reader.readexactly(9)
    assert " cmd=dbsize " in session.describe()


async def test_a_continued_scan_doubles_its_page_size(server: Server) -> None:
    """A page costs one quorum round trip, whatever its size."""
    names = [b"%05d" % number for number in range(9000)]
    server.host.values |= dict.fromkeys(names, (b"v", 1, 0))
    found: list[list[bytes]] = []
    async with redis.asyncio.Redis(port=server.port) as client:
        cursor = 0
        while cursor or not found:
            cursor, page = await client.scan(cursor, count=10)
            found.append(page)
    asked = [10 * 2**number for number in range(8)]
    assert server.host.limits[: len(asked) + 2] == [*asked, PAGE_KEYS_MAX, PAGE_KEYS_MAX]
    assert [len(page) for page in found[:-1]] == server.host.limits[:-1]
    assert [name for page in found for name in page] == names


async def test_a_scan_over_tombstones_doubles_its_page_size(server: Server) -> None:
    """Otherwise COUNT 1 would cost one round trip per tombstone."""
    host = server.host
    host.values |= {b"%03d" % number: (None, 0, 0) for number in range(100)} | {b"last": (b"v", 1, 0)}
    async with redis.asyncio.Redis(port=server.port) as client:
        assert await client.scan(0, count=1) == (0, [b"last"])
    assert host.limits == [1, 2, 4, 8, 16, 32, 64]


@pytest.mark.interpreted
async def test_a_scan_matches_its_pattern_page_by_page(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    """Matching all pages at once would block the event loop."""
    host, looked_at = server.host, 0
    host.values |= {b"%05d" % number: (b"v", 1, 0) for number in range(5000)}

    def matches(key: bytes) -> bool:
        nonlocal looked_at
        looked_at += 1
        return key.endswith(b"7")

    monkeypatch.setattr(keyspace, "matcher", lambda pattern, longest: matches)
    asked: list[int] = []
    scan = host.scan

    def record_scan(operation: ScanOperation, session: object) -> None:
        asked.append(looked_at)
        scan(operation, session)

    monkeypatch.setattr(host, "scan", record_scan)
    async with redis.asyncio.Redis(port=server.port) as client:
        cursor, found = await client.scan(0, match="*7", count=4500)
    assert (cursor > 0, found) == (True, [b"%05d" % number for number in range(7, 4500, 10)])
    assert asked == [0, PAGE_KEYS_MAX, 2 * PAGE_KEYS_MAX]


async def test_a_long_pipeline_yields_to_other_clients(server: Server) -> None:
    reader, writer = await server.connect()
    other_reader, other_writer = await server.connect()
    writer.write(b"PING\r\n" * 20_000)
    other_writer.write(b"PING\r\n")
    assert await other_reader.readline() == b"+PONG\r\n"
    assert server.sessions.commands_processed < 20_000
    for _ in range(20_000):
        assert await reader.readline() == b"+PONG\r\n"


def failing(status: int, key: bytes) -> Judge:
    return lambda operation: Result(status, b"because", 0) if operation.key == key else None


@pytest.mark.parametrize(
    ("status", "command", "code"),
    [
        (errors.Unavailable.status, b"SET bad 1", b"UNAVAILABLE"),
        (errors.Overloaded.status, b"INCR bad", b"OVERLOADED"),
        (errors.ShuttingDown.status, b"GET bad", b"UNAVAILABLE"),
        (errors.OutcomeUnknown.status, b"INCR bad", b"UNKNOWN"),
        (errors.Unavailable.status, b"MGET a bad", b"UNAVAILABLE"),
        (errors.Unavailable.status, b"EXISTS a bad", b"UNAVAILABLE"),
        # These commands were partly applied.
        (errors.Unavailable.status, b"MSET a 1 bad 1", b"UNKNOWN"),
        (errors.Overloaded.status, b"DEL full bad", b"UNKNOWN"),
        (errors.Overloaded.status, b"DEL a bad", b"OVERLOADED"),
        (errors.Overloaded.status, b"MSET bad 1", b"OVERLOADED"),
    ],
)
async def test_the_error_code_tells_whether_a_write_may_have_applied(
    server: Server, status: int, command: bytes, code: bytes
) -> None:
    server.host.values[b"full"] = (b"v", 1, 0)
    server.host.judge = failing(status, b"bad")
    reader, writer = await server.connect()
    writer.write(command + b"\r\nPING\r\n")
    answer = await reader.readline()
    assert answer.startswith(b"-%b " % code)
    assert answer.endswith(b"because\r\n")
    assert await reader.readline() == b"+PONG\r\n"
    assert server.sessions.error_replies == 1


async def test_a_partly_applied_multi_key_command_fails_as_unknown(server: Server) -> None:
    server.host.judge = failing(errors.Unavailable.status, b"k1999")
    reader, writer = await server.connect()
    writer.write(b"MSET " + b" ".join(b"k%d v" % number for number in range(2000)) + b"\r\n")
    assert (await reader.readline()).startswith(b"-UNKNOWN only some of the keys were changed: ")
    writer.write(b"DEL " + b" ".join(b"k%d" % number for number in range(2000)) + b"\r\n")
    assert (await reader.readline()).startswith(b"-UNKNOWN ")


def encoded(*arguments: bytes) -> bytes:
    """Encode a command in RESP."""
    return b"*%d\r\n" % len(arguments) + b"".join(b"$%d\r\n%b\r\n" % (len(each), each) for each in arguments)


@pytest.mark.parametrize("name", [b"EXISTS", b"DEL", b"MGET", b"MSET"])
async def test_a_long_command_yields_to_other_clients(server: Server, name: bytes) -> None:
    """Operations are built one window at a time."""
    host = server.host
    keys = [b"%06d" % number for number in range(20_000)]
    most_alive = most_submitted = 0

    def alive() -> int:
        return sum(type(each) is Operation for each in gc.get_objects())

    gc.collect()
    of_other_tests = alive()

    def judge(operation: Operation) -> None:
        nonlocal most_alive
        if operation.key[-3:] == b"000":
            most_alive = max(most_alive, alive() - of_other_tests)

    host.judge = judge
    reader, writer = await server.connect()
    writer.write(encoded(name, *keys) + encoded(b"QUIT"))
    answer = asyncio.ensure_future(reader.read())
    before = 0
    while not answer.done():
        await asyncio.sleep(0)
        most_submitted = max(most_submitted, host.submitted - before)
        before = host.submitted
    assert answer.result().endswith(b"+OK\r\n")
    assert host.submitted == (10_000 if name == b"MSET" else 20_000)
    assert most_submitted <= 1024
    assert most_alive < 3000


@pytest.mark.parametrize("wrong", [b"", b"k" * 1025])
@pytest.mark.parametrize("name", [b"DEL", b"MSET"])
async def test_one_invalid_argument_rejects_a_whole_long_command(server: Server, name: bytes, wrong: bytes) -> None:
    reader, writer = await server.connect()
    writer.write(encoded(name, *[b"k"] * 10_000, wrong, b"k") + encoded(b"MSET", *[b"k"] * 10_001, LARGE + b"x"))
    writer.write(encoded(b"MSET", *[b"k", b"v"] * 10_000) + encoded(b"GET", b"k"))
    assert await reader.readline() == b"-ERR a key has 1 to 1024 bytes, this one %d\r\n" % len(wrong)
    assert await reader.readline() == b"-ERR a value has at most 1048576 bytes, this one 1048577\r\n"
    assert await reader.readexactly(12) == b"+OK\r\n$1\r\nv\r\n"


async def test_a_refused_long_command_is_not_mistaken_for_http(server: Server) -> None:
    """The first key must not be taken for the command name."""
    reader, writer = await server.connect()
    writer.write(encoded(b"MSET", *[b"post"] * 10_001) + encoded(b"PING"))
    assert await reader.readline() == b"-ERR wrong number of arguments for 'mset' command\r\n"
    assert await reader.readline() == b"+PONG\r\n"


async def test_an_oversized_reply_is_refused(server: Server) -> None:
    server.host.values[b"k"] = (LARGE, 1, 0)
    reader, writer = await server.connect()
    writer.write(b"MGET" + b" k" * 5000 + b"\r\nEXISTS" + b" k" * 5000 + b"\r\n")
    assert (await reader.readline()).startswith(b"-ERR the reply exceeds the limit of 67108864 bytes")
    assert await reader.readline() == b":5000\r\n"
    assert server.host.submitted <= 256 + 5000


TRANSACTION = b"MULTI\r\nSET a 1\r\nINCR n\r\nEXEC\r\nPING\r\n"


@pytest.mark.parametrize("cut", range(0, len(TRANSACTION) + 1, 7))
async def test_a_transaction_over_two_keys_runs_no_commands(server: Server, cut: int) -> None:
    reader, writer = await server.connect()
    writer.write(TRANSACTION[:cut])
    await asyncio.sleep(0)
    writer.write(TRANSACTION[cut:])
    assert await reader.readline() == b"+OK\r\n"
    assert await reader.readline() == b"+QUEUED\r\n"
    assert b"pipeline(transaction=False)" in await reader.readline()
    assert (await reader.readline()).startswith(b"-EXECABORT Transaction discarded because of previous errors.")
    assert await reader.readline() == b"+PONG\r\n"
    assert not server.host.submitted


@pytest.mark.parametrize(("end", "answer"), [(b"DISCARD", b"+OK"), (b"RESET", b"+RESET")])
async def test_discard_and_reset_drop_a_long_transaction(server: Server, end: bytes, answer: bytes) -> None:
    reader, writer = await server.connect()
    writer.write(b"MULTI\r\n" + b"INCR n\r\n" * 10_000 + end + b"\r\nGET n\r\n")
    assert await reader.readline() == b"+OK\r\n"
    for _ in range(10_000):
        assert await reader.readline() == b"+QUEUED\r\n"
    assert await reader.readline() == answer + b"\r\n"
    assert await reader.readline() == b"$-1\r\n"


async def test_ten_thousand_commands_that_need_no_engine_are_answered(server: Server) -> None:
    reader, writer = await server.connect()
    writer.write(b"PING\r\n" * 10_000)
    assert await reader.readexactly(70_000) == b"+PONG\r\n" * 10_000


async def test_a_half_closed_connection_gets_all_replies_then_closes(server: Server) -> None:
    """For example, `printf ... | nc`."""
    server.host.held_keys.add(b"slow")
    reader, writer = await server.connect()
    writer.write(b"SET k 1\r\nGET slow\r\nGET k\r\n" + b"PING\r\n" * 1000)
    writer.write_eof()
    await eventually_async(lambda: len(server.host.held) == 1)
    server.host.release()
    assert await reader.read(-1) == b"+OK\r\n$-1\r\n$1\r\n1\r\n" + b"+PONG\r\n" * 1000


@pytest.mark.parametrize("has_transactions", [False, True])
@pytest.mark.parametrize(
    "commands",
    [
        "SET a 1;GET a;MGET a b;MSET a 1 b 2;INCR a;SET a 1 NX GET",
        "SET a 1;SET b 1;" * 10,
        "GET a;GET b;GET c;GET c",
        "INCR a;GET a;" * 10,
        "GET a;INCR b;DEL a c;" * 10,
        "WATCH a b;GET a;MULTI;INCR a;EXEC",
        "MSETNX a 1 b 2;DBSIZE",
    ],
)
async def test_finished_calls_leave_no_reference_cycles(server: Server, commands: str, has_transactions: bool) -> None:
    """Cycle collection costs CPU time and causes pauses under load."""
    server.host.has_transactions = has_transactions
    reader, writer = await server.connect()

    def count_live_objects() -> int:
        return sum(issubclass(type(each), (Operation, CommandCall, Segment, Batch)) for each in gc.get_objects())

    gc.collect()
    before = count_live_objects()
    gc.disable()
    try:
        writer.write(f"{commands};PING;".replace(";", "\r\n").encode())
        await reader.readuntil(b"+PONG\r\n")
        server.host.transactions.clear()
        assert count_live_objects() == before
    finally:
        gc.enable()


async def test_a_pipeline_can_be_sent_whole_while_its_first_commands_wait(server: Server) -> None:
    """redis.asyncio resends a pipeline if sending takes five seconds, which would repeat its writes."""
    server.host.held_keys.add(b"k")
    reader, writer = await server.connect()
    writer.write(b"SET k %b\r\n" % (b"x" * 10_000) * 3000)
    async with asyncio.timeout(60):
        await writer.drain()
        server.host.release()
        assert await reader.readexactly(5 * 3000) == b"+OK\r\n" * 3000
    assert server.sessions.unparsed_bytes == 0


async def test_buffered_input_of_other_clients_does_not_block_a_connection(server: Server) -> None:
    server.sessions.unparsed_bytes = 1 << 40
    reader, writer = await server.connect()
    writer.write(b"SET k %b\r\n" % (b"x" * 100) * 10_000)
    async with asyncio.timeout(60):
        assert await reader.readexactly(5 * 10_000) == b"+OK\r\n" * 10_000


@pytest.mark.parametrize("before", [b"SET data 1", b"GET data", b"MSET data 1 more 2"])
@pytest.mark.parametrize("release", [b"DEL lock", b"UNLINK lock other", b"GETDEL lock", b"DELV lock 1"])
async def test_a_lock_release_waits_for_the_writes_it_guards(server: Server, before: bytes, release: bytes) -> None:
    """Clients pipeline a guarded write together with the release of the lock."""
    host = server.host
    host.values[b"lock"] = b"token", 1, 0
    host.held_keys.add(b"data")
    reader, writer = await server.connect()
    writer.write(b"SET quick 1\r\n%b\r\n%b\r\nSETNX lock 1\r\nPING\r\n" % (before, release))
    assert await reader.readline() == b"+OK\r\n"
    await asyncio.sleep(0)
    assert host.values[b"lock"][0] == b"token"
    host.release()
    await reader.readuntil(b"+PONG\r\n")
    assert host.values[b"lock"][0] == b"1"


@pytest.mark.parametrize(
    ("command", "expires_at"),
    [
        (b"SET k v XX PX 1000", 8000),
        (b"SET k v GET EX 1", 8000),
        (b"SETEX k 1 v", 8000),
        (b"PSETEX k 1000 v", 8000),
        (b"GETEX k PX 1000", 8000),
        (b"EXPIRE k 1", 8000),
        (b"PEXPIRE k %d" % (2**63 - 6000), 2**63 - 1),
        (b"SET k v PXAT 9000", 9000),
        (b"GETEX k EXAT 9", 9000),
        (b"PEXPIREAT k 9000", 9000),
    ],
)
async def test_a_time_to_live_does_not_run_while_its_command_waits(
    server: Server, monkeypatch: pytest.MonkeyPatch, command: bytes, expires_at: int
) -> None:
    """Otherwise a lock at the end of a long pipeline could expire before it is granted."""
    host = server.host
    host.values[b"k"] = b"old", 1, 0
    host.held_keys.add(b"k")
    wall_ms = 5000
    monkeypatch.setattr(host, "time_ms", lambda: wall_ms)
    reader, writer = await server.connect()
    writer.write(b"GET k\r\n%b\r\nPING\r\n" % command)
    await eventually_async(lambda: bool(host.held))
    wall_ms = 7000
    host.release()
    await reader.readuntil(b"+PONG\r\n")
    assert host.values[b"k"][2] == expires_at


@by_key
async def test_long_pipelines_share_the_in_flight_limit(server: Server) -> None:
    """Without a shared limit, operations in a busy cluster would time out with UNKNOWN."""
    host = server.host
    keys = [b"%d" % number for number in range(300)]
    host.held_keys.update(keys)
    clients = [await server.connect() for _ in range(100)]
    for _, writer in clients:
        writer.write(b"".join([b"SET %b v\r\n" % key for key in keys]))
    await eventually_async(lambda: sum([bool(session.pending()) for session in server.sessions.open.values()]) == 100)
    assert len(host.held) <= 2 * CALLS_SHARED
    reader, writer = await server.connect()
    writer.write(b"SET other v\r\n" * 300)
    assert await reader.readexactly(5 * 300) == b"+OK\r\n" * 300
    host.release()
    for reader, _ in clients:
        assert await reader.readexactly(5 * 300) == b"+OK\r\n" * 300
    assert server.sessions.fair_queue.share == CALLS_SHARED


async def test_one_read_makes_few_copies_of_a_large_value(server: Server) -> None:
    """The engine's limit on reply memory accounts for only one copy."""
    value = b"x" * 300_000
    server.host.values[b"k"] = value, 1, 0
    reader, writer = await server.connect()
    writer.write(b"GET k\r\n" * 31 + b"DEL k\r\n")
    expected = b"$300000\r\n%b\r\n" % value * 31 + b":1\r\n"
    is_right = await reader.readexactly(len(expected)) == expected
    assert is_right
    assert server.host.submitted == 1 + 10 + 1


async def test_reads_that_wait_for_one_key_share_an_operation(server: Server) -> None:
    """Otherwise a multiplexing client pays a round trip for each GET of a hot key."""
    reader, writer = await server.connect()
    writer.write(b"SET k 7\r\n" + b"GET k\r\nSTRLEN k\r\nEXISTS k\r\n" * 50 + b"INCR k\r\nGET k\r\n")
    expected = b"+OK\r\n" + b"$1\r\n7\r\n:1\r\n:1\r\n" * 50 + b":8\r\n$1\r\n8\r\n"
    assert await reader.readexactly(len(expected)) == expected
    assert server.host.submitted == 4


@pytest.mark.parametrize("serial", [False, True])
@pytest.mark.parametrize("seed", range(10))
async def test_replies_match_serial_execution_for_any_completion_order(server: Server, seed: int, serial: bool) -> None:
    rng, host = random.Random(seed), server.host
    forms = ("GET {}", "GET {}", "INCR {}", "SETNX {} 5", "DEL {}", "GETDEL {}", "DEL {} {}", "MGET {} {}", "ECHO {}")
    commands = [f"{rng.choice(forms)}\r\n".format(*rng.choices("abcd", k=2)).encode() for _ in range(300)]
    server.sessions.serial = serial
    reader, writer = await server.connect()
    expected = b""
    for command in commands:
        writer.write(command + b"PING\r\n")
        expected += (await reader.readuntil(b"+PONG\r\n")).removesuffix(b"+PONG\r\n")
    host.values.clear()
    host.held_keys |= {b"a", b"b", b"c", b"d"}
    writer.write(b"".join(commands))
    writer.write_eof()
    answers = asyncio.create_task(reader.read())
    most = 0
    async with asyncio.timeout(60):
        while not answers.done():
            most = max(most, len({each.key for each in host.held if not isinstance(each.reply, tuple)}))
            if keys := [operation.key for operation in host.held]:
                host.answer([host.held.pop(keys.index(rng.choice(keys)))])
            await asyncio.sleep(0)
    assert answers.result() == expected
    assert (most == 1) == serial, "commands on different keys overlap only in key order"


async def send_pipelines(server: Server, clients: int) -> list[asyncio.StreamReader]:
    """Connect clients and deliver 100 commands from each in one event-loop iteration."""
    readers = [(await server.connect()) for _ in range(clients)]
    await eventually_async(lambda: len(server.sessions.connections) == clients)
    for number, connection in enumerate(server.connections):
        connection.data_received(b"".join(b"SET %d/%d v\r\n" % (number, each) for each in range(100)))
    return [reader for reader, _ in readers]


@by_key
async def test_a_single_command_bypasses_the_fair_queue(
    server: Server,
) -> None:
    """Starting all pipelines at once would delay every client."""
    readers = await send_pipelines(server, 40)
    assert server.host.submitted == 600
    for reader in readers:
        assert await reader.readexactly(500) == b"+OK\r\n" * 100
    *pipelines, single = server.connections
    for connection in pipelines:
        connection.data_received(b"PING\r\n" * 100)
    single.data_received(b"GET k\r\n")
    assert server.sessions.commands_processed < 5000
    assert server.host.submitted == 4001


@by_key
async def test_the_fair_queue_advances_without_results(server: Server) -> None:
    server.host.held_keys |= {b"%d/%d" % (number, each) for number in range(20) for each in range(100)}
    await send_pipelines(server, 20)
    await eventually_async(lambda: len(server.host.held) == 2000)
    assert [int(operation.key.partition(b"/")[0]) for operation in server.host.held[::100]] == list(range(20))


async def test_queued_commands_get_unavailable_at_shutdown(server: Server) -> None:
    readers = await send_pipelines(server, 8)
    server.host.stopping = True
    server.connections[-1].leave()
    assert (await readers[-1].read()).count(b"-UNAVAILABLE") == 100


def resp(*words: bytes) -> bytes:
    return b"*%d\r\n%b" % (len(words), b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words))


@pytest.mark.parametrize("serial", [False, True])
async def test_the_in_flight_limit_applies_to_commands_that_arrive_separately(server: Server, serial: bool) -> None:
    server.sessions.serial = serial
    await server.connect()
    await eventually_async(lambda: bool(server.connections))
    for number in range(300):
        server.connections[0].data_received(resp(b"GET", b"%d" % number))
    assert (server.sessions.commands_processed, server.host.submitted) == (256, 1 if serial else 256)
