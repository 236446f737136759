"""Processes that are restored from one memory snapshot do not take each other's writes for their own."""

import asyncio
import contextlib
import random
from unittest import mock

import pytest
from harness.rules import Rules

from paxoskv.client.nodes.connection import Connection
from paxoskv.sim.system import borrower
from paxoskv.wire.net.machine import Machine
from sim.system.scripted import run

LANE, REQUEST = "client.requests.first_attempt:Lane.", "client.requests.retry:RetryingRequest."
rules = Rules()
catches = rules.catches


async def restore(stage, kv, path):
    """Give a connected client the snapshot's counter, and return its function that increments "n"."""
    await kv.get("n")
    caller, ids = kv, kv._router.write_ids
    if path == "lent":
        uninterrupted = mock.Mock(wraps=random.Random(0), random=lambda: 1.0)
        caller = borrower.Borrower(stage.world, kv, uninterrupted)
        await caller.get("n")
        [ids] = caller._ids
    ids._serial = 1
    if path.endswith("transaction"):
        # A large transaction starts as a RetryingRequest.
        return lambda: kv.atomic().incr("n").put("other", bytes(5000 if "large" in path else 1)).commit()
    return lambda: caller.incr("n")


@catches("R1", "lane_keeps_counter", LANE + "__init__", "self._ids.renew()", "pass", "paxos", "key")
@catches("R1", "borrower_keeps_counter", LANE + "__init__", "self._ids.renew()", "pass", "paxos", "lent")
@catches("R1", "transaction_keeps_counter", LANE + "__init__", "self._ids.renew()", "pass", "paxos", "transaction")
@catches(
    "R1", "request_keeps_counter", REQUEST + "_next_copy", "write_ids.renew()", "pass", "paxos", "large transaction"
)
@pytest.mark.parametrize("path", ["key", "lent", "transaction", "large transaction"])
@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_each_copys_writes_count_before_and_after_it_notices_its_dead_connections(mode, path):
    async def script(stage, kv):
        async with contextlib.AsyncExitStack() as stack:
            clients = [await stack.enter_async_context(stage.connect()) for _ in range(2)]
            increments = [await restore(stage, client, path) for client in clients]
            stage.forget_connections()
            for count in (2, 4):
                # The copies write in the same millisecond, as a scheduled job would.
                with mock.patch.object(Connection, "time_ms", return_value=stage.host(1).wall_ms()):
                    await asyncio.gather(*[increment() for increment in increments])
                assert int((await clients[0].get("n")).value) == count

    run(script, mode)


@catches("R1", "state_in_memory", "wire.net.machine:Machine.byte_source", "self.rng is Machine.rng", "False")
def test_a_real_machines_random_bytes_do_not_follow_from_the_memory_of_the_process():
    assert Machine().byte_source(1)(10) != Machine().byte_source(1)(10)


test_each_mutant_is_caught = rules.mutant_test()
