"""Losing, replacing and adding all nodes of a zone at once: docs/guides/hosts.md."""

import asyncio
import contextlib
from collections import Counter

import pytest
from msgspec import structs

from paxoskv.client.admin import members
from paxoskv.core.errors import BadRequest, Unavailable
from paxoskv.server import config
from paxoskv.server.lifecycle.startup import Startup
from paxoskv.wire.members import Remove, Replace
from sim.system.changes import JOIN_EPOCHS, KEPT, apply, edit_settings, read_kept, settled, write_kept
from sim.system.scripted import run

FOUNDERS = dict(enumerate("aaabbbccc", 1))


def file_of(stage, zones, epoch):
    """Return a file for the servers at these positions, which are their ids. Running servers keep their files."""
    tables = [
        {"id": node, "zone": zone, "client": each.client_address, "peer": each.peer_address, "data": "data"}
        for node, zone in zones.items()
        for each in [stage.server(node)]
    ]
    file = config.from_document(
        stage.cluster.file.document | {"epoch": epoch, "nodes": tables}, stage.cluster.file.path
    )
    for node in zones:
        if not stage.server(node).is_running:
            stage.server(node).startup = Startup(file, node)
    return file


@contextlib.asynccontextmanager
async def three_zones(stage):
    """Start nine nodes, and yield a client that was given one address in each zone."""
    file_of(stage, FOUNDERS, 1)
    await stage.start(*FOUNDERS)
    stage.cluster.first_endpoints = [stage.server(node).client_address for node in (1, 4, 7)]
    async with stage.connect() as kv:
        await settled(kv, *FOUNDERS)
        await asyncio.sleep(2)
        await write_kept(kv)
        yield kv


@contextlib.asynccontextmanager
async def counting(stage, kv):
    """Increment counters in every shard meanwhile. Yields the calls' durations."""
    counts, durations, done = Counter(), [], asyncio.Event()

    async def count(key):
        while not done.is_set():
            counts[key] += 1
            began = stage.now
            assert (await kv.incr(key)).value == counts[key]
            durations.append(stage.now - began)
            await asyncio.sleep(0.1)

    async with asyncio.TaskGroup() as group:
        for number in range(12):
            group.create_task(count(f"counter/{number}"))
        await asyncio.sleep(2)
        durations.clear()
        yield durations
        done.set()


@pytest.mark.parametrize(("lost", "zone"), [((7, 8, 9), "c"), ((1, 2, 3), "d")])
def test_a_zone_is_lost_without_a_stall_and_is_replaced_in_one_move(lost, zone):
    async def script(stage, _):
        async with three_zones(stage) as kv, counting(stage, kv) as durations:
            assert all(kv._router.link_to(node).connection for node in FOUNDERS)
            for node in lost:
                stage.cluster.lose(stage.server(node), cuts_power=True)
            await asyncio.sleep(4)
            assert max(durations) < 0.15
            for node in lost:
                stage.cluster.add_server(stage.host(node) if zone == "c" else None)
            zones = {node: FOUNDERS[node] for node in FOUNDERS if node not in lost} | dict.fromkeys((10, 11, 12), zone)
            change = file_of(stage, zones, 2).as_change()
            stage.server(10).start()
            with pytest.raises(Unavailable, match="node 11 is not running"):
                await members.begin_change(kv, change, dry_run=True)
            await stage.stop(10)
            assert "replicas share a zone" not in stage.log(10)
            waiting = asyncio.create_task(members.begin_change(kv, change))
            await asyncio.sleep(1)
            stage.server(10).start()
            stage.server(11).start()
            stage.server(12).start()
            plan = await waiting
            assert [each.node for each in plan.transfers if each.gains] == [10, 11, 12]
            assert (await members.finish_change(kv, change, plan)).epoch == JOIN_EPOCHS["paxos"]
            assert (await apply(kv, change)).epoch == JOIN_EPOCHS["paxos"]
            await settled(kv, *zones)
            with stage.killed(4, 5, 6):
                assert await read_kept(kv) == KEPT

    run(script, nodes=9, replicas=3, is_formed=False)


