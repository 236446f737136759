"""Pinning the cluster id, against fake nodes that control when and whether they report one."""

import asyncio

import pytest
from client.fake_node import FakeNode

import paxoskv
from paxoskv.tools.load.generator import Generator
from paxoskv.tools.load.plan import Plan

Pair = tuple[FakeNode, FakeNode]
OTHER_ID = "b" * 32


async def test_requests_wait_until_the_node_has_an_id(node: FakeNode) -> None:
    node.cluster_id = ""
    async with paxoskv.connect(node.address, timeout=30) as kv:
        waiting = asyncio.create_task(kv.put("k", "v"))
        with pytest.raises(paxoskv.Unavailable, match="no cluster id yet"):
            await kv.put("k", "w", timeout=0.05)
        assert (await kv.status())[0]["up"]
        assert node.seen == []
        node.learn_id(OTHER_ID)
        assert await waiting


async def test_a_node_that_later_learns_another_id_gets_no_request(pair: Pair) -> None:
    first, second = pair
    second.cluster_id = ""
    async with paxoskv.connect([first.address, second.address], prefer=f"tcp://{second.address}") as kv:
        await kv.put("k", "v")
        second.learn_id(OTHER_ID)
        await second.until(lambda: second.accepted >= 2)
        await kv.put("k", "w")
        assert OTHER_ID in (await kv.status())[1]["error"]
    assert (len(first.seen), second.seen) == (2, [])


async def test_a_node_without_negotiation_is_used_until_an_id_is_pinned(pair: Pair) -> None:
    old, new = pair
    old.cluster_id, new.cluster_id = None, ""
    async with paxoskv.connect([old.address, new.address], prefer=0) as kv:
        await kv.put("k", "v")
        new.learn_id(OTHER_ID)
        assert all(status["up"] for status in await kv.status())
        await kv.put("k", "w")
    assert (len(old.seen), len(new.seen)) == (1, 1)


@pytest.mark.parametrize("initial", ["", None])
async def test_the_load_generator_works_with_forming_and_old_clusters(node: FakeNode, initial: str | None) -> None:
    node.cluster_id = initial
    loading = asyncio.create_task(Generator(Plan([node.address], keys=3)).prepare())
    if initial == "":
        await asyncio.wait([loading], timeout=0.05)
        assert node.seen == []
        node.learn_id(OTHER_ID)
    await loading
    assert len(node.seen) == 3


async def test_the_load_generator_stops_when_the_cluster_is_rebuilt(node: FakeNode) -> None:
    running = asyncio.create_task(Generator(Plan([node.address], clients=1, keys=1, load=False, duration_s=30)).run())
    await node.until(lambda: bool(node.seen))
    await node.stop()
    node.seen.clear()
    node.cluster_id = OTHER_ID
    await node.start()
    with pytest.raises(paxoskv.BadRequest, match=OTHER_ID):
        await running
    assert node.seen == []
