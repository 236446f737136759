"""Replacing and adding nodes through cluster.toml, on real processes: docs/guides/replace-a-node.md."""

import asyncio
import shutil

import pytest
from harness.members import edit_members, growable_cluster, read_keys, restart, settled, until_logged, write_keys

import paxoskv

WRITERS = 4


async def replace(cluster, number):
    """Delete a node's disk, edit the file, restart the other nodes one at a time, and start the new one."""
    cluster.kill(number)
    shutil.rmtree(cluster.nodes.pop(number).config.data)
    [new] = edit_members(cluster, replacing=[number])
    for other in [*cluster.nodes, new]:
        await restart(cluster, other)
    async with paxoskv.connect(cluster.endpoints) as kv:
        await settled(kv, *sorted(cluster.nodes))


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["paxos", "raft"])
async def test_no_data_is_lost_when_all_disks_are_replaced_in_turn(tmp_path, mode):
    with growable_cluster(tmp_path, 3, mode) as cluster:
        stopping = False
        added = dict.fromkeys(range(WRITERS), 0)
        doubtful = dict.fromkeys(range(WRITERS), 0)

        async def write(kv, writer):
            while not stopping:
                try:
                    await kv.incr(b"counter-%d" % writer)
                    added[writer] += 1
                except paxoskv.PaxosKVError as error:
                    doubtful[writer] += not error.definite
                await asyncio.sleep(0.01)

        async with paxoskv.connect(cluster.endpoints, timeout=30) as kv:
            await settled(kv, 1, 2, 3)
            await asyncio.gather(*[kv.put(b"key-%d" % n, b"%d" % n) for n in range(1000)])
            await asyncio.gather(*[kv.delete(b"key-%d" % n) for n in range(0, 1000, 3)])
            [cluster_id] = {node["cluster_id"] for node in await kv.status()} - {None}
            writers = [asyncio.create_task(write(kv, writer)) for writer in added]
            for number in (1, 2, 3):
                await replace(cluster, number)
            stopping = True
            await asyncio.gather(*writers)
            assert set(cluster.nodes) == {4, 5, 6}
            # `kv` may still be waiting to reconnect to the newest node, and would report it as down.
            async with paxoskv.connect(cluster.endpoints) as fresh:
                assert [node["cluster_id"] for node in await fresh.status()] == [cluster_id] * 3
            found = [key async for key, _, _ in kv.scan(b"key-")]
            assert sorted(found) == sorted(b"key-%d" % n for n in range(1000) if n % 3)
            for writer, acknowledged in added.items():
                value, _ = await kv.get(b"counter-%d" % writer)
                assert value is not None
                assert 0 < acknowledged <= int(value) <= acknowledged + doubtful[writer]


@pytest.mark.extended
async def test_the_new_node_may_start_first_and_one_edited_member_starts_the_move(tmp_path):
    with growable_cluster(tmp_path, 3, "paxos") as cluster:
        old_file = cluster.config.path.read_text()
        async with paxoskv.connect(cluster.endpoints) as kv:
            await settled(kv, 1, 2, 3)
            expected = await write_keys(kv)
            cluster.kill(3)
            edit_members(cluster, replacing=[3])
            cluster.start(4)
            await until_logged(cluster, 4, "node 4 is not a member yet")
            assert await read_keys(kv) == expected
            await restart(cluster, 1)
            await settled(kv, 1, 2, 4)
            assert "differ from the cluster's" not in cluster.nodes[4].log_path.read_text()
            cluster.kill(1)
            assert await read_keys(kv) == expected
        cluster.config.path.write_text(old_file)
        with pytest.raises(paxoskv.ConfigurationError, match=r"used with epoch 2, and its cluster\.toml has epoch 1"):
            await restart(cluster, 1)


@pytest.mark.slow
async def test_an_edit_whose_new_node_never_starts_changes_nothing_and_can_be_undone(tmp_path):
    with growable_cluster(tmp_path, 3, "raft") as cluster:
        old_file = cluster.config.path.read_text()
        async with paxoskv.connect(cluster.endpoints) as kv:
            await settled(kv, 1, 2, 3)
            expected = await write_keys(kv)
            edit_members(cluster, adding=1)
            for number in (1, 2):
                await restart(cluster, number)
                await until_logged(cluster, number, "the new node 4 is not running yet")
            cluster.kill(3)
            assert await read_keys(kv) == expected
            cluster.config.path.write_text(old_file)
            await restart(cluster, 1)
            assert (await settled(kv, 1, 2)).epoch == 0
            assert await read_keys(kv) == expected
