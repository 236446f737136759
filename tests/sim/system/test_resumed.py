"""A node that resumes from a pause starts no write that its sender has given up, and still starts all others."""

import asyncio
from unittest import mock

import pytest
from harness.rules import Rules

from paxoskv.core import transaction
from paxoskv.core.address import Address
from paxoskv.core.operations import PUT, TRANSACTION
from paxoskv.server.clients.calls import Access
from paxoskv.wire import client as wire
from paxoskv.wire import framing
from sim.system.scripted import run
from sim.system.test_http_ids import api_address, enable_api

MODES = pytest.mark.parametrize("mode", ["paxos", "raft"])
SENDER = "runtime.pauses:Sender."
JUDGE = SENDER + "has_abandoned"
REFUSED = b"the node was paused"
WRITES = {
    "set": "SET {0} 1\r\n",
    "mset": "MSET {0} 1 {0}-too 1\r\n",
    "exec": "MULTI\r\nINCR {0}\r\nEXEC\r\n",
    "eval": "EVAL \"return redis.call('incr', KEYS[1])\" 1 {0}\r\n",
    "http": "PUT /v1/kv/{0}?timeout=3 HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n\r\n1",
}
KINDS = [*WRITES, "native"]
rules = Rules()


def catches(name, where, old, new, *arguments):
    return rules.catches("pause", name, where, old, new, *arguments)


class Line(asyncio.Protocol):
    """A connection that sends one kind of write."""

    received = b""

    @classmethod
    async def open(cls, stage, kind="set", node=1):
        address = api_address(stage, node) if kind == "http" else Address.parse(stage.server(node).client_address)
        transport, line = await asyncio.get_running_loop().create_connection(cls, *address)
        line.kind, line.send, line.close, line.transport = kind, transport.write, transport.close, transport
        return line

    def data_received(self, data):
        self.received += data

    def write(self, prefix):
        key = f"{prefix}/{self.kind}"
        if self.kind == "native":
            request = wire.Request(id=1, kind=PUT, key=key.encode(), argument=b"1", condition=None, timeout_ms=3000)
            self.send(framing.pack((wire.REQUESTS, [request])))
        else:
            self.send(WRITES[self.kind].format(key).encode())


async def write_each(stage, prefix, lines=None):
    lines = lines or [await Line.open(stage, kind) for kind in KINDS]
    for line in lines:
        line.write(prefix)
    await asyncio.sleep(0.1)
    return lines


async def written(kv, prefix):
    await asyncio.sleep(1)
    return [kind for kind in KINDS if (await kv.get(f"{prefix}/{kind}")).value]


@catches("no timeout", JUDGE, "waited_s >= timeout_s", "False", "paxos")
@catches("redis", "frontends.redis.pipeline:Pipeline._try_refuse_abandoned", "operation.kind == GET", "True", "paxos")
@catches("jobs", "frontends.redis.atomic.executor:Executor._commit", "each.is_abandoned()", "False", "paxos")
@catches("native", "server.clients.connection:ClientConnection._admit", "request.kind != GET", "False", "paxos")
@catches("http", "frontends.http.connection:Connection._check_open", "raise error_of(ABANDONED)", "pass", "paxos")
@MODES
def test_writes_that_outlive_their_timeout_in_a_pause_are_refused_and_fresh_ones_run(mode):
    async def script(stage, kv):
        await enable_api(stage)
        used, idle = await write_each(stage, "before"), await write_each(stage, "before")
        with stage.paused(1):
            await write_each(stage, "old", used)
            unaccepted = await write_each(stage, "old")
            await asyncio.sleep(3.1)
        await write_each(stage, "fresh", idle)
        assert await written(kv, "old") == []
        assert all(REFUSED in line.received for line in used + unaccepted)
        assert unaccepted[0].received.startswith(b"-UNAVAILABLE")
        assert await written(kv, "fresh") == KINDS
        await write_each(stage, "again", used)
        assert await written(kv, "again") == KINDS

    run(script, mode)


@catches("a close is ignored", JUDGE, "has_hung_up(self.transport)", "False", "paxos")
@MODES
def test_after_a_short_pause_only_the_writes_of_closed_connections_are_dropped(mode):
    async def script(stage, kv):
        await enable_api(stage)
        used = await write_each(stage, "before")
        with stage.paused(1):
            await write_each(stage, "waiting")
            for line in await write_each(stage, "gone", used) + await write_each(stage, "gone"):
                line.close()
            await asyncio.sleep(1)
        assert await written(kv, "gone") == []
        assert await written(kv, "waiting") == KINDS

    run(script, mode)


