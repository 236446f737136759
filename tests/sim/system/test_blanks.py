"""In Paxos mode a damaged row costs one key on one replica, and the node repairs it from its peers (H9, H10)."""

import asyncio

import pytest

from paxoskv.core.errors import OutcomeUnknown, Unavailable
from paxoskv.server import scrubber
from paxoskv.sim.system.branches import BLANK_BRANCHES
from paxoskv.sim.system.seeds import SystemSimulations
from sim.system.scripted import run
from sim.system.test_no_stall import BOUND_S

KEYS = [b"key/%02d" % number for number in range(24)]
FEW_OTHERS = ("duration_s=2", "lockers=0", "leases=0", "expirers=0", "watchers=0", "redis_clients=0")


async def checkpoint(stage):
    """Wait until every node has all keys as rows."""
    await asyncio.sleep(1)
    for server in stage.cluster.servers:
        context = server.node.context
        context.loop.call_soon(context.spawn, server.node.driver.checkpointer.checkpoint_now())
    await stage.until(lambda: not any(server.drive.database.journal for server in stage.cluster.servers))


def shrink_caches(stage):
    """Make the nodes read a row for nearly every call."""
    for server in stage.cluster.servers:
        server.node.driver.engine.cache.cache_bytes = 1


def blank_keys(stage):
    return [server.drive.blank_keys() for server in stage.cluster.servers]


def count_repairs(stage, node):
    return stage.server(node).node.driver.engine.status()["engine"]["repaired_blanks"]


@pytest.mark.parametrize("nodes", [(1, 2), (1, 2, 3)], ids=["two nodes", "three nodes"])
def test_damaged_rows_under_load_cause_no_error_and_no_stall_and_are_repaired(nodes):
    async def script(stage, kv):
        counts, durations = dict.fromkeys(KEYS, 0), []

        async def increment(keys, rounds):
            for key in keys * rounds:
                began = stage.now
                counts[key] += 1
                assert (await kv.incr(key)).value == counts[key]
                assert (await kv.get(key)).value == b"%d" % counts[key]
                durations.append(stage.now - began)

        await increment(KEYS, 1)
        await checkpoint(stage)
        shrink_caches(stage)
        processes = [server.process for server in stage.cluster.servers]
        load = asyncio.gather(*[increment(KEYS[start::4], 3) for start in range(4)])
        await asyncio.sleep(0.01)
        for node in nodes:
            stage.server(node).drive.make_unreadable(KEYS[node - 1 :: 3])
        await load
        assert max(durations) < BOUND_S
        await stage.until(lambda: not any(blank_keys(stage)), within_s=3)
        assert all(count_repairs(stage, node) for node in nodes)
        assert [server.process for server in stage.cluster.servers if server.is_running] == processes
        # Each repaired row is needed in one of these quorums.
        for stopped, reader in ((1, 2), (2, 3), (3, 1)):
            await stage.stop(stopped)
            async with stage.through(reader) as direct:
                assert [(await direct.get(key)).value for key in KEYS] == [b"4"] * len(KEYS)
            await stage.start(stopped)

    run(script)


@pytest.mark.parametrize("is_running", [True, False], ids=["running", "stopped"])
def test_damaged_rows_that_no_client_reads_are_repaired_with_their_versions(is_running):
    async def script(stage, kv):
        versions = [await kv.put(key, key) for key in KEYS]
        await checkpoint(stage)
        if not is_running:
            await stage.stop(1, 2, 3)
        for node in (1, 2, 3):
            stage.server(node).drive.make_unreadable(KEYS[node - 1 :: 3])
        if not is_running:
            await stage.start(1, 2, 3)
        # A start scans all rows, so only a running node has to wait for its scrub.
        await stage.until(lambda: not any(blank_keys(stage)), within_s=5 + is_running * scrubber.INTERVAL_S)
        assert not any(server.drive.is_marked for server in stage.cluster.servers)
        found = [await kv.get(key) for key in KEYS]
        assert [(each.value, each.version) for each in found] == list(zip(KEYS, versions, strict=True))

    run(script)


def test_a_key_that_is_blank_on_two_of_three_replicas_is_unavailable_while_all_others_serve():
    async def script(stage, kv):
        lost, *others = KEYS
        for key in KEYS:
            await kv.put(key, "old")
        await checkpoint(stage)
        await stage.stop(1, 2, 3)
        for node in (1, 2):
            stage.server(node).drive.make_unreadable([lost])
        await stage.start(1, 2, 3)
        for node in (1, 2, 3):
            async with stage.through(node, timeout=1) as direct:
                with pytest.raises(Unavailable):
                    await direct.get(lost)
                with pytest.raises((Unavailable, OutcomeUnknown)):
                    await direct.put(lost, "new")
                for key in others:
                    began = stage.now
                    await direct.put(key, str(node))
                    assert (await direct.get(key)).value == b"%d" % node
                    assert stage.now - began < BOUND_S
        await asyncio.sleep(scrubber.INTERVAL_S)
        assert blank_keys(stage) == [[lost], [lost], []]
        assert all(server.is_running for server in stage.cluster.servers)
        assert (await kv.get(others[0])).value == b"3"

    run(script)


def test_random_runs_with_blanks_pass_and_repair_them():
    simulations = SystemSimulations("paxos", 3, changes=("blanks=10", *FEW_OTHERS), transactions=False)
    reports = [simulations.simulate(seed) for seed in range(3)]
    assert [report.failure for report in reports] == [None] * len(reports)
    for name in BLANK_BRANCHES:
        assert any(report.marks[name] for report in reports), name


@pytest.mark.parametrize(("mode", "least", "most"), [("paxos", 15, 50), ("raft", 0, 0)])
def test_some_default_paxos_seeds_have_blanks(mode, least, most):
    scenarios = [each for each in map(SystemSimulations(mode).configuration, range(200)) if each.blanks]
    assert least <= len(scenarios) <= most
    assert all(each.nodes >= 3 and not each.trial for each in scenarios)
