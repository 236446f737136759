"""Empty disks must not vote, and clients must not take a rebuilt cluster for the old one. See also test_lost_votes."""

import asyncio

import pytest

from paxoskv.core.errors import BadRequest, NotReached, Unavailable
from paxoskv.server.monitoring.survey import assess
from paxoskv.sim.system.world import new_client
from sim.system.scripted import run

pytestmark = pytest.mark.parametrize("mode", ["paxos", "raft"])


def erase_disks(stage, *nodes):
    for node in nodes:
        stage.server(node).drive.files.clear()
        stage.server(node).drive.discard_database()


async def refused_nodes(stage):
    async with stage.connect() as kv:
        return [each.node for each in assess(await kv.status()).findings if each.kind == "node-refused"]


def test_two_empty_disks_of_three_do_not_form_a_new_cluster(mode):
    """This happens when volumes fail to mount after a power cut."""

    async def script(stage, kv):
        await kv.put("k", "v")
        await stage.stop(1, 2, 3)
        erase_disks(stage, 2, 3)
        await stage.start(1, 2, 3)
        async with stage.connect() as fresh:
            with pytest.raises(Unavailable):
                await fresh.get("k", timeout=2.0)
            assert [node["joining"] for node in await fresh.status()] == [False, True, True]
        assert "node 2 has a different disk from the one this cluster knows" in stage.log(1)

    run(script, mode)


def test_a_node_with_an_empty_disk_reports_refused_until_its_disk_is_back(mode):
    async def script(stage, kv):
        await stage.stop(3)
        disk, earlier = stage.server(3).drive.take_image(), stage.log(3)
        erase_disks(stage, 3)
        await stage.start(3)
        assert await refused_nodes(stage) == [3]
        await stage.stop(3)
        log = stage.log(3).removeprefix(earlier)
        assert "event=refused" in log
        assert "scale.md" in log
        assert "event=ready" not in log

        stage.server(3).drive.restore(disk)
        await stage.start(3)
        assert "event=ready" in stage.log(3).removeprefix(earlier)
        await asyncio.sleep(1)
        assert await refused_nodes(stage) == []

    run(script, mode)


def test_a_cluster_forms_although_two_nodes_cannot_reach_each_other(mode):
    async def script(stage, _):
        with stage.cut_link(2, 3):
            await stage.start(1, 2, 3)
            await stage.until(stage.cluster.has_formed)
            async with stage.connect() as kv:
                assert not any(node["joining"] for node in await kv.status())
                for number in range(30):
                    await kv.put(f"k{number}", "v")
                assert [(await kv.get(f"k{number}")).value for number in range(30)] == [b"v"] * 30

    run(script, mode, is_formed=False)


@pytest.mark.parametrize("cuts_power", [False, True], ids=["refuses", "has vanished"])
def test_a_client_names_a_rebuilt_cluster_although_one_endpoint_is_dead(mode, cuts_power):
    async def script(stage, old):
        await old.put("key", "old")
        stage.server(3).kill(cuts_power)
        await stage.stop(1, 2)
        erase_disks(stage, 1, 2)
        stage.cluster.write_file({1: stage.server(1), 2: stage.server(2)}, 1)
        await stage.start(1, 2)
        await asyncio.sleep(5)
        # Only a call reveals that an idle connection has lost its other end.
        with pytest.raises(Unavailable if cuts_power else BadRequest):
            await old.get("key", timeout=10)
        for call in (old.get("key"), old.put("key", "new"), old.snapshot(["key", "other"])):
            began = stage.now
            with pytest.raises(BadRequest, match="rebuilt"):
                await call
            assert stage.now - began < 0.1

    run(script, mode)


def test_a_pause_of_the_discovered_nodes_is_waited_out_although_the_only_endpoint_is_foreign(mode):
    async def script(stage, _):
        async with new_client([stage.server(3).client_address]) as kv:
            await kv.put("key", "old")
            await asyncio.sleep(3)
            await stage.stop(3)
            erase_disks(stage, 3)
            stage.cluster.write_file({3: stage.server(3)}, 1)
            await stage.start(3)
            await asyncio.sleep(5)
            reads = []
            with stage.paused(1, 2):
                for _ in range(8):
                    reads.append(asyncio.ensure_future(kv.get("key")))
                    await asyncio.sleep(0.2)
            assert {entry.value for entry in await asyncio.gather(*reads)} == {b"old"}

    run(script, mode)


def test_one_foreign_node_among_dead_ones_is_an_outage_that_names_the_possible_cause(mode):
    async def script(stage, old):
        await old.put("key", "old")
        await stage.stop(1, 2, 3)
        erase_disks(stage, 3)
        stage.cluster.write_file({3: stage.server(3)}, 1)
        await stage.start(3)
        await asyncio.sleep(5)
        with pytest.raises(NotReached, match=r"^the cluster may have been rebuilt"):
            await old.get("key")
        await stage.start(1, 2)
        assert (await old.get("key")).value == b"old"

    run(script, mode)


def test_a_client_survives_a_restart_but_refuses_a_rebuilt_cluster(mode):
    async def script(stage, old):
        version = await old.put("lock", "first holder", if_version=0)
        await stage.restart(1, 2, 3)
        assert (await old.get("lock")).version == version

        await stage.stop(1, 2, 3)
        erase_disks(stage, 1, 2, 3)
        await stage.start(1, 2, 3)
        async with stage.connect() as new:
            await new.put("lock", "second holder", if_version=0)
            with pytest.raises(BadRequest, match="rebuilt"):
                await old.delete("lock", if_version=version)
            assert (await new.get("lock")).value == b"second holder"

    run(script, mode)