@catches("all are as young as the last", "frontends.redis.intake:Intake._next_arrival", "== 1", "> 0", "KEY", b":1")
@pytest.mark.parametrize(("order", "last"), [("KEY", b":1"), ("FULL", b"-UNAVAILABLE")])
def test_reads_and_a_last_write_from_the_end_of_a_long_pause_run(order, last):
    """That write is refused if its connection keeps the full order, and an earlier write was refused (G6)."""

    async def script(stage, kv):
        await enable_api(stage)
        shared = await Line.open(stage)
        shared.send(f"CLIENT ORDER {order}\r\n".encode())
        await stage.until(lambda: shared.received)
        with stage.paused(1):
            shared.send(b"INCR n\r\nGET n\r\n")
            await asyncio.sleep(4)
            shared.send(b"INCR n\r\n")
            await write_each(stage, "late")
        assert await written(kv, "late") == list(WRITES)
        assert [each.split()[0] for each in shared.received.splitlines()] == [b"+OK", b"-UNAVAILABLE", b"$-1", last]

    run(script)


@catches("work counts as a pause", "runtime.pauses:Pauses.check", " - (cpu_s - self._cpu_s)", "", 4)
@catches("a close suffices", JUDGE, "waited_s > 0", "True", 0.3)
@pytest.mark.parametrize("busy_s", [0.3, 4])
def test_a_node_that_is_only_busy_runs_the_write_of_a_client_that_sends_and_closes(busy_s):
    async def script(stage, kv):
        with stage.paused(1):
            await asyncio.sleep(1.5)  # An earlier pause makes no difference.
        await asyncio.sleep(2)
        kinds = [kind for kind in KINDS if kind != "http"]  # Closing cancels an HTTP request on any node.
        lines = [await Line.open(stage, kind) for kind in kinds]
        with stage.paused(1):
            for line in await write_each(stage, "sent", lines):
                line.transport.write_eof()
            await asyncio.sleep(busy_s)
            stage.host(1).cpu_s = lambda: busy_s
        assert await written(kv, "sent") == kinds

    run(script)


