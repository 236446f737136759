"""A command in a long pipeline has the rights, and gets the reply, that it would have by itself."""

import asyncio
from unittest import mock

import pytest
from harness.scripted_redis import Client

from paxoskv.transactions import transaction as layer
from paxoskv.wire.security.users import Rights

USERS = {
    "root": Rights(admin=True),
    "reader": Rights(read=(b"k",)),
    "writer": Rights(write=(b"k",)),
    "mixed": Rights(read=(b"k1", b"k2"), write=(b"k2", b"k3")),
}
KEYS = ["k1", "k2", "k3", "hidden"]
INCREMENT = "return redis.pcall('incr', KEYS[1])"


@pytest.fixture
async def connect(address):
    clients = []

    async def connect(user):
        clients.append(client := Client(*await asyncio.open_connection(*address)))
        assert await client(f"AUTH {user} pw") == ["+OK"]
        return client

    yield connect
    for client in clients:
        client.writer.close()
        await client.writer.wait_closed()


FILLERS = {
    "reads": ["GET k1", "MGET k1 k2", "EXISTS k2 k1"],
    "blind writes": ["SET k2 5", "MSET k2 6 k3 6", "DEL k3 k2", "SET k3 7", "EXPIRE k3 9999"],
    "reads and writes": ["GET k1", "INCR k2", "SET k3 7"],
    "scripts": [["EVAL", INCREMENT, 2, "k2", "k1"], "SET k3 7", "GET k1"],
}
PROBES = ["GET {}", "SET {} 8", "INCR {}", "GETDEL {}", "SETNX {} 9", "MGET k2 {}", "EXISTS k2 {}", "DEL k2 {}"]


@pytest.mark.parametrize("filler", FILLERS)
@pytest.mark.parametrize("user", ["reader", "writer", "mixed"])
async def test_a_forbidden_command_in_a_long_pipeline_fails_alone(connect, user, filler):
    root, client = await connect("root"), await connect(user)
    commands = []
    for key in KEYS:
        commands += [*FILLERS[filler] * 6, *[probe.format(key) for probe in PROBES], ["EVAL", INCREMENT, 1, key]]
    outcomes = []
    for is_pipelined in (False, True):
        await root(["MSET", *[word for key in KEYS for word in (key, 1)]])
        replies = await client(*commands) if is_pipelined else [(await client(each))[0] for each in commands]
        outcomes.append((list(zip(commands, replies, strict=True)), await root(["MGET", *KEYS])))
    assert outcomes[0] == outcomes[1]
    assert [reply for _, reply in outcomes[1][0] if str(reply).startswith("-NOPERM")]


async def test_a_user_who_may_only_write_can_load_and_delete_in_bulk(connect):
    root, writer = await connect("root"), await connect("writer")
    commands = [each for n in range(100) for each in (f"MSET ka{n} 1 kb{n} 1", f"SET kc{n} 1", f"DEL ka{n} kb{n} kd")]
    assert await writer(*commands) == ["+OK", "+OK", 2] * 100
    assert await root("MGET ka99 kc99") == [[None, "1"]]


@pytest.mark.interpreted
async def test_the_script_of_a_user_who_may_only_read_a_key_marks_no_lock(connect):
    reader = await connect("reader")
    with mock.patch.object(layer, "Transaction", wraps=layer.Transaction) as built:
        await reader(*[["EVAL", "return 1", 1, "k1"], "GET k2"] * 10)
    # On a busy machine, the commands can form several batches.
    assert {len(call.kwargs["writes"]) for call in built.call_args_list if call.kwargs["checks"]} == {0}
