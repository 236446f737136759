"""Scripts and transactions: the sandbox, its limits, conflicts and failures. edges.txt compares replies with Redis."""

import asyncio
from unittest.mock import Mock

import pytest
import redis.asyncio
from harness.waiting import eventually_async

from paxoskv.core import errors
from paxoskv.core.operations import PUT
from paxoskv.core.results import Result
from paxoskv.frontends.redis.atomic import batch, process
from paxoskv.frontends.redis.atomic.executor import Executor

# The compiled build inlines the timeout that patient_executor extends.
pytestmark = pytest.mark.interpreted

INCREMENT = "return redis.call('incr', KEYS[1])"
WRITE = "redis.call('set', KEYS[1], 'changed') "


@pytest.fixture
async def client(server):
    server.host.now = lambda: server.host.ahead_s  # Deadlines pass only when a test says so.
    async with redis.asyncio.Redis(host="127.0.0.1", port=server.port, socket_timeout=60) as client:
        yield client


@pytest.fixture(autouse=True)
def patient_executor(server, monkeypatch):
    server.sessions.executor = Executor(process.WorkerProcess())
    monkeypatch.setattr(batch, "_GRACE_S", 100.0)


async def test_a_script_that_exceeds_a_limit_changes_nothing(server, client):
    for script, message in [
        ("while true do end", "instruction limit"),
        ("while true do pcall(function() while true do end end) end", "instruction limit"),
        ("local function f() while true do end end xpcall(f, f)", "instruction limit"),
        ("return string.rep('x', 2^20):rep(100)", "memory limit"),
        ("pcall(string.rep, string.rep('x', 2^20), 100) return 1", "memory limit"),
        ("local t = {} t[1] = t return t", "nested too deeply"),
        ("pcall(redis.call, 'get', 'other')", "declare its keys"),
        ("redis.pcall('flushall')", "over all keys"),
        ("redis.call('lpush', KEYS[1], 1)", "Unknown Redis command"),
        ("redis.call('set', KEYS[1], string.rep('x', 2^21))", "1048576 bytes"),
    ]:
        with pytest.raises(redis.ResponseError, match=f"{message}.*nothing was changed"):
            await client.eval(WRITE + script, 1, "k")
        assert not server.host.values, script


async def test_a_script_stuck_in_pattern_matching_fails_alone_while_the_node_serves(server, client):
    stuck = asyncio.create_task(client.eval(WRITE + "return ('a'):rep(99):find(('.-'):rep(30) .. 'b')", 1, "k"))
    await eventually_async(lambda: server.host.submitted == 1)
    assert await client.set("plain", 1)
    assert not stuck.done()
    assert await asyncio.gather(client.eval(INCREMENT, 1, "k"), client.eval(INCREMENT, 1, "n")) == [1, 1]
    with pytest.raises(redis.ResponseError, match="CPU time limit"):
        await stuck


async def test_scripts_have_no_python_files_bytecode_or_shared_state(client):
    for name in ("python", "os", "io", "debug", "require", "dofile", "load", "loadstring", "getfenv", "newproxy"):
        with pytest.raises(redis.ResponseError, match=f"nonexistent global variable '{name}'"):
            await client.eval(f"return {name}", 0)
    with pytest.raises(redis.ResponseError, match=r"Error compiling script.*unexpected symbol"):
        await client.eval(b"\x1bLuaQ\0\1\4\10\4\10\0", 0)
    types = "return {type(('').dump), type(redis.pcall), type(select(2, pcall(cjson.decode, '{')))}"
    assert await client.eval(types, 0) == [b"nil", b"function", b"string"]
    await client.eval("getmetatable('').__index.kept = 1 select(2, pairs(_G)).kept = 1", 0)
    assert await client.eval("return string.kept or rawget(_G, 'kept')", 0) is None
    draw_then_seed = "local drawn = math.random(2^30) math.randomseed(1) return drawn"
    assert len({await client.eval(draw_then_seed, 0) for _ in range(3)}) == 3


async def test_a_write_is_repeated_after_a_conflict_but_not_after_an_unknown_outcome(server, client):
    host = server.host
    writes = []

    def interfere(operation):
        if operation.kind != PUT:
            return None
        writes.append(operation.argument)
        host.values.setdefault(b"k", (b"10", 1, 0))
        return Result(errors.OutcomeUnknown.status, b"timeout", 0) if len(writes) == 3 else None

    host.judge = interfere
    assert await client.eval(INCREMENT, 1, "k") == 11
    with pytest.raises(redis.ResponseError, match="UNKNOWN"):
        await client.eval(INCREMENT, 1, "k")
    assert writes == [b"1", b"11", b"12"]


async def test_without_transactions_a_script_that_loses_every_conflict_fails_definitely(server, client):
    host = server.host

    def interfere(operation):
        host.values[b"k"] = (b"0", host.submitted, 0)
        host.ahead_s += 1

    host.judge = interfere
    with pytest.raises(redis.ResponseError, match=r"^OVERLOADED .*nothing was changed"):
        await client.eval("return redis.call('set', KEYS[1], redis.call('get', KEYS[1]) + 1)", 1, "k")
    assert host.values[b"k"][0] == b"0"


async def test_a_worker_that_cannot_start_is_tried_again_for_the_next_script(client, monkeypatch, tmp_path):
    with monkeypatch.context() as patch:
        patch.setattr(process.sys, "executable", str(tmp_path / "missing"))
        with pytest.raises(redis.ResponseError, match=r"^OVERLOADED .*cannot start the script worker"):
            await client.eval("return 1", 0)
    assert await client.eval("return 1", 0) == 1


async def test_an_oversized_transaction_is_refused_and_freed(server):
    reader, writer = await server.connect()
    writer.write(b"MULTI\r\n" + b"INCR n\r\n" * 16_385 + b"EXEC\r\nMULTI\r\nINCR n\r\nQUIT\r\n")
    refused, aborted = (await reader.read()).splitlines()[-5:-3]
    assert b"limited to 16384 commands" in refused
    assert aborted.startswith(b"-EXECABORT")
    await eventually_async(lambda: server.sessions.transaction_bytes == 0)
    assert not server.host.submitted


@pytest.mark.parametrize(
    ("fault", "status"), [("os.kill(os.getpid(), 11)", -11), ("1 / 0", 1)], ids=["signal", "exception"]
)
async def test_a_crash_of_the_worker_is_logged_and_does_not_invite_a_retry(server, client, monkeypatch, fault, status):
    server.host.resources.log = Mock()
    server.sessions.executor = Executor()
    faulty = f"import os; from paxoskv.frontends.redis.atomic import worker; worker.respond = lambda _: {fault}; main()"
    with monkeypatch.context() as patch:
        patch.setattr(process, "_MAIN", process._MAIN.replace("main()", faulty))
        reader, writer = await server.connect()
        writer.write(b'EVAL "return 1" 0\r\n')
        reply = await reader.readline()
    assert reply == b"-ERR the script worker crashed with status %d; nothing was changed\r\n" % status
    digest = await client.script_load("return 1")
    server.host.resources.log.error.assert_called_once_with("script worker crashed", status=status, scripts=digest)
