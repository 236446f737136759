"""A node sizes its cache from its host's memory, and fills it after a start without ever caching a stale record."""

import asyncio
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest
from harness.rules import Rules

from paxoskv.server import config, warm_up
from paxoskv.server.lifecycle.cache_size import AUTO_BYTES_MAX, choose_cache_bytes, count_on_host
from paxoskv.server.modes import MODES
from sim.system.changes import settled
from sim.system.scripted import run
from sim.system.test_lost_votes import both_modes

rules = Rules()
GIB = 1 << 30
KEYS = [b"key/%03d" % number for number in range(200)]


def entry(**settings):
    table = {"id": 1, "client": "a:1", "peer": "a:2", **settings}
    return config.from_document({"cluster": "c", "mode": "paxos", "nodes": [table]}, Path("c.toml")).node(1)


@both_modes
@pytest.mark.parametrize(("memory", "nodes"), [(2 * GIB, 1), (8 * GIB, 1), (8 * GIB, 4), (64 * GIB, 16)])
def test_with_auto_the_nodes_of_a_host_need_up_to_half_of_its_memory(mode, memory, nodes):
    size = choose_cache_bytes(config.Options(host_memory_bytes=memory), entry(), mode, nodes)
    needed = nodes * MODES[mode].memory_needed(size, 0)
    assert needed <= memory // 2
    assert size == AUTO_BYTES_MAX or needed > 0.49 * memory


def test_auto_yields_to_a_given_size_and_the_default_does_not_grow():
    auto, given = config.Options(host_memory_bytes=64 * GIB), config.Options(cache_bytes=5, is_cache_given=True)
    assert choose_cache_bytes(auto, entry(cache_bytes=7), "paxos", 1) == 7
    assert choose_cache_bytes(given, entry(cache_bytes=7), "paxos", 1) == 5
    assert choose_cache_bytes(config.Options(), entry(), "paxos", 1) == 256 << 20
    assert count_on_host("A:1", ["a:1", "a:2", "b:1", ""]) == 2


async def store_keys(stage, kv):
    await kv.put_many(dict.fromkeys(KEYS, "old"))
    await checkpoint(stage.server(1).node)


async def restart_cold(stage, kv):
    await store_keys(stage, kv)
    with mock.patch("paxoskv.server.lifecycle.run.warm_up"):
        await stage.restart(1)
    node = stage.server(1).node
    assert not node.driver.engine.cache.resident.keys() & set(KEYS)
    return node


async def checkpoint(node):
    node.context.loop.call_soon(node.context.spawn, node.driver.checkpointer.checkpoint_now())
    await asyncio.sleep(1)


def start_warming(node, storage):
    work = warm_up.warm_up(node.context, storage, node.driver.engine, node.driver.wake)
    node.context.loop.call_soon(node.context.spawn, work)


@both_modes
@pytest.mark.parametrize("cache_bytes", [20_000, GIB])
def test_a_start_fills_the_cache_as_far_as_there_is_room(mode, cache_bytes):
    async def script(stage, kv):
        await store_keys(stage, kv)
        stage.world.scenario = replace(stage.world.scenario, cache_bytes=cache_bytes)
        await stage.restart(1)
        await stage.until_logged(1, "cache warmed")
        cache = stage.server(1).node.driver.engine.cache
        assert (cache.resident.keys() >= set(KEYS)) == (cache_bytes == GIB)
        assert {each.value for each in await kv.get_many(KEYS)} == {b"old"}

    run(script, mode, nodes=1)


@both_modes
@rules.catches(
    "C3", "a stale page is cached", "server.warm_up:warm_up", "cache.evictions == evictions", "True", "paxos"
)
def test_a_page_is_dropped_if_its_records_may_have_changed_and_been_evicted_meanwhile(mode):
    class SlowLoads:
        def list_keys(self):
            return node._storage.list_keys()

        async def load(self, keys):
            page = await node._storage.load(keys)
            await asyncio.sleep(5)
            return page

    async def script(stage, kv):
        nonlocal node
        node = await restart_cold(stage, kv)
        cache = node.driver.engine.cache
        start_warming(node, SlowLoads())
        await asyncio.sleep(0.5)
        await kv.put_many(dict.fromkeys(KEYS, "new"))
        await checkpoint(node)
        size, cache.cache_bytes = cache.cache_bytes, 1
        for _ in range(5):
            await kv.put("other", "value")
        cache.cache_bytes = size
        assert KEYS[0] not in cache.resident
        await asyncio.sleep(5)
        assert {each.value for each in await kv.get_many(KEYS)} == {b"new"}

    node = None
    run(script, mode, nodes=1)


@both_modes
def test_a_simulated_node_keeps_its_drawn_cache_size_when_the_map_changes(mode):
    async def script(stage, kv):
        stage.cluster.add_joiner()
        await settled(kv, 1, 2)
        await asyncio.sleep(1)
        assert stage.server(1).node.driver.engine.cache.cache_bytes == stage.world.scenario.cache_bytes

    run(script, mode, nodes=1)


test_mutant = rules.mutant_test()
