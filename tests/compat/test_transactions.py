"""Transactions turn on only once all nodes are upgraded, and released clients see only a delay."""

import asyncio
import os
from unittest import mock

import pytest
import redis
from harness.backups import run
from harness.members import exit_code, growable_cluster, settled, until_logged
from harness.native import NativeConnection

import paxoskv.sync
from compat.clusters import new_cluster
from compat.release import FIFTH, MODES, PREVIOUS, SECOND, SIXTH, command
from paxoskv.core import errors, operations, transaction
from paxoskv.wire import client as wire


def assert_transactions_are_off(cluster, upgraded):
    """Neither the client nor an upgraded node starts one, and other writes work."""
    with paxoskv.sync.connect(cluster.endpoints, timeout=3) as kv:
        with pytest.raises(paxoskv.PaxosKVError, match="upgrade") as refused:
            kv.atomic().put("a", "1").put("b", "1").commit()
        assert refused.value.definite
    actions = [transaction.Action(operations.PUT, key, b"1") for key in (b"a", b"b")]
    argument = transaction.encode(transaction.Request(actions))
    request = wire.Request(1, operations.TRANSACTION, b"a", argument, None, 30_000)
    for node in upgraded:
        address = cluster.config.node(node).client
        with NativeConnection(address) as raw:
            raw.socket.sendall(wire.pack_hello() + wire.pack_requests([request]))
            while (frame := raw.receive())[0] != wire.ANSWERS:
                pass
        answer = wire.Answer(*frame[1][0])
        assert answer.status == errors.Unavailable.status
        assert b"transactions are not enabled" in answer.value
        with redis.Redis(*address) as other:
            assert other.mget("a", "b") == [None, None]
            assert other.mset({"c": node, "d": node})


@pytest.mark.parametrize("mode", ["paxos", "raft"])
@pytest.mark.parametrize("commit", [SECOND])
def test_transactions_turn_on_when_the_last_upgraded_node_starts(release, mode, tmp_path):
    with release.running(new_cluster(tmp_path, mode)) as cluster:
        cluster.stop_all()
        cluster.start(1)
        cluster.start(2)
        run(cluster, "put", "served", "v", "--timeout", 60)
        assert_transactions_are_off(cluster, (1, 2))
        assert "transactions: off until all members are upgraded and up" in run(cluster, "status").stdout
        with paxoskv.sync.connect(cluster.endpoints[0], timeout=60, discover=False) as kv:
            kv.get("a")
            cluster.start(3)
            kv.atomic().put("a", "1").put("b", "2").commit()
            assert [entry.value for entry in kv.snapshot(["a", "b"])] == [b"1", b"2"]
        assert (
            "features: checked-reads cluster-map grouped-resends record-repair replica-checksums retryable-writes "
            "script-rights short-accepts staged-moves take-over "
            "transaction-groups transactions users watch write-digests "
            in " ".join(run(cluster, "status").stdout.split())
        )


@pytest.mark.parametrize("commit", [SECOND, FIFTH, SIXTH])
async def test_a_node_that_is_too_old_is_not_admitted(release, tmp_path):
    """The single member would otherwise need its vote."""
    with growable_cluster(tmp_path, 1) as cluster:
        async with paxoskv.connect(cluster.endpoints[0], timeout=60, discover=False) as kv:
            await kv.atomic().put("a", "1").put("b", "2").commit()  # Waits until transactions are on.
            with mock.patch.dict(os.environ, release.environment):
                cluster.join(2)
            assert await exit_code(cluster, 2) != 0
            await until_logged(cluster, 2, "upgrade paxoskv on that node")
            await settled(kv, 1)
            cluster.start(2)
            await settled(kv, 1, 2)


async def keep_locking(kv, stop):
    count = 0
    while not stop.is_set():
        await kv.atomic().incr("hot/a").incr("hot/b").incr("hot/counter").get("hot/plain").get("hot/lock").commit()
        count += 1
    return count


@pytest.mark.parametrize(
    ("commit", "cluster"),
    [(PREVIOUS, mode) for mode in MODES],
    indirect=["cluster"],
)
async def test_a_released_client_gets_right_answers_on_keys_that_transactions_lock(release, cluster):
    stop, added = asyncio.Event(), 0

    async def totals():
        counters = [node["transactions"] for node in await kv.status()]
        return [sum(each[name] for each in counters) for name in ("refused_writes", "locked_reads")]

    async with paxoskv.connect(cluster.endpoints, timeout=60) as kv, asyncio.timeout(300):
        await kv.atomic().put("hot/a", "0").put("hot/b", "0").put("hot/counter", "0").commit()
        before = await totals()
        async with asyncio.TaskGroup() as tasks:
            lockers = [tasks.create_task(keep_locking(kv, stop)) for _ in range(2)]
            while any(old == new for old, new in zip(before, await totals(), strict=True)):
                added += int(await asyncio.to_thread(release.run, command("use_locked_keys", *cluster.endpoints)))
            stop.set()
        count = sum(task.result() for task in lockers)
        found = await kv.snapshot(["hot/a", "hot/b", "hot/counter"])
        assert [int(entry.value) for entry in found] == [count, count, count + added]
