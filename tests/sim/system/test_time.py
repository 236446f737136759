"""TTLs and locks under drifting clocks, and the sweep of an idle cluster, with real nodes in virtual time."""

import asyncio
import contextlib

import pytest
from harness.mutants import MethodMutant, planted

from paxoskv.client.requests.rpc import call
from paxoskv.core.errors import LockLost, LockTimeout, Unavailable
from paxoskv.core.slots import key_slot
from paxoskv.server.peers.clocks import Clocks
from paxoskv.sim.system.world import new_client
from paxoskv.wire import backup

from .scripted import run

MODES = pytest.mark.parametrize("mode", ["paxos", "raft"])
TTL_S = 3.0
EARLY_S_MAX = 0.2


def through(stage, node):
    return new_client([stage.cluster.first_endpoints[node - 1]], discover=False)


async def lifetime_s(stage, writer, reader):
    """Return for how long a key that is written through one node can be read through another, in true time."""
    async with through(stage, writer) as writes, through(stage, reader) as reads:
        began = stage.world.scheduler.now
        await writes.put("session", "alive", ttl=TTL_S)
        while (await reads.get("session")).value:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        return stage.world.scheduler.now - began


async def check_exclusion(stage, holder, rival):
    async with through(stage, holder) as holds, through(stage, rival) as waits, holds.lock("leader", ttl=2) as lock:
        with pytest.raises(LockTimeout):
            await waits.lock("leader", ttl=2, timeout=3).acquire()
        assert lock.held


@MODES
@pytest.mark.parametrize("rate", [1.08, 0.92])
def test_a_drifting_clock_behind_a_cut_link_changes_no_ttl_and_no_lock(mode, rate):
    async def script(stage, kv):
        with stage.cut_link(1, 3):
            stage.set_clock_rate(rate, 3)
            await asyncio.sleep(15)
            for writer, reader in [(2, 3), (3, 2)]:
                assert await lifetime_s(stage, writer, reader) == pytest.approx(TTL_S, abs=EARLY_S_MAX)
            await check_exclusion(stage, *((2, 3) if rate > 1 else (3, 2)))

    run(script, mode)


@MODES
@pytest.mark.parametrize("rate", [1.08, 0.92])
def test_two_nodes_whose_clocks_drift_apart_expire_keys_late_and_then_refuse_ttls(mode, rate):
    async def script(stage, kv):
        await kv.put("long", "alive", ttl=38)
        began = stage.world.scheduler.now
        with stage.killed(1):
            stage.set_clock_rate(rate, 3)
            await asyncio.sleep(10)
            for writer, reader in [(2, 3), (3, 2)]:
                assert TTL_S - EARLY_S_MAX < await lifetime_s(stage, writer, reader) < TTL_S + 2.5
            await asyncio.sleep(began + 37.5 - stage.world.scheduler.now)
            for node in (2, 3):
                async with through(stage, node) as one:
                    assert (await one.get("long")).value == b"alive"
            await kv.put("plain", "x")
            with pytest.raises(Unavailable, match="does not know the time"):
                await kv.put("session", "alive", ttl=TTL_S, timeout=1)
        await asyncio.sleep(3)
        assert await lifetime_s(stage, 2, 3) == pytest.approx(TTL_S, abs=EARLY_S_MAX)

    run(script, mode)


def test_an_engine_that_expires_keys_by_the_upper_bound_is_caught():
    mutant = MethodMutant("one time for both", "T8", "paxoskv.server.peers.clocks:Clocks.expiry_ms", Clocks.time_ms)
    with planted(mutant), pytest.raises(AssertionError, match="cut short"):
        check_a_key_outlasts_a_drift()
    check_a_key_outlasts_a_drift()


def check_a_key_outlasts_a_drift():
    async def script(stage, kv):
        await kv.put("key", "alive", ttl=12)
        with stage.killed(1):
            stage.set_clock_rate(1.08, 3)
            await asyncio.sleep(12 - 2 * EARLY_S_MAX)
            assert (await kv.get("key")).value == b"alive", "its lifetime was cut short"

    run(script)


def test_a_restore_skips_no_key_that_may_not_have_expired():
    async def script(stage, kv):
        digest = b"d" * 32
        await call(kv, backup.BEGIN_RESTORE, backup.BeginRestore(digest, 2**50, 1, 1), int, node=2)
        with stage.killed(1):
            stage.set_clock_rate(1.08, 3)
            await asyncio.sleep(15)
            entries = [(b"key", b"alive", 1, stage.cluster.servers[1].node.context.machine.wall_ms() + 600)]
            assert await call(kv, backup.RESTORE_BLOCK, backup.RestoreBlock(digest, entries), int, node=2) == 0
            assert (await kv.get("key")).value == b"alive"

    run(script)


@MODES
def test_ttls_and_locks_are_exact_while_one_node_is_down(mode):
    async def script(stage, kv):
        with stage.killed(1):
            await asyncio.sleep(12)
            assert TTL_S <= await lifetime_s(stage, 2, 3) + 0.002 < TTL_S + 0.1
            await check_exclusion(stage, 2, 3)

    run(script, mode)


def test_a_shard_keeps_its_ttls_exact_without_a_majority_of_the_members():
    async def script(stage, kv):
        shard = stage.cluster.servers[0].node.context.cluster_map.range_of(key_slot(b"session")).nodes
        writer, reader, _ = sorted(shard)
        with stage.killed(*[node for node in range(1, 7) if node not in (writer, reader)]):
            await asyncio.sleep(15)
            assert TTL_S <= await lifetime_s(stage, writer, reader) + 0.002 < TTL_S + 0.1

    run(script, nodes=6, replicas=3)


@pytest.mark.parametrize(("rate", "overlaps"), [(0.93, False), (1.5, False), (0.8, True)])
def test_a_holder_that_is_cut_off_stops_in_time_unless_its_clock_is_a_tenth_slow(rate, overlaps):
    async def script(stage, kv):
        stage.set_clock_rate(rate)
        lock = kv.lock("leader", ttl=10)
        await lock.acquire()

        async def take_over(other):
            async with other.lock("leader", timeout=20):
                return lock.held

        with stage.cut_off():
            assert await stage.remote(take_over) == overlaps
        with contextlib.suppress(LockLost):
            await lock.release()

    run(script)


@pytest.mark.parametrize("outage_s", [8, 15, 17, 30])
def test_a_ttl_that_is_set_just_as_a_lone_node_hears_its_peers_again_lasts_at_most_two_seconds_longer(outage_s):
    async def script(stage, kv):
        with stage.killed(2), stage.killed(3):
            await asyncio.sleep(outage_s)
        async with through(stage, 1) as one:
            await one.put("key", "alive", ttl=60)
            await asyncio.sleep(1)
            assert 59 - 0.5 < await one.ttl("key") <= 59 + 2

    run(script)
