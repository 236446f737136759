"""Pinning the cluster id, against fake nodes that control when and whether they report one."""

import asyncio

import pytest
from client.fake_node import FakeNode

import paxoskv
from paxoskv.tools.load.generator import Generator
from paxoskv.tools.load.plan import Plan
from paxoskv.wire import client as wire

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


@pytest.mark.parametrize("lacking", wire.NODE_CAPABILITIES)
async def test_a_node_that_is_too_old_gets_neither_a_login_nor_a_request(pair: Pair, lacking: str) -> None:
    old, new = pair
    old.node_capabilities = tuple({*wire.NODE_CAPABILITIES} - {lacking})
    async with paxoskv.connect([old.address, new.address], prefer=0, user="ada", password="secret") as kv:
        await kv.put("k", "v")
        status = (await kv.status())[0]
    assert (status["cause"], "upgrade the cluster" in status["error"]) == ("refused", True)
    assert (old.logins_seen, old.seen, len(new.seen)) == (0, [], 1)


async def test_the_load_generator_waits_for_a_forming_cluster(node: FakeNode) -> None:
    node.cluster_id = ""
    loading = asyncio.create_task(Generator(Plan([node.address], keys=3)).prepare())
    await asyncio.wait([loading], timeout=0.05)
    assert node.seen == []
    node.learn_id(OTHER_ID)
    await loading
    assert len(node.seen) == 3
