"""Commands on a node whose bounds on the time differ: TTLs start at the upper, and keys expire by the lower."""

import asyncio

import pytest
from harness.waiting import eventually_async

LOWER_MS, BETWEEN_MS, UPPER_MS = 7000, 7500, 8000


@pytest.fixture(autouse=True)
def _wide_bounds(server):
    server.host.expiry_ms, server.host.time_ms = lambda: LOWER_MS, lambda: UPPER_MS
    server.host.has_transactions = True
    server.host.values[b"lock"] = b"holder", 1, BETWEEN_MS


async def execute(server, *commands):
    reader, writer = await server.connect()
    writer.write("\r\n".join([*commands, "PING", ""]).encode())
    await reader.readuntil(b"+PONG\r\n")


async def test_a_transaction_does_not_take_a_lock_that_may_still_be_held(server):
    await execute(server, "MULTI", "SET lock rival NX PX 5000", "INCR other", "EXEC")
    assert server.host.values[b"other"][0] == b"1"
    assert server.host.values[b"lock"] == (b"holder", 1, BETWEEN_MS)


async def test_a_transaction_deletes_a_key_that_has_expired_by_the_lower_bound(server):
    server.host.values[b"lock"] = b"holder", 1, LOWER_MS
    await execute(server, "MULTI", "SET lock rival NX PX 5000", "INCR other", "EXEC")
    assert server.host.values[b"lock"] == (b"rival", 2, UPPER_MS + 5000)


async def test_a_renewal_in_a_transaction_starts_at_the_upper_bound(server):
    await execute(server, "MULTI", "GET lock", "PEXPIRE lock 5000", "EXEC")
    assert server.host.values[b"lock"] == (b"holder", 2, UPPER_MS + 5000)


async def test_a_transaction_keeps_a_key_whose_new_expiry_may_not_have_passed(server):
    await execute(server, "MULTI", f"SET new v PXAT {BETWEEN_MS}", "GET new", "EXEC")
    assert server.host.values.get(b"new") == (b"v", 1, BETWEEN_MS)


@pytest.mark.parametrize("command", ["EXPIRE lock 0", "PEXPIRE lock -1"])
@pytest.mark.parametrize("is_atomic", [False, True])
async def test_a_ttl_that_is_not_positive_expires_the_key_at_once(server, command, is_atomic):
    await execute(server, *(["MULTI", "GET lock", command, "EXEC"] if is_atomic else [command]))
    value, _, expires_at = server.host.values[b"lock"]
    assert value is None or 0 < expires_at <= LOWER_MS


async def test_a_ttl_that_waits_for_its_key_is_not_shortened_when_the_time_becomes_unknown(server):
    host = server.host
    host.held_keys.add(b"lock")
    done = asyncio.create_task(execute(server, "GET lock", "SET lock holder PX 5000"))
    await eventually_async(lambda: bool(host.held))
    host.is_time_known, host.time_ms = False, host.expiry_ms
    host.release()
    await done
    assert host.values[b"lock"][2] == UPPER_MS + 5000
