"""The client decides once for each frame, and reports its settled ids with the next one (R8, R16)."""

import asyncio
import os
from unittest import mock

import pytest
from harness.rules import Rules

import paxoskv
from paxoskv.client.nodes.connection import Connection
from paxoskv.core.result_table import ResultTable
from paxoskv.core.retry import as_resend
from paxoskv.paxos.register import table_of
from sim.system.scripted import run

KEYS = [b"key/%d" % number for number in range(8)]
LANE, REQUEST = "client.requests.first_attempt:Lane.", "client.requests.retry:RetryingRequest."
rules = Rules()
catches = rules.catches


def count_results(stage, mode="paxos", node=1):
    engine = stage.server(node).node.driver.engine
    if mode == "raft":
        return sum([len(table.results) for table in engine.machine.retries._tables.values()])
    records = [record for key, record in engine.records.resident.items() if key in KEYS]
    return sum([len(ResultTable(table_of(record.register)).results) for record in records])


async def increment(kv, keys=KEYS):
    await asyncio.gather(*[kv.incr(key) for key in keys])


@catches(
    "R16",
    "idle_client_keeps_ids",
    "client.nodes.connection:Connection._send_report",
    "not self._requests",
    "0",
    "paxos",
)
@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_clients_that_take_turns_leave_one_result_for_each_key(mode):
    async def script(stage, kv):
        before = count_results(stage, mode)
        async with stage.connect() as second, stage.connect() as third:
            for client in (kv, second, third, kv):
                await increment(client)
                await asyncio.sleep(0.2)
        assert count_results(stage, mode) - before == len(KEYS)

    run(script, mode)


def test_a_lone_writer_acknowledges_its_results_without_an_extra_packet(monkeypatch):
    monkeypatch.setattr(Connection, "_send_report", lambda _: pytest.fail("a report was sent alone"))

    async def script(stage, kv):
        for key in KEYS * 3:
            await kv.incr(key)
        await asyncio.sleep(0.1)
        assert count_results(stage) == len(KEYS)

    run(script)


@catches("R8", "resent_id_settled", REQUEST + "_may_settle", "self._copies.may_acknowledge", "True", "paxos")
@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_a_write_whose_hedge_is_still_in_flight_is_not_settled(mode):
    async def script(stage, kv):
        late, submit = [], Connection.submit

        def delay_resends(connection, *request):
            if request[-1] != as_resend(request[-1]):
                return submit(connection, *request)
            late.append((connection, *request))
            return connection.next_id()

        with mock.patch.object(Connection, "submit", delay_resends):
            with stage.paused(1, 2, 3):
                call = asyncio.create_task(kv.incr("counter"))
                await stage.until(lambda: late)
            await call
        await asyncio.sleep(0.1)
        await kv.incr("counter")
        submit(*late[0])
        await asyncio.sleep(0.5)
        assert (await kv.get("counter")).value == b"2"

    run(script, mode)


def test_the_ids_that_a_frozen_node_has_not_acknowledged_fail_no_resend():
    async def script(stage, kv):
        await increment(kv, KEYS[:1] * 256)
        with stage.paused(1):
            await increment(kv, KEYS[:1] * 256)
        assert (await kv.get(KEYS[0])).value == b"512"

    run(script)


def test_the_calls_of_a_frame_are_routed_together():
    async def script(stage, kv):
        with mock.patch.object(kv._router, "pick_ready", wraps=kv._router.pick_ready) as pick:
            await increment(kv, KEYS * 10)
        assert pick.call_count == 2

    run(script)


@catches("lane", "first_answer_sampled", "client.requests.first_attempt:complete_answers", "not each.is_large", "True")
def test_a_large_write_does_not_hide_the_latency_of_the_small_ones_in_its_frame():
    async def script(stage, kv):
        for _ in range(10):
            await asyncio.gather(kv.put("large", bytes(5000)), *[kv.incr(key) for key in KEYS])
        assert kv._router.hedging.fastest_s > 0

    run(script)


@catches("lane", "shared_timeout", LANE + "is_open", "timeout == self.timeout", "True")
def test_each_call_of_a_frame_keeps_its_own_timeout():
    async def script(stage, kv):
        with stage.paused(1, 2, 3):
            calls = [asyncio.create_task(kv.get("key", timeout=timeout)) for timeout in (1, 1, 3, 1)]
            await asyncio.sleep(1.5)
            assert [call.done() for call in calls] == [True, True, False, True]
        await asyncio.gather(*calls, return_exceptions=True)

    run(script)


@catches(
    "lane", "no_fork_check", "client.requests.first_attempt:FirstAttempts.send", "os.getpid()", "self.router.process"
)
def test_a_child_that_runs_its_parents_loop_sends_nothing():
    async def script(stage, kv):
        await increment(kv)
        with pytest.raises(paxoskv.OutOfLimits):
            await kv.put("", "a call that opens a lane and sends nothing")
        with mock.patch.object(os, "getpid", return_value=os.getpid() + 1):
            [error] = await asyncio.gather(kv.put("child", "v"), return_exceptions=True)
        assert isinstance(error, paxoskv.ClientClosed)
        assert (await kv.get("child")).value is None

    run(script)


@catches("R1", "child_flushes", "client.nodes.connection:Connection.flush", "os.getpid()", "self._process")
def test_a_child_does_not_send_the_frame_that_its_parent_was_filling():
    async def script(stage, kv):
        call = asyncio.create_task(kv.incr("counter"))
        await asyncio.sleep(0)
        with mock.patch.object(os, "getpid", return_value=os.getpid() + 1):
            [error] = await asyncio.gather(call, return_exceptions=True)
        assert isinstance(error, paxoskv.OutcomeUnknown)
        assert (await kv.get("counter")).value is None

    run(script)


@catches("R1", "child_reconnects", REQUEST + "_send", "os.getpid()", "router.process")
def test_a_child_does_not_send_a_write_that_was_waiting_for_a_connection():
    async def script(stage, kv):
        for link in kv._router.links:
            link.connection.close()
        await asyncio.sleep(0.001)
        call = asyncio.create_task(kv.incr("counter"))
        await asyncio.sleep(0.001)
        with mock.patch.object(os, "getpid", return_value=os.getpid() + 1):
            [error] = await asyncio.gather(call, return_exceptions=True)
        assert isinstance(error, paxoskv.OutcomeUnknown)
        async with stage.connect() as other:
            assert (await other.get("counter")).value is None

    run(script)


test_each_mutant_is_caught = rules.mutant_test()
