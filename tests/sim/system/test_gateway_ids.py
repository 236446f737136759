"""A write takes effect at most once through any gateways and nodes, under its own id (G2) or its caller's (R20)."""

import asyncio
import contextlib
import json
import random

import pytest
from harness.rules import Rules

from paxoskv.server.clients.http_api import start_api
from paxoskv.sim.system.faults import Nemesis
from sim.system.gateways import Redis, blocked, first_node, http, start_gateway
from sim.system.scripted import run
from sim.system.test_http_ids import api_address, enable_api, transfer

SETUPS = pytest.mark.parametrize(("mode", "freezes"), [("paxos", False), ("paxos", True), ("raft", True)])
GIVEN = "client.requests.given_id:GivenIdRequest."
LARGE = "x" * 3000
"""Too large to be kept with a result (R17)."""
rules = Rules()


class Callers:
    """Calls on the key "a", through two gateways and a node."""

    @classmethod
    async def start(cls, stage):
        callers = cls()
        await enable_api(stage)
        gateways = [await start_gateway(stage), await start_gateway(stage)]
        callers.stage, callers.first_node = stage, first_node(gateways[0], "a")
        callers.gateway, callers.other = (each.api_address for each in gateways)
        callers.node = api_address(stage, callers.first_node % 3 + 1)
        return callers

    async def new_id(self):
        return (await http(self.gateway, "GET id"))[1]

    def freezing(self, freezes):
        """Freeze the node that gets each gateway's first copy."""
        return self.stage.paused(*[self.first_node] * freezes)

    async def send_everywhere(self, *request):
        return [await http(address, *request) for address in (self.gateway, self.other, self.node)]


@rules.catches("G2", "resent without an id", "core.retry:WriteCopies.resend", "as_resend(self._first)", "b''", "paxos")
@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_a_write_without_an_id_takes_effect_once_although_its_reply_is_lost(mode):
    async def script(stage, kv):
        first, second = await start_gateway(stage), await start_gateway(stage)
        redis = await Redis.open(first.redis_address)
        with blocked(stage, [first_node(first, "a")], [first.host, second.host]):
            assert await redis.call("INCR a") == 1
            assert await http(second.api_address, "POST incr/a") == (200, "2")
        assert (await kv.get("a")).value == b"2"
        assert [each.gateway.host.relay.resent for each in (first, second)] == [1, 1]

    run(script, mode)


@rules.catches("G2", "id ignored", "gateway.relay:Relay.send", "if operation.retry or", "if", "paxos", True)
@rules.catches("G2", "id of a txn ignored", "gateway.relay:Relay.transact", "operation.retry", "b''", "paxos", True)
@SETUPS
def test_a_repeat_through_any_gateway_or_node_gets_the_first_answer(mode, freezes):
    async def script(stage, kv):
        callers = await Callers.start(stage)
        requests = [(*each, await callers.new_id()) for each in (("POST incr/a", ""), ("POST txn", transfer(10)))]
        with callers.freezing(freezes):
            for request in requests:
                first, *repeats = await callers.send_everywhere(*request)
                assert (first[0], repeats) == (200, [first, first])
            request = "POST incr/a?by=100", "", await callers.new_id()
            assert await http(callers.node, *request) == await http(callers.gateway, *request) == (200, "111")
        await asyncio.sleep(0.5)
        assert (await kv.get("a")).value == b"111"

    run(script, mode)


@rules.catches(
    "R20",
    "sent as the only copy and settled",  # A node does not settle a copy that is marked as resent.
    GIVEN + "_next_copy",
    "self._first = self._given",
    "self._first = self._given = self._given[: retry.ID_BYTES] + bytes(1); self._may_settle = lambda: True",
    "paxos",
    False,
)
@SETUPS
def test_an_id_is_not_settled_by_the_gateways_later_writes(mode, freezes):
    async def script(stage, kv):
        callers = await Callers.start(stage)
        request = "POST incr/a", "", await callers.new_id()
        with callers.freezing(freezes):
            assert await http(callers.gateway, *request) == (200, "1")
            for _ in range(6):
                await http(callers.gateway, "POST incr/a")
            assert await callers.send_everywhere(*request) == [(200, "1")] * 3
        assert (await kv.get("a")).value == b"7"

    run(script, mode)


@rules.catches(
    "R20",
    "reissued",
    GIVEN + "_next_copy",
    "self._first = self._given",
    "if self.sent and not self._first: return RetryingRequest._next_copy(self, connection, now)\n"
    "    self._first = self._given",
    "paxos",
)
@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_a_write_keeps_its_id_after_every_copy_has_definitely_failed(mode):
    async def script(stage, kv):
        callers = await Callers.start(stage)
        request = "POST incr/a?timeout=10", "", await callers.new_id()
        with stage.killed(*{1, 2, 3} - {callers.first_node}):
            await asyncio.sleep(2.5)
            write = asyncio.create_task(http(callers.gateway, *request))
            await asyncio.sleep(0.5)
        assert await write == (200, "1")
        assert await http(callers.other, *request) == (200, "1")

    run(script, mode)


