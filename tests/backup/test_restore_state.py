"""What nodes know about a restore, in virtual time."""

import asyncio

import pytest
from sim.system.scripted import run

from paxoskv.backup.abandon import abandon_restore
from paxoskv.client.requests.rpc import call
from paxoskv.wire import backup as wire

DIGEST = b"d" * 32
SHAPES = pytest.mark.parametrize("shape", [{"mode": "paxos", "nodes": 4, "replicas": 3}, {"mode": "raft"}], ids=str)


def known(stage):
    return [server.node.restore.unfinished for server in stage.cluster.servers if server.node]


@SHAPES
def test_every_node_learns_of_an_unfinished_restore_and_of_its_end(shape):
    async def script(stage, kv):
        assert not any(known(stage))
        await call(kv, wire.BEGIN_RESTORE, wire.BeginRestore(DIGEST, 2**50, 1, 1), int, node=2)
        assert known(stage)[1].digest == DIGEST
        await asyncio.sleep(3)
        with stage.killed(2, 3):
            await asyncio.sleep(10)
            assert all(known(stage))
        await asyncio.sleep(5)
        assert [each.digest for each in known(stage)] == [DIGEST] * len(stage.cluster.servers)
        await call(kv, wire.SAVE_PROGRESS, wire.RestoreProgress(DIGEST, 0, True), int, node=1)
        assert known(stage)[0] is None
        await asyncio.sleep(3)
        assert not any(known(stage))

    run(script, **shape)


@SHAPES
def test_no_node_reports_a_restore_once_the_call_that_ends_it_returns(shape):
    async def script(stage, kv):
        for step in range(12):  # Ends it at different phases of the polls.
            await call(kv, wire.BEGIN_RESTORE, wire.BeginRestore(DIGEST, 2**50, 1, 1), int, node=1)
            for node in (2, 3):
                await call(kv, wire.SAVE_PROGRESS, wire.RestoreProgress(DIGEST), int, node=node)
            await asyncio.sleep(step * 0.23)
            assert all(known(stage)[:3])
            if step % 4 == 3:
                await abandon_restore(kv, print)
            else:
                await call(kv, wire.SAVE_PROGRESS, wire.RestoreProgress(DIGEST, 0, True), int, node=1)
            assert not any(known(stage))

    run(script, **shape)


@SHAPES
def test_polling_stores_nothing_with_or_without_a_quorum(shape):
    async def script(stage, kv):
        before = [node["cached_keys"] for node in await kv.status()]
        with stage.killed(2, 3):
            await asyncio.sleep(15)
        await asyncio.sleep(5)
        assert [node["cached_keys"] for node in await kv.status()] == before

    run(script, **shape)
