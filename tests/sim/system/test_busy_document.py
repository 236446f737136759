"""No call fails, and none is applied twice, when a node is killed under many callers of one 1 KB document."""

import asyncio
import itertools
import json
import random
from collections import Counter

import pytest

import paxoskv
from paxoskv.core.limits import Retention
from sim.system.scripted import run
from sim.system.test_http_ids import api_address, call, enable_api, new_id

KEY = "document"
KINDS = ["transact", "update", "cas", "atomic", "http_put", "http_txn"]
MODES = pytest.mark.parametrize("mode", ["paxos", "raft"])


def edited(document):
    """The document counts its edits."""
    return b"%01000d" % (int(document) + 1)


def count_commits(server):
    return server.node.driver.transactions.counters["commits"]


class Caller:
    """Each method in KINDS tries one edit, and returns whether it has taken effect."""

    def __init__(self, stage, kv, node):
        self._stage, self._kv, self._node = stage, kv, node
        self._streams = None

    async def transact(self):
        async def edit(tx):
            tx.put(KEY, edited(await tx.get(KEY)))

        await self._kv.transact(edit, keys=[KEY])
        return True

    async def update(self):
        await self._kv.update(KEY, edited)
        return True

    async def cas(self):
        document, _ = await self._kv.get(KEY)
        try:
            await self._kv.cas(KEY, document, edited(document))
        except paxoskv.ConditionFailed:
            return False
        return True

    async def atomic(self):
        document, version = await self._kv.get(KEY)
        try:
            await self._kv.atomic().check(KEY, version=version).put(KEY, edited(document)).commit()
        except paxoskv.ConditionFailed:
            return False
        return True

    async def http_put(self):
        _, version, document = await self._call(f"GET /v1/kv/{KEY}")
        return await self._write(f"PUT /v1/kv/{KEY}", edited(document), f"If-Match: {version}")

    async def http_txn(self):
        _, version, document = await self._call(f"GET /v1/kv/{KEY}")
        put = {"op": "put", "key": KEY, "value": edited(document).decode()}
        check = {"op": "check", "key": KEY, "version": version}
        return await self._write("POST /v1/txn", json.dumps([check, put]).encode())

    async def _write(self, line, body, *headers):
        *_, write_id = await self._call("GET /v1/id")
        status, _, reply = await self._call(line, body, f"Idempotency-Key: {write_id.decode()}", *headers)
        if status not in (200, 204, 409, 412):
            raise paxoskv.PaxosKVError(reply.decode())
        return status < 300

    async def _call(self, line, body=b"", *headers):
        """Return the status, version and body. Only a broken connection makes the caller try the next node."""
        head = "\r\n".join([f"{line} HTTP/1.1", "Host: localhost", f"Content-Length: {len(body)}", *headers, "", ""])
        while True:
            try:
                self._streams = self._streams or await asyncio.open_connection(*api_address(self._stage, self._node))
                reader, writer = self._streams
                writer.write(head.encode() + body)
                first, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().strip().splitlines()
                fields = dict(each.split(": ", 1) for each in lines)
                reply = await reader.readexactly(int(fields.get("Content-Length", 0)))
                return int(first.split()[1]), fields.get("Paxoskv-Version"), reply
            except OSError, EOFError:
                self.disconnect()
                self._node = self._node % 3 + 1
                await asyncio.sleep(0.025)  # Meanwhile the other callers go on filling the table.

    def disconnect(self):
        if self._streams:
            self._streams[1].close()
        self._streams = None


def failed_calls(kind, mode, victim, callers=128, seed=0):
    """Kill a node, and keep up the load until every call that was then in flight has ended."""
    failures, outcomes, interrupted, rng = Counter(), [], set(range(callers)), random.Random(seed)

    async def script(stage, kv):
        async def keep_calling(number, client):
            caller = Caller(stage, client, number % 3 + 1)
            await asyncio.sleep(rng.uniform(0, 0.005))
            while interrupted:
                try:
                    outcomes.append(await getattr(caller, kind)())
                except paxoskv.PaxosKVError as error:
                    failures[repr(error)[:90]] += 1
                if not stage.server(victim).is_running:
                    interrupted.discard(number)
                await asyncio.sleep(rng.uniform(0, 0.001))
            caller.disconnect()

        async def kill():
            # HTTP writes are never acknowledged, so they first fill the table.
            warm_up = Retention().entries if kind.startswith("http") else callers // 4
            await stage.until(lambda: failures or len(outcomes) > warm_up)
            await asyncio.sleep(rng.uniform(0, 0.01))
            stage.server(victim).kill()

        await enable_api(stage)
        await kv.put(KEY, edited(-1))
        clients = [stage.connect() for _ in range(8)]
        await asyncio.gather(kill(), *map(keep_calling, range(callers), itertools.cycle(clients)))
        await asyncio.gather(*[client.close() for client in clients])
        assert failures or int((await kv.get(KEY)).value) == sum(outcomes)

    run(script, mode)
    return failures


@MODES
@pytest.mark.parametrize("kind", KINDS)
def test_no_call_fails_when_a_node_is_killed_under_128_callers(kind, mode):
    assert not failed_calls(kind, mode, victim=2 if kind.startswith("http") else 1)


@MODES
def test_an_http_transaction_that_has_failed_on_a_long_value_is_repeated_with_the_same_answer(mode):
    async def script(stage, kv):
        await enable_api(stage)
        await kv.put(KEY, bytes(3000))
        actions = [{"op": "check", "key": KEY, "value": "open"}, {"op": "delete", "key": KEY}]
        request = "POST txn", json.dumps(actions), await new_id(stage)
        first = await call(stage, 1, *request)
        await kv.put(KEY, "open")
        assert await call(stage, 2, *request) == first
        assert (first[0], (await kv.get(KEY)).value) == (409, b"open")

    run(script, mode)


@MODES
@pytest.mark.parametrize(("size", "commits"), [(1000, 1), (3000, 2)], ids=["stored", "starts over"])
def test_a_python_caller_gets_the_value_of_a_failed_check_although_the_first_answer_is_lost(mode, size, commits):
    async def script(stage, kv):
        await kv.put(KEY, bytes(size))
        with stage.cut_off(requests=False):
            commit = asyncio.ensure_future(kv.atomic().check(KEY, version=0).delete(KEY).commit())
            await asyncio.sleep(0.015)
            [coordinator] = [each for each in stage.cluster.servers if count_commits(each)]
            stage.forget_connections(other=coordinator.host)
        with pytest.raises(paxoskv.ConditionFailed) as caught:
            await commit
        assert caught.value.value == bytes(size)
        assert sum(count_commits(each) for each in stage.cluster.servers) == commits

    run(script, mode)


@MODES
@pytest.mark.parametrize("size", [1000, 3000], ids=["stored", "starts over"])
def test_failed_checks_of_a_document_leave_a_node_whose_replies_are_late(mode, size):
    async def script(stage, kv):
        async def fail_after(seconds):
            await asyncio.sleep(seconds)
            began = stage.now
            with pytest.raises(paxoskv.ConditionFailed):
                await kv.atomic().check(KEY, version=0).delete(KEY).commit()
            return stage.now - began

        await kv.put(KEY, bytes(size))
        for _ in range(30):
            await fail_after(0)
        busiest = max(stage.cluster.servers, key=count_commits)
        stage.world.network.slow[busiest.host.address, stage.here.address] = 0.1
        assert max(await asyncio.gather(*[fail_after(0.02 * each) for each in range(30)])) < 0.1

    run(script, mode)
