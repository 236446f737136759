"""SET with IFEQ, DELIFEQ and DELEX, in virtual time.

Redis 7.0, with which other tests compare, has none of them. The expected replies are those of Valkey 9.1, and for
DELEX those of Redis 8.8. Redis' SET differs only in that it accepts a further condition after IFEQ.
"""

import asyncio
import shlex

import pytest
from harness.scripted_redis import Client
from sim.system.gateways import start_gateway
from sim.system.scripted import run

from paxoskv.core.address import Address

SYNTAX = "-ERR syntax error"
REPLIES = [
    # An absent key equals nothing.
    ("SET k a IFEQ ''", None),
    ("SET k a IFEQ a GET", None),
    ("DELIFEQ k ''", 0),
    ("DELEX k IFEQ ''", 0),
    ("DELEX k", 0),
    ("SET k 1", "+OK"),
    ("SET k a IFEQ 01", None),
    ("SET k a IFEQ ''", None),
    ("SET k '' ifeq 1", "+OK"),
    ("SET k a IFEQ ''", "+OK"),
    # GET returns the old value, whether or not it was replaced.
    ("SET k b IFEQ x GET", "a"),
    ("SET k nx GET IFEQ a", "a"),
    ("SET k b IFEQ nx", "+OK"),
    # Only a SET that succeeds changes the expiry.
    ("SET k c IFEQ x EX 900", None),
    ("TTL k", -1),
    ("SET k c IFEQ b PX 900000", "+OK"),
    ("SET k d KEEPTTL IFEQ c", "+OK"),
    ("SET k e IFEQ x", None),
    ("PERSIST k", 1),
    ("SET k e EXAT 99999999999 IFEQ d", "+OK"),
    ("EXPIRETIME k", 99999999999),
    ("SET k f IFEQ e", "+OK"),
    ("TTL k", -1),
    ("SET k g IFEQ f PXAT 1", "+OK"),
    ("EXISTS k", 0),
    ("SET k a", "+OK"),
    ("SET k b IFEQ", SYNTAX),
    ("SET k b IFEQ a NX", SYNTAX),
    ("SET k b IFEQ a XX", SYNTAX),
    ("SET k b NX IFEQ a", SYNTAX),
    ("SET k b XX IFEQ a", SYNTAX),
    ("SET k b IFEQ a EX 0", "-ERR invalid expire time in 'set' command"),
    ("SET k b IFEQ x IFEQ a", SYNTAX),
    ("SET k b", "+OK"),
    ("DELIFEQ k a", 0),
    ("DELIFEQ k ''", 0),
    ("DELIFEQ k b", 1),
    ("SET k a NX", "+OK"),
    ("DELEX k IFEQ", "-ERR wrong number of arguments for 'delex' command"),
    ("DELEX k IFEQ a b", "-ERR wrong number of arguments for 'delex' command"),
    ("DELEX k IFEQ ''", 0),
    ("DELEX k ifeq a", 1),
    ("SET k a NX", "+OK"),
    ("DELEX k", 1),
    ("EXISTS k", 0),
]
CALL = "return redis.pcall(unpack(ARGV))"


def run_with_client(script, mode, host):
    async def main(stage, _):
        address = (await start_gateway(stage)).redis_address if host == "gateway" else stage.server(1).client_address
        client = Client(*await asyncio.open_connection(*Address.parse(str(address))))
        await script(client)
        client.writer.close()

    run(main, mode)


@pytest.mark.parametrize("mode", ["paxos", "raft"])
@pytest.mark.parametrize("host", ["node", "gateway"])
def test_the_replies_are_those_of_redis_and_valkey(mode, host):
    commands, expected = [shlex.split(text) for text, _ in REPLIES], [reply for _, reply in REPLIES]

    async def script(client):
        assert [(await client(command))[0] for command in commands] == expected
        assert await client(*commands) == expected
        assert await client.transact(*commands) == expected
        # With several keys, a transaction fetches only the stored values that it uses.
        assert [(await client.transact("EXISTS other", command))[1] for command in commands] == expected
        assert await client(*[["EVAL", CALL, 2, "k", "other", *command] for command in commands]) == expected

    run_with_client(script, mode, host)


def test_other_comparisons_are_refused_by_name():
    async def script(client):
        await client("SET k a")
        for option in ("IFNE", "IFDEQ", "IFDNE"):
            for reply in await client(f"SET k b {option} x", f"SET k b IFEQ a {option} x", f"DELEX k {option} x"):
                assert reply.startswith(f"-ERR {option} is not supported")
        assert await client("DELEX k NX a", "GET k") == ["-ERR Invalid condition. Use IFEQ", "a"]

    run_with_client(script, "paxos", "node")
