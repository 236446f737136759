"""A transaction's key on a healthy shard stays locked while another of its shards has no quorum."""

import asyncio
import contextlib

import pytest

from paxoskv import OutcomeUnknown, Unavailable
from paxoskv.transactions.attempt import TransactionAttempt
from sim.system.scripted import run

HEALTHY, LOST = 1, 2
TTL_S = 30


def key_on(kv, node, prefix):
    keys = (b"%s%d" % (prefix, number) for number in range(100))
    return next(key for key in keys if kv._router.replicas(key).new == (node,))


@contextlib.contextmanager
def shard_lost_at_commit(stage, monkeypatch):
    commit = TransactionAttempt.commit
    with contextlib.ExitStack() as outage:

        def kill_and_commit(attempt, *arguments):
            monkeypatch.setattr(TransactionAttempt, "commit", commit)
            outage.enter_context(stage.killed(LOST))
            return commit(attempt, *arguments)

        monkeypatch.setattr(TransactionAttempt, "commit", kill_and_commit)
        yield


async def assert_blocked(call):
    with pytest.raises((Unavailable, OutcomeUnknown)):
        await call


def test_losing_the_shard_of_the_smallest_key_blocks_the_other_keys(monkeypatch):
    async def script(stage, kv):
        smallest, other = key_on(kv, LOST, b"a"), key_on(kv, HEALTHY, b"z")
        async with stage.through(HEALTHY) as near:
            with shard_lost_at_commit(stage, monkeypatch):
                await assert_blocked(near.atomic().put(smallest, "new").put(other, "new").commit())
                await assert_blocked(near.get(other))
                await assert_blocked(near.put(other, "later"))
                assert await near.put(key_on(kv, HEALTHY, b"unrelated"), "free")
            assert await near.put(other, "later", timeout=60)

    run(script, nodes=2, replicas=1)


def test_losing_the_shard_of_another_written_key_blocks_the_smallest(monkeypatch):
    async def script(stage, kv):
        smallest, other = key_on(kv, HEALTHY, b"a"), key_on(kv, LOST, b"z")
        async with stage.through(HEALTHY) as near:
            with shard_lost_at_commit(stage, monkeypatch):
                await near.atomic().put(smallest, "new", ttl=TTL_S).put(other, "new").commit()
                assert (await near.get(smallest)).value == b"new"
                await assert_blocked(near.put(smallest, "later"))
                await asyncio.sleep(TTL_S)
                await assert_blocked(near.get(smallest))
                assert await near.put(key_on(kv, HEALTHY, b"unrelated"), "free")
            assert await near.put(smallest, "later", timeout=60)
            assert (await near.get(other)).value == b"new"

    run(script, nodes=2, replicas=1)
