"""No error makes a client library resend a command or pipeline that may have had an effect.

A library that resends after an error assumes that Redis has refused the whole pipeline. In paxoskv, one shard can be
down while the others serve, so the other commands of that pipeline may have run.
"""

import ast
import asyncio
import re
from pathlib import Path

import pytest
from harness.manual import read_page
from sim.system.gateways import Redis, start_gateway
from sim.system.scripted import run

import paxoskv.frontends.redis
from paxoskv.core import errors
from paxoskv.core.address import Address
from paxoskv.core.results import Result
from paxoskv.frontends.redis.commands.table import failure

RESENT = {"CLUSTERDOWN", "TRYAGAIN", "LOADING", "READONLY", "MASTERDOWN", "NOREPLICAS", "MOVED", "ASK", "REDIRECT"}
"""The words after which some library of the guide resends. go-redis resends a pipeline after each of the first six, and
finds READONLY in the middle of a message too. The last three are redirections."""
OURS = {
    *("ERR", "UNKNOWN", "UNAVAILABLE", "OVERLOADED", "NOPERM", "DENIED", "NOPROTO", "EXECABORT"),
    # Libraries then send the script's source. That repeats only the EVALSHA, which has not run.
    "NOSCRIPT",
    # redis-py treats these as a broken connection, and logs in again.
    *("NOAUTH", "WRONGPASS"),
}
"""Check a new prefix against the retry rules of each client in the guide before you add it."""


def texts_in_source():
    """Return the string literals of the Redis front end, without docstrings."""
    texts = []
    for path in Path(paxoskv.frontends.redis.__file__).parent.rglob("*.py"):
        nodes = list(ast.walk(ast.parse(path.read_text())))
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        values = [node.value for node in nodes if isinstance(node, ast.Constant) and node not in docstrings]
        texts += [each.decode("latin-1") if isinstance(each, bytes) else each for each in values]
    return [text for text in texts if isinstance(text, str)]


def test_no_error_has_a_word_after_which_libraries_resend():
    statuses = {each.status for each in vars(errors).values() if isinstance(getattr(each, "status", None), int)}
    replies = [failure(Result(status, b"the reason", 0)) for status in statuses]
    texts = texts_in_source() + [reply.decode() for reply in replies if reply is not None]
    assert [text for text in texts if RESENT.intersection(re.findall(r"[A-Z]+", text))] == []
    prefixes = {found[1] for text in texts if (found := re.match(r"-?([A-Z]{3,}) (?:[A-Za-z']|$)", text))}
    assert prefixes - {"JSON", "SCAN"} == OURS
    section = read_page("docs/reference/redis.md").partition("\n## Errors\n")[2].partition("\n#")[0]
    assert set(re.findall(r"`-([A-Z]+)`", section)) == OURS


@pytest.mark.parametrize("host", ["node", "gateway"])
def test_a_client_with_the_rule_of_go_redis_counts_once_while_a_shard_is_down(host):
    async def script(stage, _):
        address = (await start_gateway(stage)).redis_address if host == "gateway" else stage.server(1).client_address
        probes = {f"k{number}": await Redis.open(Address.parse(str(address))) for number in range(20)}
        with stage.killed(4, 5):
            await asyncio.sleep(3)
            found = await asyncio.gather(*[probe.call(f"GET {key}") for key, probe in probes.items()])
            lost = next(key for key, reply in zip(probes, found, strict=True) if reply is not None)
            counter = next(key for key, reply in zip(probes, found, strict=True) if reply is None)
            client = probes[counter]
            for _ in range(4):
                # The pipeline arrives in two pieces, so the INCR is not refused with the command before it.
                first = await client.call(f"GET {lost}")
                await client.call(f"INCR {counter}")
                if first.split()[0].removeprefix("-") not in RESENT:
                    break
            assert await client.call(f"GET {counter}") == "1"

    run(script, nodes=5, replicas=3)
