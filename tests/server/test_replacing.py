"""Replacing lost nodes through cluster.toml, under load."""

import asyncio
import shutil
from pathlib import Path

import pytest
from harness.processes import running_cluster

import paxoskv
from paxoskv.local.launcher import LocalCluster
from paxoskv.server import config

WRITERS = 4


async def all_vote(cluster: LocalCluster) -> None:
    """Wait until every node votes, and every other one knows it."""
    async with paxoskv.connect(cluster.endpoints) as kv:
        while True:
            nodes = await kv.status()
            if all(node["up"] and all(peer["votes"] for peer in node["peers"].values()) for node in nodes):
                return
            await asyncio.sleep(0.05)


async def replace(cluster: LocalCluster, number: int) -> int:
    """Delete a node's disk, edit the file and restart the other nodes one at a time."""
    await all_vote(cluster)
    cluster.kill(number)
    del cluster.nodes[number]
    shutil.rmtree(cluster.config.node(number).data)
    path, epoch, new = cluster.config.path, cluster.config.epoch, max(cluster.config.nodes) + 1
    text = path.read_text().replace(f"epoch = {epoch}", f"epoch = {epoch + 1}")
    path.write_text(text.replace(f"id = {number}\n", f"id = {new}\n").replace(f'"node-{number}"', f'"node-{new}"'))
    cluster.config = config.load(path)
    for other in list(cluster.nodes):
        assert await asyncio.to_thread(cluster.stop, other) == 0
        cluster.start(other)
        await asyncio.to_thread(cluster.wait_ready, other)
    cluster.start(new)
    await asyncio.to_thread(cluster.wait_ready, new)
    await all_vote(cluster)
    return new


@pytest.mark.parametrize("mode", ["paxos", "raft"])
@pytest.mark.slow
async def test_no_data_is_lost_when_all_disks_are_replaced_in_turn(tmp_path: Path, mode: str) -> None:
    with running_cluster(tmp_path / "data", mode=mode) as cluster:
        stopping = False
        added = dict.fromkeys(range(WRITERS), 0)
        doubtful = dict.fromkeys(range(WRITERS), 0)

        async def write(kv: paxoskv.Client, writer: int) -> None:
            while not stopping:
                try:
                    await kv.incr(b"counter-%d" % writer)
                    added[writer] += 1
                except paxoskv.PaxosKVError as error:
                    doubtful[writer] += not error.definite
                    await asyncio.sleep(0.01)

        async with paxoskv.connect(cluster.endpoints) as kv:
            await asyncio.gather(*[kv.put(b"key-%d" % n, b"%d" % n) for n in range(1000)])
            await asyncio.gather(*[kv.delete(b"key-%d" % n) for n in range(0, 1000, 3)])
            [cluster_id] = {node["cluster_id"] for node in await kv.status()}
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


async def test_a_node_refuses_an_older_epoch(tmp_path: Path) -> None:
    """Node 1 and a surviving node 3 could otherwise form a second majority."""
    with running_cluster(tmp_path / "data") as cluster:
        old = cluster.config.path.read_text()
        await replace(cluster, 3)
        cluster.stop(1)
        cluster.config.path.write_text(old)
        cluster.start(1)
        with pytest.raises(
            paxoskv.ConfigurationError, match=r"was used with epoch 2, and its cluster\.toml has epoch 1"
        ):
            cluster.wait_ready(1)
