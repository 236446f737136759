"""What the client sends, and refuses to send, as a transaction."""

import asyncio
import itertools

import pytest

import paxoskv
from paxoskv.core import features, operations, transaction
from paxoskv.core.results import Result
from paxoskv.wire import client as wire

CURRENT = (features.RETRYABLE_WRITES,)
ENABLED = (*CURRENT, features.TRANSACTIONS)
DONE = transaction.encode(transaction.Answer([Result(operations.OK, None, 7)]))


def answer_with(node, value, status=operations.OK):
    node.capabilities, node.answer_as = ENABLED, lambda identifier: wire.Answer(identifier, status, value, 0)


async def test_a_transaction_waits_for_a_current_node_to_enable_the_feature(node):
    node.capabilities = CURRENT
    async with paxoskv.connect(node.address, timeout=30) as kv:
        commit = asyncio.create_task(kv.atomic().put("a", "1").commit())
        with pytest.raises(paxoskv.Unavailable, match="not enabled"):
            await kv.snapshot(["a"], timeout=0.05)
        assert node.seen == []
        answer_with(node, DONE)
        node.learn_id(node.cluster_id)
        assert await commit == [(None, 7)]


async def test_a_preferred_node_without_the_feature_is_passed_over(pair):
    older, current = pair
    answer_with(current, DONE)
    async with paxoskv.connect([older.address, current.address], prefer=0, timeout=30) as kv:
        await kv.status()
        assert await kv.atomic().put("a", "1").commit() == [(None, 7)]
    assert older.seen == []


async def test_a_transaction_past_a_limit_is_not_sent(node):
    answer_with(node, DONE)
    async with paxoskv.connect(node.address) as kv:
        endless, large, builder = map(str, itertools.count()), bytes(2**20), kv.atomic()
        refusals = [
            (kv.snapshot(endless), "at most 1,000 keys; split it"),
            (kv.transact(lambda tx: [tx.delete(key) for key in endless]), "at most 1,000 keys; split it"),
            (kv.atomic().put("a", large).put("b", large).commit(), r"at most \d+ bytes, this one \d+; split it"),
            (kv.atomic().get("a").put("b", large + b"!").commit(), "a value has at most"),
            (kv.atomic().get("a").get("b" * 1025).commit(), "a key has 1 to 1024 bytes"),
        ]
        for call, reason in refusals:
            with pytest.raises(paxoskv.OutOfLimits, match=reason):
                await call
        for _ in range(transaction.ACTIONS_MAX):
            builder.get("a")
        with pytest.raises(paxoskv.OutOfLimits, match="10,000 actions"):
            builder.get("a")
    assert node.seen == []


async def test_bad_arguments_are_refused(node):
    async with paxoskv.connect(node.address) as kv:
        for add in (
            lambda builder: builder.check("a"),
            lambda builder: builder.check("a", version=1, value=None),
            lambda builder: builder.check("a", version=-1),
            lambda builder: builder.check("a", exists="yes"),
            lambda builder: builder.put("a", None),
            lambda builder: builder.incr("a", 2**63),
            lambda builder: builder.expire("a", None),
            lambda builder: builder.check_lock("a name"),
            lambda builder: builder.check_lease(kv.lock("a"), "a"),
        ):
            with pytest.raises(paxoskv.BadRequest):
                add(kv.atomic())
        for call in (kv.snapshot("ab"), kv.transact(print, keys="ab"), kv.transact(print, lease=kv.lease())):
            with pytest.raises(paxoskv.BadRequest):
                await call


@pytest.mark.parametrize(("value", "status"), [(None, 0), (b"\xc1", 0), (b"\x91\x90", 0), (DONE, 2)])
async def test_a_malformed_answer_leaves_only_a_write_in_doubt(node, value, status):
    answer_with(node, value, status)
    async with paxoskv.connect(node.address) as kv:
        with pytest.raises(paxoskv.OutcomeUnknown, match="malformed answer"):
            await kv.atomic().delete("a").commit()
        with pytest.raises(paxoskv.ProtocolError, match="malformed answer"):
            await kv.snapshot(["a"])
