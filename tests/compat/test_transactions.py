"""Transactions turn on only without released nodes, and released clients see only a delay."""

import asyncio
import contextlib
import os
import shutil
import time
from unittest import mock

import pytest
import redis
from harness.backups import run
from harness.members import exit_code, growable_cluster, member_command, settled, until_logged
from harness.native import NativeConnection
from harness.waiting import eventually

import paxoskv.sync
from compat.clusters import client_process, new_cluster, wait_until_connected
from compat.release import COMMITS, FOURTH, MODES, SECOND, THIRD, command
from paxoskv.core import errors, features, operations, transaction
from paxoskv.core.retry import WriteIds, as_resend
from paxoskv.tools.local.launcher import LocalCluster, free_base_port, prepare
from paxoskv.wire import client as wire


def upgrade_node(cluster, node):
    assert cluster.stop(node) == 0
    cluster.start(node)
    cluster.wait_ready(node)


def assert_transactions_are_off(cluster, upgraded):
    """Neither the client nor an upgraded node starts one, other writes work, and no peer gets what it cannot decode."""
    with paxoskv.sync.connect(cluster.endpoints, timeout=30) as kv:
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
    for status in wait_until_connected(cluster):
        assert features.TRANSACTIONS not in status["features"]
        assert not any(status.get("transactions", {}).values())
        assert "malformed" not in cluster.nodes[status["node"]].log_path.read_text()


@pytest.mark.parametrize("mode", ["paxos", "raft"])
@pytest.mark.parametrize("commit", [SECOND])
def test_transactions_turn_on_with_the_last_upgrade_and_without_a_restart(release, mode, tmp_path):
    with release.running(new_cluster(tmp_path, mode)) as cluster:
        for node in (1, 2):
            upgrade_node(cluster, node)
            wait_until_connected(cluster)
        assert_transactions_are_off(cluster, (1, 2))
        assert "transactions: off until all members are upgraded (not yet: 3)" in run(cluster, "status").stdout
        with paxoskv.sync.connect(cluster.endpoints[0], timeout=60, discover=False) as kv:
            kv.get("a")
            upgrade_node(cluster, 3)
            kv.atomic().put("a", "1").put("b", "2").commit()
            assert [entry.value for entry in kv.snapshot(["a", "b"])] == [b"1", b"2"]
        assert (
            "features: cluster-map grouped-resends replica-checksums retryable-writes short-accepts staged-moves "
            "take-over "
            "transaction-groups transactions users watch write-digests "
            in " ".join(run(cluster, "status").stdout.split())
        )


@pytest.mark.parametrize("commit", [SECOND])
def test_both_releases_found_a_cluster_together(release, tmp_path):
    cluster, upgraded = new_cluster(tmp_path, "paxos"), (1, 2)
    try:
        for node in cluster.config.nodes:
            if node in upgraded:
                cluster.start(node)
            else:
                release.start_node(cluster, node)
        release.run(command("wait_until_ready", *cluster.endpoints))
        assert_transactions_are_off(cluster, upgraded)
    finally:
        cluster.stop_all()


@pytest.mark.parametrize("commit", [SECOND])
async def test_a_wiped_node_rejoins_a_half_upgraded_cluster_and_a_removal_ends_the_upgrade(release, tmp_path):
    cluster = LocalCluster(prepare(tmp_path, 3, free_base_port(3), "paxos"), ["--rejoin"])
    with release.running(cluster):
        upgrade_node(cluster, 1)
        cluster.kill(2)
        shutil.rmtree(cluster.config.node(2).data)
        cluster.start(2)
        async with paxoskv.connect(cluster.endpoints[0], timeout=60, discover=False) as kv:
            await settled(kv, 1, 3, 4)
            assert features.TRANSACTIONS not in (await kv.status())[0]["features"]
            assert (await member_command(cluster, "remove", "3")).returncode == 0
            assert await exit_code(cluster, 3) == 0
            await kv.atomic().put("a", "1").put("b", "2").commit()