@rules.catches("R20", "no digest", GIVEN + "_next_copy", "if takes_digests", "if False", "paxos", True)
@SETUPS
def test_another_write_with_the_id_is_refused_as_by_a_node(mode, freezes):
    async def script(stage, kv):
        callers = await Callers.start(stage)
        used = await callers.new_id()
        assert (await http(callers.gateway, "PUT kv/a", "1", used))[0] == 204
        with callers.freezing(freezes):
            for request in (("PUT kv/a", "2"), ("PUT kv/a?ttl=9", "1"), ("DELETE kv/a", ""), ("POST txn", transfer(1))):
                *replies, of_node = await callers.send_everywhere(*request, used)
                assert replies == [of_node, of_node]
                assert of_node[0] == (400 if request[0] == "POST txn" else 422)
        assert (await kv.get("a")).value == b"1"

    run(script, mode)


@rules.catches(
    "R20",
    "marked as the first",
    GIVEN + "_next_copy",
    "return self._given if",
    "return self._given[: retry.ID_BYTES] + bytes(1) if",
    False,
)
@pytest.mark.parametrize("freezes", [False, True])
def test_a_repeat_whose_result_was_evicted_has_an_unknown_outcome_and_no_effect(freezes):
    async def script(stage, kv):
        callers = await Callers.start(stage)
        request = "POST incr/a", "", await callers.new_id()
        assert await http(callers.gateway, *request) == (200, "1")
        await asyncio.sleep(5.5)
        await kv.incr("a")
        with callers.freezing(freezes):
            began = stage.now
            for status, body in await callers.send_everywhere(*request):
                assert (status, "too old" in body) == (500, True)
            assert stage.now - began < 1
        assert (await kv.get("a")).value == b"2"

    run(script)


@rules.catches("R20", "starts over", GIVEN + "_is_decisive", "result.value != bytes((OK,))", "False", "paxos", True)
@SETUPS
def test_a_failed_write_on_a_large_value_repeats_its_failure_although_it_would_now_succeed(mode, freezes):
    async def script(stage, kv):
        callers = await Callers.start(stage)
        await kv.put("a", LARGE)
        actions = [{"op": "check", "key": "a", "version": "0"}, {"op": "incr", "key": "b"}]
        requests = {
            409: ("POST txn", json.dumps(actions), await callers.new_id()),
            412: ("PUT kv/a", "v", await callers.new_id(), "If-None-Match: *"),
        }
        for status, request in requests.items():
            assert (await http(callers.gateway, *request))[0] == status
        await kv.delete("a")
        with callers.freezing(freezes):
            for status, request in requests.items():
                assert [reply[0] for reply in await callers.send_everywhere(*request)] == [status] * 3
        assert [(await kv.get(key)).value for key in "ab"] == [None, None]

    run(script, mode)


FAULTS = ["kill", "pause", "isolate", "one_way", "slow_link", "reset_connections", "restart"]
FAULTS += ["kill_gateway", "pause_gateway", "restart_gateway", "isolate_gateway", "wrong_gateway_clock"]


def repeat_under_faults(mode, seed):
    """Each write adds its own bit to a counter, so the counter shows how often each has taken effect."""

    async def script(stage, kv):
        rng, world, outcomes = random.Random(seed), stage.world, {}
        await enable_api(stage)
        gateways = [await start_gateway(stage), await start_gateway(stage)]
        addresses = [each.api_address for each in gateways] * 3 + [api_address(stage, node) for node in (1, 2, 3)]
        nemesis = Nemesis(stage.cluster, gateways)

        def serve_api(server, event):
            if event == "ready":
                server.process.loop.create_task(start_api(server.node, api_address(stage, server.host)))

        async def inject(kind, start_s, seconds):
            await asyncio.sleep(start_s)
            await getattr(nemesis, kind)(rng, seconds)

        async def send(request, delay_s):
            await asyncio.sleep(delay_s)
            with contextlib.suppress(OSError):
                async with asyncio.timeout(rng.choice((0.005, 3, 3, 3))):
                    return await http(rng.choice(addresses), *request)
            return 500, ""

        async def write(number, start_s):
            await asyncio.sleep(start_s)
            write_id = f"{stage.here.wall_ms():012x}7000" + f"8{number:015x}"
            request = ("POST txn", transfer(8**number)) if number % 2 else (f"POST incr/a?by={8**number}", "")
            outcomes[number] = await asyncio.gather(*[send((*request, write_id), rng.random() ** 4) for _ in range(4)])

        stage.cluster.on_event = serve_api
        faults = [inject(kind, 2 * rng.random(), 2 * rng.random()) for kind in rng.sample(FAULTS, 5)]
        await asyncio.gather(*faults, *[write(number, 2 * rng.random()) for number in range(20)])
        world.is_calm = True
        nemesis.heal()
        await asyncio.sleep(1)
        a, b = [int(entry.value or 0) for entry in [await kv.get(key, timeout=20) for key in "ab"]]
        for number, replies in outcomes.items():
            count, statuses = a // 8**number % 8, {status for status, _ in replies}
            assert statuses <= {200, 500, 503}, replies
            assert count in ([1] if 200 in statuses else [0, 1] if 500 in statuses else [0]), replies
            assert b // 8**number % 8 == count * (number % 2)
            assert len({body for status, body in replies if status == 200}) <= 1, replies
        assert a

    run(script, mode, *((4, 3) if mode == "paxos" and seed % 2 else ()))


@rules.catches("G2", "id ignored under faults", "gateway.relay:Relay.call", "if given_id:", "if False:", "paxos", 0)
@pytest.mark.parametrize(("mode", "seed"), [("paxos", 0), ("paxos", 1), ("raft", 2)])
def test_writes_that_are_repeated_anywhere_under_random_faults_take_effect_at_most_once(mode, seed):
    repeat_under_faults(mode, seed)


test_mutant = rules.mutant_test()
