"""HTTP callers wait for a lock in the queue of the Python clients, and the gateway then leaves it to them (G4)."""

import asyncio
import contextlib

import pytest
from harness.rules import Rules

from paxoskv.sim.system import disk
from sim.system.gateways import acquire, client_of, commit, first_node, http, reset_connections, start_gateway
from sim.system.scripted import run

MODES = pytest.mark.parametrize("mode", ["paxos", "raft"])
rules = Rules()


@MODES
def test_http_and_python_waiters_are_served_in_the_order_of_arrival(mode):
    async def script(stage, kv):
        gateways, served = [await start_gateway(stage), await start_gateway(stage)], []

        async def wait(number):
            if number % 3 == 1:
                async with kv.lock("lock", timeout=10) as lock:
                    served.append((number, lock.token))
            else:
                grant = await acquire(gateways[number % 2])
                served.append((number, int(grant["token"])))
                assert await commit(gateways[0], grant["release"]) == 200

        async with asyncio.TaskGroup() as waiters, kv.lock("lock"):
            for number in range(8):
                waiters.create_task(wait(number))
                await asyncio.sleep(0.05)
        numbers, tokens = map(list, zip(*served, strict=True))
        assert (numbers, tokens) == (list(range(8)), sorted(set(tokens)))

    run(script, mode)


@rules.catches(
    "G4",
    "a wait outlives its caller",
    "client.locks.lock:Lock._take_key",
    "await asyncio.wait([acquisition.end()], timeout=_CLEANUP_S)",
    "pass",
)
def test_a_waiter_that_disconnects_gives_up_its_place():
    async def script(stage, kv):
        gateway, waiters = await start_gateway(stage), []
        async with kv.lock("lock"):
            for _ in range(3):
                waiters.append(asyncio.create_task(acquire(gateway)))
                await asyncio.sleep(0.05)
            waiters[0].cancel()
            waiters[1].cancel()
            await asyncio.sleep(0.05)
        released_at = stage.now
        grant = await waiters[2]
        assert stage.now - released_at < 0.05
        assert await commit(gateway, grant["release"]) == 200
        await asyncio.sleep(0.5)
        assert (await kv.get("lock")).value is None

    run(script)


def test_a_waiter_that_disconnects_during_the_write_leaves_the_lock_free():
    async def script(stage, kv):
        gateway = await start_gateway(stage)
        for delay_ms in range(1, 9):
            # A grant that crosses the disconnect on the network is lost like any reply, and only its TTL ends it.
            for server in stage.cluster.servers:
                server.drive.hung_until[disk.JOURNAL] = stage.now + 0.006
            waiter = asyncio.create_task(acquire(gateway))
            await asyncio.sleep(delay_ms / 2000)
            assert waiter.cancel()
            await asyncio.sleep(0.1)
            assert (await kv.get("lock")).value is None, delay_ms

    run(script)


@rules.catches(
    "G4",
    "the gateway renews",
    "client.internals:acquire_for_caller",
    "(await lock._take_key(hands_over=True)).hand_over()",
    "(held := await lock._take_key(hands_over=True)).hold(bool) or (held.token, held._value, 1)",
    "paxos",
)
@MODES
def test_a_holder_keeps_its_lock_while_it_renews_and_is_fenced_a_ttl_after_it_freezes(mode):
    async def script(stage, kv):
        gateway = await start_gateway(stage)
        grant = await acquire(gateway, "?ttl=1")
        rival = asyncio.create_task(acquire(gateway, "?wait=4"))
        for _ in range(3):
            await asyncio.sleep(0.5)
            frozen_at = stage.now
            assert await commit(gateway, grant["renew"]) == 200
        assert int((await rival)["token"]) > int(grant["token"])
        assert grant["valid_for"] < 1 <= stage.now - frozen_at < 1.5
        fenced_write = [grant["check"], {"op": "put", "key": "data", "value": "stale"}]
        for actions in (fenced_write, grant["renew"], grant["release"]):
            assert await commit(gateway, actions) == 409

    run(script, mode)


@rules.catches(
    "G4",
    "a value in doubt is written again",
    "client.locks.acquisition:Acquisition._try_write",
    "self._new_value(label_of(self._value))",
    "self._value",
)
def test_a_delayed_write_does_not_bring_back_the_value_of_a_holder():
    async def script(stage, kv):
        gateway, network = await start_gateway(stage), stage.world.network
        client, node = client_of(gateway), first_node(gateway, "lock")
        put, values = client.put, []

        async def put_late(*arguments, **options):
            """One copy reaches its node after 3 s, when the call has given up. The hedges are lost."""
            client.put = put
            network.slow[gateway.host.address, stage.host(node).address] = 3
            with contextlib.ExitStack() as stack:
                for other in {1, 2, 3} - {node}:
                    stack.enter_context(stage.cut_link(gateway.host, other))
                    stack.callback(reset_connections, stage, gateway.host, other)
                return await put(*arguments, **options)

        async def record_values():
            async for event in kv.watch("lock"):
                values.append(event.value and event.value.decode())  # noqa: PERF401

        client.put, recorder = put_late, asyncio.create_task(record_values())
        grant = await acquire(gateway, "?ttl=3")
        await asyncio.sleep(0.1)
        assert await commit(gateway, grant["release"]) == 200
        await asyncio.sleep(3)
        recorder.cancel()
        held, late = filter(None, values)
        assert held == grant["check"]["value"] != late
        assert (await http(gateway.api_address, "GET kv/lock"))[0] == 404

    run(script)


test_mutant = rules.mutant_test()
