"""Order across keys in a pipeline: hash tags, deletions and CLIENT ORDER."""

import pytest
from harness.waiting import eventually_async


@pytest.mark.parametrize(
    ("held", "commands", "waits"),
    [
        ("{a}x", "SET {a}x 1;SET {a}y 1", True),
        ("{a}x", "GET {a}x;GET {a}y", True),
        ("{a}x", "MSET {a}x 1;MGET b {a}y", True),
        ("{a}x", "SET {a}x 1;MULTI;INCR {a}y;EXEC", True),
        ("{a}x", "SET {a}x 1;MULTI;INCR b;INCR {a}y;EXEC", True),
        ("{a}x", "MULTI;INCR b;INCR {a}x;EXEC;SET {a}y 1", True),
        ("a", "SET a 1;MULTI;GET a;INCR b;EXEC", True),
        ("a", "MULTI;INCR a;INCR b;EXEC;GET b", True),
        ("a", "MSET a 1 b 1;SET b 2", True),
        ("a", "MULTI;SET a 1;DEL b;EXEC;DEL lock", True),
        ("{a}x", "SET {a}x 1;SET a 1", True),
        ("a", "SET a 1;SET {a}x 1", True),
        ("{a}x", "SET {a}x 1;SET {a}x 2", False),
        ("{a}x", "SET {a}x 1;SET {b}x 1", False),
        ("{}x", "SET {}x 1;SET {}y 1", False),
        ("x", "CLIENT ORDER FULL;SET x 1;SET y 1", True),
        ("x", "CLIENT ORDER FULL;CLIENT ORDER KEY;SET x 1;SET y 1", False),
        ("x", "CLIENT ORDER FULL;RESET;SET x 1;SET y 1", False),
    ],
)
async def test_a_command_waits_only_for_its_hash_tag_or_in_full_order(server, held, commands, waits):
    host = server.host
    host.has_transactions = True
    host.held_keys.add(held.encode())
    reader, writer = await server.connect()
    writer.write(f"{commands};QUIT;".replace(";", "\r\n").encode())
    await eventually_async(lambda: host.submitted > 0)
    assert host.submitted == (1 if waits else 2)
    host.release()
    assert b"-ERR" not in await reader.read()
    assert host.submitted >= 2
    assert not server.connections[0]._pipeline._order.tagged


@pytest.mark.parametrize(
    "release", ["RENAME lock free", "MULTI;SET free 1;DEL lock;EXEC", "EVAL \"redis.call('del',KEYS[2])\" 2 free lock"]
)
async def test_a_job_over_several_keys_waits_for_earlier_commands_only_to_delete(server, release):
    host = server.host
    host.has_transactions, host.values[b"lock"] = True, (b"token", 1, 0)
    host.held_keys.add(b"data")
    reader, writer = await server.connect()
    writer.write(f"SET data 1;{release};MSETNX a 1 b 1;SETNX lock next;DEL c;QUIT;".replace(";", "\r\n").encode())
    await eventually_async(lambda: b"a" in host.values and server.connections[0]._pipeline._order.deletions)
    assert host.values[b"lock"][0] == b"token"
    assert b"free" not in host.values
    host.release()
    assert (await reader.read()).endswith(b":1\r\n:1\r\n:0\r\n+OK\r\n")
    assert host.values[b"lock"][0] == b"next"
