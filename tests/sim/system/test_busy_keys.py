"""Transactions that queue for the same keys, while callers and nodes fail."""

import asyncio
import contextlib
import random

import pytest
from harness.rules import Rules

from paxoskv.core.errors import OutOfLimits
from paxoskv.core.transaction import HOLD_MS_MAX
from sim.system.scripted import run

COORDINATOR = "transactions.coordinator:Coordinator."
rules = Rules()
catches = rules.catches


async def issue_invoice(kv, order):
    """The tutorial's function, which names a key after the counter that it has read. Returns its number of runs."""
    runs = []

    def issue(tx):
        runs.append(number := int(tx.get("last-invoice") or 0) + 1)
        tx.put("last-invoice", str(number))
        tx.put(f"invoices/{number}", order)
        tx.delete(order)

    await kv.transact(issue, keys=[order, "last-invoice"], timeout=60)
    return len(runs)


@catches("X17", "derived_key_loses_its_place", COORDINATOR + "begin", ", hold.member.number", "", "paxos", [1], 2)
@pytest.mark.parametrize(("mode", "nodes", "runs"), [("paxos", [1], 2), ("raft", [1], 2), ("paxos", [1, 2, 3], 4)])
def test_a_commit_with_a_derived_key_keeps_the_place_of_its_hold(mode, nodes, runs):
    async def script(stage, kv):
        async with contextlib.AsyncExitStack() as stack:
            clients = [await stack.enter_async_context(stage.through(node)) for node in nodes]
            calls = [issue_invoice(clients[number % len(nodes)], f"orders/{number}") for number in range(24)]
            assert sum(await asyncio.gather(*calls)) <= runs * len(calls)
        assert len({entry.value async for entry in kv.scan("invoices/")}) == len(calls)

    run(script, mode)


@catches("X17", "holds_add_up", COORDINATOR + "_hold", "caller.record_hold(scheduler.now)", "pass", "paxos", "pause")
@catches("X17", "lost_caller_locks", COORDINATOR + "_has_lost_caller", "caller is not None", "False", "paxos", "kill")
@pytest.mark.parametrize("fault", ["kill", "pause"])
@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_the_queued_holds_of_a_failed_client_delay_others_by_at_most_the_longest_hold(mode, fault):
    async def script(stage, kv):
        async def main(loop):
            async with stage.connect() as doomed:
                await asyncio.gather(*[issue_invoice(doomed, f"orders/{number}") for number in range(100)])

        loop = stage.world.start_process(stage.world.add_host("doomed"), main)
        await stage.until(lambda: any(each.node.driver.transactions.in_flight > 80 for each in stage.cluster.servers))
        loop.kill() if fault == "kill" else loop.pause(100)
        began = stage.now
        await issue_invoice(kv, "orders/other")
        assert stage.now - began < (HOLD_MS_MAX / 1000 if fault == "pause" else 0) + 0.15

    run(script, mode)


@catches("X17", "input_ignored", "transactions.caller:Caller.record_input", "self.holds_end_at = math.inf", "pass")
def test_a_client_that_keeps_sending_keeps_getting_holds():
    async def script(stage, kv):
        await issue_invoice(kv, "orders/first")
        await asyncio.sleep(1)
        assert await asyncio.gather(*[issue_invoice(kv, f"orders/{number}") for number in range(5)]) == [1] * 5

    run(script)


@catches("X17", "refusal_keeps_hold", "client.transactions.transact:Transact._finish", "release_hold(hold)", "pass")
def test_a_commit_that_is_refused_ends_its_hold():
    async def script(stage, kv):
        with pytest.raises(OutOfLimits):
            await kv.transact(lambda tx: tx.put("derived", bytes(1 << 21)), keys=["a", "b"])
        await asyncio.sleep(0.005)
        assert not stage.server(1).node.driver.transactions._coordinator._holds

    run(script)


def test_a_short_pause_does_not_copy_a_long_queue_of_holds_to_another_node():
    async def script(stage, kv):
        calls = []
        async with stage.connect(on_call=calls.append) as client:
            asyncio.get_running_loop().call_later(0.45, stage.server(1).process.loop.pause, 0.15)
            await asyncio.gather(*[issue_invoice(client, f"orders/{number}") for number in range(80)])
        assert sum([call.attempts - 1 for call in calls]) < 8

    run(script)


def test_a_transaction_is_not_hedged_to_a_node_that_needs_the_same_slow_replica():
    async def script(stage, kv):
        calls = []
        async with stage.connect(on_call=calls.append) as client:
            with stage.killed(1):
                await asyncio.sleep(0.1)
                drive = stage.server(3).drive
                drive.hung_until = dict.fromkeys(drive.hung_until, stage.now + 0.8)
                await client.atomic().incr("a").incr("b").commit()
        assert [call.attempts for call in calls] == [1]

    run(script)


def count_transfers_after_a_pause(mode, retry_writes):
    ended_at = []

    async def script(stage, kv):
        rng, resumes_at = random.Random(0), stage.now + 0.8

        async def transfer(client):
            while stage.now < resumes_at + 0.8:
                await asyncio.sleep(rng.uniform(0, 0.3))
                source, target = rng.sample("0123456789", 2)
                await client.atomic().incr(source, -1).incr(target).commit()
                ended_at.append(stage.now - resumes_at)

        async def pause():
            await asyncio.sleep(resumes_at - 0.5 - stage.now)
            busiest = max(stage.cluster.servers, key=lambda each: each.node.driver.transactions.counters["commits"])
            busiest.process.loop.pause(0.5)

        async with contextlib.AsyncExitStack() as stack:
            clients = [await stack.enter_async_context(stage.connect(retry_writes=retry_writes)) for _ in range(12)]
            await asyncio.gather(pause(), *map(transfer, clients * 8))

    run(script, mode)
    return sum([0 < time < 0.8 for time in ended_at])


@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_hot_transactions_recover_from_a_pause_about_as_fast_as_without_resends(mode):
    assert count_transfers_after_a_pause(mode, True) > 0.8 * count_transfers_after_a_pause(mode, False)


test_each_mutant_is_caught = rules.mutant_test()
