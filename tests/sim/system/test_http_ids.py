"""An Idempotency-Key answers only its own write (R18), for the retention period after that write has run (R15)."""

import asyncio
import contextlib
import json
from unittest import mock

import pytest
from harness.rules import Rules

from paxoskv.core import retry
from paxoskv.core.address import Address
from paxoskv.server.clients.http_api import start_api
from sim.system.scripted import run

MODES = pytest.mark.parametrize("mode", ["paxos", "raft"])
TABLE = "core.result_table:ResultTable."
rules = Rules()


def api_address(stage, node):
    return Address(stage.host(node).address, 7701)


async def enable_api(stage):
    for server in stage.cluster.servers:
        server.process.loop.create_task(start_api(server.node, api_address(stage, server.host)))
    await asyncio.sleep(0.1)


async def call(stage, node, line, body="", write_id=None, header=None):
    """Send a request such as "GET kv/a", and return the status and the body."""
    head = [f"{line.replace(' ', ' /v1/')} HTTP/1.1", "Host: localhost", "Connection: close", header]
    head += [f"Content-Length: {len(body)}", write_id and f"Idempotency-Key: {write_id}"]
    reader, writer = await asyncio.open_connection(*api_address(stage, node))
    with contextlib.closing(writer):
        writer.write("\r\n".join([*filter(None, head), "", body]).encode())
        reply = (await reader.read()).decode()
    return int(reply.split()[1]), reply.partition("\r\n\r\n")[2]


async def new_id(stage):
    return (await call(stage, 1, "GET id"))[1]


def transfer(amount):
    return json.dumps([{"op": "incr", "key": key, "by": amount} for key in "ab"])


@rules.catches("R18", "not compared", TABLE + "lookup", "not self.stamps", "True", "paxos")
@rules.catches("R18", "not encoded", TABLE + "encode", "if self.stamps:", "if False:", "paxos")
@MODES
def test_any_other_write_with_the_id_is_refused_also_after_a_restart(mode):
    async def script(stage, kv):
        await enable_api(stage)
        used = await new_id(stage)
        assert (await call(stage, 1, "PUT kv/k?ttl=1h", "1", used))[0] == 204
        first = await kv.get("k")
        await asyncio.sleep(0.2)
        await stage.restart(1, 2, 3)
        await enable_api(stage)
        for line, body, header in [
            ("PUT kv/k?ttl=1h", "2", None),
            ("PUT kv/k?ttl=2h", "1", None),
            ("PUT kv/k?keep_ttl=true", "1", None),
            ("PUT kv/k?ttl=1h", "1", "If-Match: *"),
            ("DELETE kv/k", "", None),
        ]:
            assert (await call(stage, 2, line, body, used, header))[0] == 422, line
        assert (await call(stage, 3, "PUT kv/?key=k&ttl=3600&timeout=2", "1", used))[0] == 204
        assert await kv.get("k") == first

    run(script, mode)


@rules.catches("R18", "key left out", "frontends.http.routes:_bind_id", "operation.key,", "", "raft")
@MODES
def test_a_write_to_another_key_is_applied_or_refused(mode):
    async def script(stage, kv):
        await enable_api(stage)
        used = await new_id(stage)
        for key in [f"row/{number}" for number in range(30)]:
            status, _ = await call(stage, 1, f"PUT kv/{key}", "v", used)
            assert (status, (await kv.get(key)).value) in [(204, b"v"), (422, None)]

    run(script, mode)


@rules.catches(
    "R18", "not in groups", "core.receipts:_find_result", "lookup(retry)", "lookup(retry[:ID_BYTES])", "paxos"
)
@MODES
def test_of_rival_writes_on_contended_keys_only_the_applied_one_is_acknowledged(mode):
    async def script(stage, kv):
        async def race(number):
            """Send two writes under one id through every node. Return the amount that was acknowledged."""
            used = await new_id(stage)
            await asyncio.sleep(number / 1000)
            copies = [(node, amount) for node in (1, 2, 3) for amount in (1, 1000)]
            requests = {n: ("POST txn", transfer(n)) if number % 2 else (f"POST incr/a?by={n}", "") for n in (1, 1000)}
            replies = await asyncio.gather(*[call(stage, node, *requests[amount], used) for node, amount in copies])
            assert {status for status, _ in replies} <= {200, 400, 422}
            answers = {(amount, reply) for (_, amount), reply in zip(copies, replies, strict=True) if reply[0] == 200}
            assert len(answers) == 1
            return answers.pop()[0]

        await enable_api(stage)
        assert sum(await asyncio.gather(*map(race, range(16)))) == int((await kv.get("a")).value)

    run(script, mode)


@rules.catches("R15", "ages from its id", TABLE + "trim", "earliest in stamps", "False", "paxos")
@MODES
def test_a_write_with_an_old_id_keeps_its_result(mode):
    async def script(stage, kv):
        await enable_api(stage)
        await kv.put("gone", "v")
        await asyncio.sleep(1)
        requests = [("POST incr/n", ""), ("DELETE kv/gone", ""), ("POST txn", transfer(1))]
        requests = [(*each, await new_id(stage)) for each in requests]
        await asyncio.sleep(6)
        first = [await call(stage, 1, *each) for each in requests]
        assert [status for status, _ in first] == [200, 204, 200]
        await asyncio.sleep(4.5)
        await kv.incr("n")
        assert [await call(stage, 2, *each) for each in requests] == first
        await asyncio.sleep(1)
        await kv.incr("n")
        assert (await call(stage, 3, *requests[0]))[0] == (500 if mode == "paxos" else 200)
        assert (await kv.get("n")).value == b"3"

    run(script, mode)


def test_writes_that_race_to_compare_their_tags_do_not_evict_each_others_results():
    async def script(stage, kv):
        await enable_api(stage)
        assert (await call(stage, 1, "POST incr/n", header='If-None-Match: ""'))[0] == 400
        ids, header = [await new_id(stage) for _ in range(60)], f"If-None-Match: {2**62}"
        replies = await asyncio.gather(*[call(stage, 1, "POST incr/n", "", each, header) for each in ids])
        statuses = [status for status, _ in replies]
        assert (set(statuses), statuses.count(200)) == ({200, 409}, int((await kv.get("n")).value))

    run(script)


def test_digests_do_not_change_between_releases():
    """Otherwise a retry through an upgraded node would be refused, although its write was applied."""

    async def script(stage, kv):
        await enable_api(stage)
        await call(stage, 1, "PUT kv/k?ttl=1", "v", await new_id(stage), 'If-None-Match: "9", "1"')
        for line, body in [("DELETE kv/k", ""), ("POST incr/k", ""), ("POST txn", transfer(1))]:
            await call(stage, 1, line, body, await new_id(stage))

    with mock.patch.object(retry, "with_digest", wraps=retry.with_digest) as spy:
        run(script)
    digests = " ".join(retry.digest_of(retry.with_digest(*each.args)).hex() for each in spy.call_args_list)
    assert digests == "7c3ace9da0cd 3f819a0c36c7 3f413eaf059b 252c2152927d"


test_mutant = rules.mutant_test()