@pytest.mark.parametrize("commit", [SECOND])
async def test_a_released_node_is_not_admitted_once_transactions_are_on(release, tmp_path):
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
    [(commit, mode) for commit in COMMITS for mode in MODES],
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


async def transfer_at_once(endpoints):
    """Add 21 to two keys through every node. The slow function would like a longer hold."""

    async def slow(tx):
        values = [int(await tx.get(key)) for key in "ab"]
        await asyncio.sleep(0.06)
        for key, value in zip("ab", values, strict=True):
            tx.put(key, str(value + 1))

    for endpoint in endpoints:
        async with paxoskv.connect(endpoint, timeout=60, discover=False) as kv:
            await kv.atomic().incr("a").incr("b").commit()
            await asyncio.gather(kv.transact(slow), *[kv.atomic().incr("a").incr("b").commit() for _ in range(5)])


@pytest.mark.parametrize("mode", ["paxos", "raft"])
@pytest.mark.parametrize("commit", [THIRD])
def test_groups_wait_for_the_last_upgrade_and_then_serve_released_clients(release, mode, tmp_path):
    def count_grouped():
        return sum([each["transactions"].get("grouped", 0) for each in wait_until_connected(cluster)])

    with release.running(new_cluster(tmp_path, mode)) as cluster:
        for node in (1, 2):
            upgrade_node(cluster, node)
            wait_until_connected(cluster)
        asyncio.run(transfer_at_once(cluster.endpoints))
        assert count_grouped() == 0
        upgrade_node(cluster, 3)
        eventually(
            lambda: all(features.TRANSACTION_GROUPS in each["features"] for each in wait_until_connected(cluster))
        )
        asyncio.run(transfer_at_once(cluster.endpoints))
        assert (before := count_grouped()) > 0
        with client_process(cluster, release.environment) as old:
            pool, commit = (
                "__import__('concurrent.futures').futures.ThreadPoolExecutor(8)",
                "atomic().incr('a').incr('b').commit()",
            )
            values = old(f"sorted({pool}.map(lambda _, kv=kv: kv.{commit}[1].value, range(40)))")
        assert (values, count_grouped() > before) == (list(range(43, 83)), True)
        assert not any("malformed" in node.log_path.read_text() for node in cluster.nodes.values())


async def resend_through_every_node(cluster):
    """Send eight transactions through all nodes at once, each with one id and marked as resent. Returns the counter."""
    async with contextlib.AsyncExitStack() as stack:
        clients = [
            await stack.enter_async_context(paxoskv.connect(each, timeout=60, discover=False))
            for each in cluster.endpoints
        ]
        source = WriteIds(1)
        ids = [as_resend(source.issue(int(time.time() * 1000))) for _ in range(8)]
        for kv in clients:
            kv._router.write_ids = mock.Mock(issue=mock.Mock(side_effect=ids))
        await asyncio.gather(*[kv.atomic().incr("a").incr("b").commit() for kv in clients for _ in ids])
        return int((await kv.get("b")).value)


@pytest.mark.parametrize("mode", ["paxos", "raft"])
@pytest.mark.parametrize("commit", [FOURTH])
def test_resends_count_once_during_an_upgrade_and_join_groups_after_it(release, mode, tmp_path):
    def has_feature(name):
        return all(name in each["features"] for each in wait_until_connected(cluster))

    with release.running(new_cluster(tmp_path, mode)) as cluster:
        for node in (1, 2, 3):
            eventually(lambda: has_feature(features.TRANSACTION_GROUPS))
            upgrade_node(cluster, node)
            eventually(lambda node=node: has_feature(features.GROUPED_RESENDS) == (node == 3))
            assert asyncio.run(resend_through_every_node(cluster)) == 8 * node
            assert any(each["transactions"]["grouped"] for each in wait_until_connected(cluster)) == (node == 3)