@catches("only one read is old", SENDER + "record_read", "size >= _FULL_BYTES", "False")
def test_input_that_did_not_fit_into_the_socket_is_refused_too():
    async def script(stage, kv):
        stage.world.network.window_bytes = 64 * 1024
        line = await Line.open(stage)
        line.send(b"CLIENT ORDER KEY\r\n")  # Otherwise the first refusal would refuse the writes behind it.
        await asyncio.sleep(0.1)
        with stage.paused(1):
            line.send(b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$10000\r\n%b\r\n" % bytes(10_000) * 50)
            await asyncio.sleep(3.1)
        await asyncio.sleep(1.1)
        assert line.received.count(REFUSED) == 50
        line.write("fresh")
        assert await written(kv, "fresh") == ["set"]

    run(script)


@catches("flow control hides a pause", SENDER + "record_resumed_reading", "self._read_at < total_s", "False")
@pytest.mark.interpreted
def test_input_that_flow_control_left_in_the_socket_is_refused_too():
    async def script(stage, kv):
        stage.world.network.window_bytes = 1024
        await kv.put("large", bytes(10_000))
        line = await Line.open(stage)
        line.transport.pause_reading()
        for command in (b"GET large\r\n", b"INCR n\r\n", b"INCR n\r\n"):
            line.send(command)
            await asyncio.sleep(0.1)
        with stage.paused(1):
            await asyncio.sleep(3.1)
        await asyncio.sleep(1.5)
        line.transport.resume_reading()
        await asyncio.sleep(0.5)
        assert line.received.count(REFUSED) == 2

    with mock.patch("paxoskv.frontends.redis.connection._UNPARSED_BYTES_MAX", 1):
        run(script)


@MODES
@pytest.mark.parametrize("order", ["FULL", "KEY"])
@pytest.mark.parametrize(("read", "count", "per_commit", "limit"), [("GETV", 150, 1, 20), ("GET", 400, 128, 700)])
def test_commands_that_were_queued_in_the_node_are_refused_and_one_behind_them_runs(
    mode, order, read, count, per_commit, limit
):
    """GETV shares no commit. With GET, a commit has up to 128 of the 800 increments, so more run before the pause."""

    async def script(stage, kv):
        line = await Line.open(stage)
        line.send(f"CLIENT ORDER {order}\r\n".encode())
        for _ in range(2):  # Some wait for their key, some for room in the pipeline, and some to be parsed.
            line.send(f"INCR n\r\n{read} n\r\n".encode() * count)
            await asyncio.sleep(0.01)
        with stage.paused(1):
            await asyncio.sleep(3.1)
            before = int((await kv.get("n")).value)
        if order == "FULL":  # A write must arrive after the first refusal (G6).
            await stage.until(lambda: b"\n-" in line.received)
        line.write("fresh")
        await stage.until(lambda: line.received.endswith(b"+OK\r\n"))
        assert int((await kv.get("n")).value) <= before + per_commit < limit, "one commit may have started"

    run(script, mode)


@catches("the driver's queue", "server.driver:Driver._iterate", "self._take_overdue()", "None", "paxos")
@MODES
def test_a_write_that_had_not_reached_the_engine_is_refused(mode):
    async def script(stage, kv):
        line, server = await Line.open(stage), stage.server(1)
        line.write("k")
        await asyncio.sleep(0.1)
        loop = server.process.loop
        loop._polls_first = False  # The iteration then runs in the batch after the read.

        def pause_once_queued():
            loop.pause(3.1) if server.node.driver.runner.operations else loop.after_batches(1, pause_once_queued)

        pause_once_queued()
        line.send(b"SET k/set 2\r\n")
        await asyncio.sleep(4)
        assert REFUSED in line.received
        assert (await kv.get("k/set")).value == b"1"

    run(script, mode)


@catches("forwarded", "runtime.pauses:Pauses.stamp_peer_input", "total_before(_READ_PASSES)", "total_s", "paxos")
@MODES
@pytest.mark.interpreted
def test_a_forwarded_write_does_not_reach_the_engine_of_a_resumed_node(mode):
    async def script(stage, kv):
        lines = [await Line.open(stage, node=node) for node in (1, 2, 3)]
        forwarded = []

        def observe(node):
            driver = stage.server(node).node.driver
            receive = driver.receive

            def record(sender, messages):
                forwarded.extend([node for each in messages if type(each).__name__ in ("Forward", "Forwards")])
                receive(sender, messages)

            driver.receive = record

        for node in (1, 2, 3):
            observe(node)
        for _ in range(32):  # Contention makes Paxos nodes forward.
            for line in lines:
                line.write("hot")
            await asyncio.sleep(0.002)
        await asyncio.sleep(0.02)  # A connection's next write would wait for those in flight.
        owner = forwarded[-1]
        with stage.paused(owner):
            await write_each(stage, "hot", lines)
            await asyncio.sleep(3.1)
            forwarded.clear()
        await asyncio.sleep(0.5)
        assert owner not in forwarded

    run(script, mode)


@catches("calls", "server.clients.call_runner:CallRunner._invoke", "raise error_of(ABANDONED)", "pass")
def test_administrative_requests_are_refused_after_a_long_pause():
    async def script(stage, kv):
        handler = mock.AsyncMock(return_value=None)
        stage.server(1).node.dispatcher.calls.register("change", type(None), handler, Access.ADMIN)
        line = await Line.open(stage)
        with stage.paused(1):
            line.send(framing.pack((wire.CALL, 1, "change", framing.encode(None))))
            line.send(framing.pack((wire.COMMAND, 2, "transfer", 2)))
            await asyncio.sleep(5.1)
        await asyncio.sleep(0.1)
        assert line.received.count(REFUSED) == 2
        handler.assert_not_called()

    run(script)


def test_a_client_that_still_waits_sends_its_refused_write_again():
    async def script(stage, kv):
        async with stage.through(1) as client:
            await client.incr("n")
            with stage.paused(1):
                await asyncio.sleep(10)
                late = asyncio.ensure_future(client.incr("n"))
                await asyncio.sleep(0.01)
            await late
        assert (await kv.get("n")).value == b"2"

    run(script)


def test_a_refused_transaction_that_is_larger_than_a_value_may_be_sent_again():
    async def script(stage, kv):
        value = bytes(stage.server(1).node.dispatcher.value_bytes_max)
        argument = transaction.encode_request(transaction.Request([transaction.Action(PUT, b"k", value)]))
        request = wire.Request(id=1, kind=TRANSACTION, key=b"k", argument=argument, condition=None, timeout_ms=3000)
        line = await Line.open(stage)
        with stage.paused(1):
            line.send(framing.pack((wire.REQUESTS, [request])))
            await asyncio.sleep(3.1)
        await asyncio.sleep(1.1)
        assert REFUSED in line.received
        assert (await kv.get("k")).value is None
        line.send(framing.pack((wire.REQUESTS, [request])))
        await asyncio.sleep(1)
        assert (await kv.get("k")).value == value

    run(script)


test_mutant = rules.mutant_test()