@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_a_file_is_applied_without_a_restart_and_an_outdated_one_is_refused(mode):
    async def script(stage, kv):
        await write_kept(kv)
        stage.cluster.add_server()
        stage.cluster.add_server()
        file = file_of(stage, dict.fromkeys(range(1, 6), ""), 2)
        change = file.as_change()
        with pytest.raises(BadRequest, match="for cluster 'other'"):
            await apply(kv, structs.replace(change, cluster="other"))
        with pytest.raises(BadRequest, match="epoch 1 is not above 1"):
            await apply(kv, structs.replace(change, epoch=1))

        # A node that runs with another edit may have other addresses.
        edit_settings(stage.server(5), epoch=3)
        stage.server(4).start()
        stage.server(5).start()
        with pytest.raises(Unavailable, match="node 5 runs with epoch 3"):
            await members.begin_change(kv, change, dry_run=True)
        await stage.stop(5)
        await asyncio.sleep(6)  # The members forget it.
        # So does one of a cancelled edit, which has the same id and epoch.
        stage.cluster.lose(stage.server(5), cuts_power=False)
        cancelled = stage.cluster.add_server()
        tables = [
            *file.document["nodes"][:4],
            {"id": 5, "client": cancelled.client_address, "peer": cancelled.peer_address},
        ]
        cancelled.startup = Startup(config.from_document(file.document | {"nodes": tables}, file.path), 5)
        cancelled.start()
        with pytest.raises(Unavailable, match="node 5 is not running yet with this file"):
            await members.begin_change(kv, change, dry_run=True)
        stage.cluster.add_server(stage.host(5)).startup = Startup(file, 5)
        stage.server(7).start()

        await apply(kv, change)
        await settled(kv, 1, 2, 3, 4, 5)
        assert stage.cluster.map.config_epoch == 2
        assert all(stage.log(node).count("event=ready") == 1 for node in (1, 2, 3))
        with pytest.raises(BadRequest, match="outdated"):
            await apply(kv, stage.cluster.file.as_change())
        await stage.restart(1)
        with stage.killed(2, 3):
            assert await read_kept(kv) == KEPT

    run(script, mode)


@pytest.mark.parametrize("state", ["running", "cut off", "lost", "reused"])
@pytest.mark.parametrize("host", "abc")
@pytest.mark.parametrize(("mode", "layout"), [("paxos", "abc"), ("raft", "abc"), ("paxos", "aabbcc")])
def test_any_host_is_replaced(mode, layout, host, state):
    """A host that is cut off from its peers still answers the command. A reused one keeps its addresses."""
    founders = dict(enumerate(layout, 1))
    old = [node for node in founders if founders[node] == host]
    staying = {node: zone for node, zone in founders.items() if zone != host}
    new = dict.fromkeys(range(len(layout) + 1, len(layout) + 1 + len(old)), host if state == "reused" else "d")

    async def script(stage, _):
        file_of(stage, founders, 1)
        await stage.start(*founders)
        await asyncio.sleep(2)
        await stage.remote(write_kept)
        for node in old:
            if state in ("lost", "reused"):
                stage.cluster.lose(stage.server(node), cuts_power=state == "lost")
            stage.cluster.add_server(stage.host(node) if state == "reused" else None)
        change = file_of(stage, staying | new, 2).as_change()
        with isolated(stage, old if state == "cut off" else ()):
            for node in new:
                stage.server(node).start()
            await asyncio.sleep(3)
            found = await stage.remote(lambda kv: apply(kv, change))
        assert (found.epoch, [each.id for each in found.members]) == (JOIN_EPOCHS[mode], [*staying, *new])
        await stage.until(lambda: not any(stage.server(node).is_running for node in old))
        with stage.killed(*list(staying)[: len(old)]):
            assert await stage.remote(read_kept) == KEPT

    run(script, mode, nodes=len(layout), replicas=3 if len(layout) > 3 else 0, is_formed=False)


@contextlib.contextmanager
def isolated(stage, nodes):
    """Cut these nodes off from all others, but not from the clients."""
    with contextlib.ExitStack() as cuts:
        for node in nodes:
            for other in range(1, len(stage.cluster.servers) + 1):
                if other not in nodes:
                    cuts.enter_context(stage.cut_link(node, other))
        yield


@pytest.mark.parametrize("node", [1, 2, 3])
@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_a_node_that_only_clients_reach_is_removed(mode, node):
    async def script(stage, _):
        with isolated(stage, [node]):
            await asyncio.sleep(3)
            found = await stage.remote(lambda kv: apply(kv, Remove((node,))))
        assert {each.id for each in found.members} == {1, 2, 3} - {node}

    run(script, mode)


def test_a_leaving_node_suffices_as_the_endpoint_only_if_the_others_can_be_discovered():
    async def script(stage, _):
        stage.cluster.add_server()
        change = file_of(stage, dict.fromkeys((2, 3, 4), ""), 2).as_change()
        stage.server(4).start()
        async with stage.through(1) as kv:
            with pytest.raises(Unavailable, match=r"omits node 1.*--endpoints"):
                await members.begin_change(kv, change, dry_run=True)
        stage.cluster.first_endpoints = [stage.server(1).client_address]
        assert (await stage.remote(lambda kv: apply(kv, change))).epoch == JOIN_EPOCHS["paxos"]

    run(script)


@pytest.mark.parametrize("standby", [False, True])
def test_a_node_that_only_clients_reach_is_replaced_by_a_joiner(standby):
    async def script(stage, kv):
        with isolated(stage, [1]):
            await asyncio.sleep(3)
            joiner = stage.cluster.add_joiner(standby=standby, replaces=0 if standby else 1)
            await asyncio.sleep(1)
            if standby:
                await members.begin_change(kv, Replace(1, joiner.peer_address))
            await stage.until(lambda: 4 in stage.cluster.map.ids)
        await settled(kv, 2, 3, 4)

    run(script)
