"""`transact` reads a few keys of different shards itself, and its function must still see one state (X9)."""

import asyncio

import pytest
from harness.mutants import Mutant, planted

from sim.system.scripted import run
from sim.system.test_lost_shard import key_on

TOTAL = 100


def audit_during_transfers():
    async def script(stage, kv):
        keys = key_on(kv, 1, b"a"), key_on(kv, 2, b"z")
        await kv.put_many(zip(keys, (str(TOTAL), "0"), strict=True))
        totals = []

        async def transfer():
            for _ in range(150):
                await kv.atomic().incr(keys[0], -1).incr(keys[1], 1).commit()

        transfers = asyncio.create_task(transfer())
        while not transfers.done():
            kv._router.held_at.clear()
            await kv.transact(lambda tx: totals.append(sum([int(tx.get(key)) for key in keys])), keys=keys)
        await transfers
        assert set(totals) == {TOTAL}, "a function saw half a transfer"

    run(script, nodes=2, replicas=1)


def test_a_function_never_sees_half_a_transfer():
    audit_during_transfers()


def test_one_pass_is_caught():
    where = "paxoskv.client.transactions.transact:Transact._read_twice"
    mutant = Mutant("the passes are not compared", "X9", where, "second[key].version == entry.version", "True")
    with planted(mutant), pytest.raises(AssertionError, match="half a transfer"):
        audit_during_transfers()


@pytest.mark.parametrize(("is_present", "calls"), [(True, ["get"] * 4), (False, ["get", "get", "transaction"])])
def test_only_an_absent_key_needs_a_nodes_snapshot(is_present, calls):
    async def script(stage, kv):
        keys, made = (key_on(kv, 1, b"a"), key_on(kv, 2, b"z")), []
        await kv.put_many(dict.fromkeys(keys[: 1 + is_present], "1"))
        kv._on_call = lambda call: made.append(call.operation)
        assert await kv.transact(lambda tx: tx.get(keys[1]), keys=keys) == (b"1" if is_present else None)
        assert made == calls
        made.clear()
        await kv.transact(lambda tx: None, keys=keys)
        assert made == (calls if is_present else ["transaction"]), "keys that have just been held go to a node"

    run(script, nodes=2, replicas=1)
