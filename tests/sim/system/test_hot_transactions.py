"""`transact` on contended keys, with real nodes and clients in virtual time."""

import asyncio
import contextlib

import pytest

import paxoskv
from paxoskv.core.transaction import HOLD_MS_MAX

from .scripted import run

MODES = pytest.mark.parametrize("mode", ["paxos", "raft"])


def buy(kv, order, keys):
    """Take one item from the stock. With `order`, also write that key."""

    async def take(tx):
        tx.put("stock", str(int(await tx.get("stock")) - 1))
        if order and await tx.get(order) is None:
            tx.put(order, "1")

    return kv.transact(take, keys=["stock", order or "stock"] if keys else (), timeout=30)


@MODES
@pytest.mark.parametrize("names_keys", [True, False], ids=["keys", "no keys"])
@pytest.mark.parametrize("prefix", ["", "order/", "ticket/"], ids=["one key", "smaller key", "larger key"])
def test_a_burst_on_one_key_takes_no_longer_than_the_same_calls_in_sequence(mode, prefix, names_keys):
    async def script(stage, kv):
        await kv.put("stock", "300")
        began = stage.now
        for number in range(150):
            await buy(kv, prefix and f"{prefix}{number}", names_keys)
        sequence_s, began = stage.now - began, stage.now
        await asyncio.gather(*[buy(kv, prefix and f"{prefix}{number}", names_keys) for number in range(150, 300)])
        assert stage.now - began <= sequence_s
        assert (await kv.get("stock")).value == b"0"

    run(script, mode)
