"""No planned change fails a write, or delays one for long: docs/guides/scale.md."""

import asyncio
import contextlib

import pytest

from paxoskv.backup.export import export
from paxoskv.client.requests.rpc import call
from paxoskv.core import features
from paxoskv.server.lifecycle import run as lifecycle
from paxoskv.wire.backup import COMPACT, Compacted
from paxoskv.wire.members import Remove, SetReplicas
from sim.system.changes import apply, settled, write_kept
from sim.system.scripted import run
from sim.system.test_feature_gate import older  # noqa: F401

MODES = pytest.mark.parametrize("mode", ["paxos", "raft"])
BOUND_S = 0.1
WRITERS = 2
PAUSE_S = 0.02


@contextlib.asynccontextmanager
async def prompt_writes(stage, kv, bound_s=BOUND_S):
    """Increment counters in every shard meanwhile. Each call must count once, and take no longer than the bound."""
    calls, done = [], asyncio.Event()

    async def count(writer):
        number = 0
        while not done.is_set():
            began = stage.now
            assert (await kv.incr(f"{number % 4}/counter/{writer}")).value == number // 4 + 1
            calls.append((stage.now - began, began))
            number += 1
            await asyncio.sleep(PAUSE_S)

    await write_kept(kv)
    writers = asyncio.gather(*map(count, range(WRITERS)))
    await asyncio.sleep(0.2)
    try:
        yield
        await asyncio.sleep(0.3)
    finally:
        done.set()
        await writers
    slowest_s, began = max(calls)
    assert slowest_s <= bound_s, f"a write took {slowest_s:.3f} s, from {began:.3f}"


@contextlib.contextmanager
def slow_starts(delays_s):
    """Delay each of these nodes between its admission and its first vote."""
    serve = lifecycle._serve_from

    async def serve_late(directory, storage, config, node, *others):
        if not storage.membership.joining:
            await asyncio.sleep(delays_s.get(node, 0))
        return await serve(directory, storage, config, node, *others)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(lifecycle, "_serve_from", serve_late)
        yield


async def list_new_nodes(stage, count):
    """Start further nodes with an edited cluster.toml, and return the change that adds them."""
    new = [stage.cluster.add_server() for _ in range(count)]
    file = stage.cluster.write_file(dict(enumerate(stage.cluster.servers, 1)), epoch=2)
    for server in new:
        server.start()
    await asyncio.sleep(0.5)
    return file.as_change()


def busiest(stage):
    """Return the leader, or the node that clients prefer."""
    return stage.server(1).node.driver.engine.leader_hint or 1


@MODES
def test_doubling_a_cluster_whose_new_nodes_start_slowly_delays_no_write(mode):
    async def script(stage, kv):
        change = await list_new_nodes(stage, 3)
        async with prompt_writes(stage, kv):
            await apply(kv, change)
            await settled(kv, 1, 2, 3, 4, 5, 6)

    with slow_starts({4: 0.2, 5: 0.8, 6: 1.2}):
        run(script, mode, replicas=3 if mode == "paxos" else 0)


@MODES
@pytest.mark.parametrize("nodes", [1, 3])
def test_adding_a_node_that_starts_slowly_delays_no_write(mode, nodes):
    async def script(stage, kv):
        async with prompt_writes(stage, kv):
            stage.cluster.add_joiner()
            await settled(kv, *range(1, nodes + 2))

    with slow_starts({nodes + 1: 0.5}):
        run(script, mode, nodes=nodes)


@pytest.mark.parametrize(("mode", "replicas"), [("paxos", 0), ("paxos", 3), ("raft", 0)])
def test_removing_the_busiest_node_delays_no_write(mode, replicas):
    async def script(stage, kv):
        node = busiest(stage)
        async with prompt_writes(stage, kv):
            await apply(kv, Remove((node,)))
            await stage.until(lambda: not stage.server(node).is_running)

    run(script, mode, nodes=4, replicas=replicas)


@MODES
def test_replacing_the_busiest_node_delays_no_write(mode):
    async def script(stage, kv):
        node = busiest(stage)
        async with prompt_writes(stage, kv):
            stage.cluster.add_joiner(replaces=node)
            await stage.until(lambda: not stage.server(node).is_running)

    run(script, mode)


def test_changing_the_number_of_replicas_delays_no_write():
    async def script(stage, kv):
        async with prompt_writes(stage, kv):
            await apply(kv, SetReplicas(3))
            await apply(kv, SetReplicas(0))

    run(script, nodes=4)


async def restart_each(stage, kv):
    async with prompt_writes(stage, kv):
        for node in (1, 2, 3):
            await stage.restart(node)
            await asyncio.sleep(0.5)


@MODES
def test_a_rolling_restart_delays_no_write(mode):
    run(restart_each, mode)


@pytest.mark.interpreted
@MODES
def test_a_rolling_upgrade_that_turns_features_on_delays_no_write(mode, older):  # noqa: F811
    async def script(stage, kv):
        older.clear()
        await restart_each(stage, kv)
        assert set(stage.server(1).node.cluster.features) >= set(features.ALL)

    older.update((1, 2, 3))
    run(script, mode)


@MODES
def test_the_checkpoints_of_a_compaction_delay_no_write(mode):
    """A simulated disk has no file to rewrite. bench/planned_changes.py measures that part."""

    async def script(stage, kv):
        async with prompt_writes(stage, kv):
            for node in (1, 2, 3):
                async with stage.through(node) as admin:
                    assert (await call(admin, COMPACT, None, Compacted)).node == node

    run(script, mode)


@MODES
def test_a_backup_delays_no_write(mode, tmp_path):
    async def script(stage, kv):
        async with prompt_writes(stage, kv):
            assert await stage.remote(lambda other: export(other, tmp_path / "backup", lambda _: None))

    run(script, mode)
