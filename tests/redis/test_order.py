"""Order across keys in a pipeline: hash tags and CLIENT ORDER."""

import pytest
from harness.redis_server import eventually


@pytest.mark.parametrize(
    ("held", "commands", "waits"),
    [
        ("{a}x", "SET {a}x 1;SET {a}y 1", True),
        ("{a}x", "GET {a}x;GET {a}y", True),
        ("{a}x", "MSET {a}x 1;MGET b {a}y", True),
        ("{a}x", "SET {a}x 1;MULTI;INCR {a}y;EXEC", True),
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
    host.held_keys.add(held.encode())
    reader, writer = await server.connect()
    writer.write(f"{commands};QUIT;".replace(";", "\r\n").encode())
    await eventually(lambda: host.submitted > 0)
    assert host.submitted == (1 if waits else 2)
    host.release()
    assert b"-ERR" not in await reader.read()
    assert host.submitted >= 2
    assert not server.connections[0]._pipeline._order.tagged
