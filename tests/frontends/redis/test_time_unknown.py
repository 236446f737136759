"""Commands on a node that does not know the cluster time."""

import asyncio

import pytest


@pytest.fixture(autouse=True)
def _time_unknown(server):
    server.host.is_time_known = False


async def test_only_commands_that_need_the_time_are_refused(server):
    reader, writer = await server.connect()
    for command in (b"SET k v EX 5", b"SETEX k 5 v", b"GETEX k PX 5", b"EXPIRE k 5", b"TTL k", b"TIME"):
        writer.write(command + b"\r\n")
        assert (await reader.readline()).startswith(b"-UNAVAILABLE"), command
    assert not server.host.values
    writer.write(b"SET k v EXAT 9000000000\r\nEXPIRETIME k\r\n")
    assert [await reader.readline(), await reader.readline()] == [b"+OK\r\n", b":9000000000\r\n"]


async def test_a_transaction_does_not_commit_without_its_ttl(server):
    reader, writer = await server.connect()
    writer.write(b"MULTI\r\nINCR k\r\nEXPIRE k 5\r\nEXEC\r\n")
    assert [await reader.readline() for _ in range(4)][-1].startswith(b"-UNAVAILABLE")
    assert not server.host.values


@pytest.mark.parametrize("commands", [b"SET k v EX 5", b"MULTI\r\nSET k v EX 5\r\nEXEC"])
async def test_a_command_waits_for_pending_clock_readings(server, monkeypatch, commands):
    host, asked = server.host, asyncio.Event()

    def awaits_time():
        asked.set()
        return not host.is_time_known

    monkeypatch.setattr(host, "awaits_time", awaits_time)
    reader, writer = await server.connect()
    writer.write(commands + b"\r\nPING\r\n")
    await asked.wait()
    monkeypatch.setattr(host, "time_ms", lambda: 7000)
    host.is_time_known = True
    await reader.readuntil(b"+PONG\r\n")
    assert host.values[b"k"][2] == 12_000
