"""Which node gets a client's calls, under each routing setting and when the preferred node fails."""

import asyncio
import contextlib
from collections import Counter

import pytest

from paxoskv.client.admin import members
from paxoskv.client.nodes.connection import BATCH_CALLS, Connection
from paxoskv.core import features
from paxoskv.core.cluster.placement import Placement
from paxoskv.core.errors import Unavailable
from paxoskv.server.monitoring import monitor
from paxoskv.server.monitoring.survey import assess
from paxoskv.sim.system.commands import change_members
from paxoskv.wire import members as wire
from paxoskv.wire import peer
from paxoskv.wire.members import SetRouting
from sim.system.scripted import run

KEYS = [b"key/%d" % number for number in range(30)]


@pytest.fixture
def sent(monkeypatch):
    """The node and key of each operation that any client sends."""
    found, submit = [], Connection.submit

    def record(connection, kind, key, *arguments, **options):
        found.append((connection.hello.node, key))
        return submit(connection, kind, key, *arguments, **options)

    monkeypatch.setattr(Connection, "submit", record)
    return found


async def count_by_node(sent, calls):
    sent.clear()
    await asyncio.gather(*calls)
    return Counter(node for node, _ in sent)


def puts(kv):
    return [kv.put(key, "v") for key in KEYS]


def gets(kv, count=None):
    return [kv.get(KEYS[number % len(KEYS)]) for number in range(count or len(KEYS))]


async def set_routing(stage, kv, routing):
    await change_members(stage.cluster, kv, SetRouting(routing))
    await asyncio.sleep(0.1)


@pytest.mark.parametrize("nodes", [3, 6])
def test_a_running_client_follows_the_setting(sent, nodes):
    async def script(stage, kv):
        for routing, coordinators in (("preferred", nodes // 3), ("spread", nodes), ("preferred", nodes // 3)):
            await set_routing(stage, kv, routing)
            placement = Placement(stage.cluster.map)
            for calls in (puts, gets):
                assert len(await count_by_node(sent, calls(kv))) == coordinators
                assert sent == [(placement.coordinator(key), key) for key in KEYS]
        assert not any(member.copied_keys for member in (await members.list_members(kv)).members)

    run(script, nodes=nodes, replicas=3)


@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_reads_fill_one_batch_after_another_and_then_spread(sent, mode):
    async def script(stage, kv):
        [first] = await count_by_node(sent, puts(kv))
        assert await count_by_node(sent, gets(kv, BATCH_CALLS)) == {first: BATCH_CALLS}
        assert sorted((await count_by_node(sent, gets(kv, BATCH_CALLS + 9))).values()) == [9, BATCH_CALLS]
        assert min((await count_by_node(sent, gets(kv, 3 * BATCH_CALLS + 30))).values()) > BATCH_CALLS

    run(script, mode)


def test_in_raft_mode_the_setting_spreads_only_reads(sent):
    async def script(stage, kv):
        await set_routing(stage, kv, "spread")
        assert len(await count_by_node(sent, puts(kv))) == 1
        assert len(await count_by_node(sent, gets(kv))) == 3

    run(script, "raft")


def test_the_setting_survives_a_restart_of_all_nodes():
    async def script(stage, kv):
        await set_routing(stage, kv, "spread")
        await stage.restart(1, 2, 3)
        assert (await members.list_members(kv)).routing == "spread"

    run(script)


def test_without_the_feature_clients_spread_their_keys_and_the_setting_is_refused(sent, monkeypatch):
    monkeypatch.setattr(peer, "CAPABILITIES", tuple(name for name in peer.CAPABILITIES if name != features.TAKE_OVER))

    async def script(stage, kv):
        await count_by_node(sent, puts(kv))
        assert sent == [(Placement(stage.cluster.map).home(key), key) for key in KEYS]
        with pytest.raises(Unavailable, match=features.TAKE_OVER):
            await members.begin_change(kv, SetRouting("spread"))
        reply = await members.call(kv, wire.CHANGE, wire.ChangeRequest(SetRouting("spread")), wire.ChangeReply)
        assert (reply.outcome, stage.cluster.map.epoch) == ("refused", 0)

    run(script)


@pytest.mark.parametrize("fault", ["killed", "paused"])
def test_calls_move_to_the_next_node_within_50_ms_and_come_back(sent, fault):
    async def script(stage, kv):
        for _ in range(8):
            await asyncio.gather(*puts(kv), *gets(kv, 8))
        with getattr(stage, fault)(1):
            began = stage.now
            await asyncio.gather(*puts(kv), *gets(kv, 8))
            assert stage.now - began < 0.05
            assert set(await count_by_node(sent, [*puts(kv), *gets(kv, 8)])) == {2}
        for _ in range(6):
            await asyncio.sleep(0.3)
            found = await count_by_node(sent, [*puts(kv), *gets(kv, 8)])
        assert set(found) == {1}

    run(script)


@contextlib.contextmanager
def delayed_replies(monkeypatch, seconds_by_node):
    """Make nodes answer their clients later, by less than a hedge's delay."""
    answered = Connection._answered

    def delay(connection, answers):
        def deliver():
            connection.heard_at = connection.loop.time()
            answered(connection, answers)

        connection.loop.call_later(seconds_by_node(connection), deliver)

    with monkeypatch.context() as patch:
        patch.setattr(Connection, "_answered", delay)
        patch.setattr(Connection, "unread_s", lambda _: 0.0)  # The delay stands for the node's, not for the client's.
        yield


async def write_for(stage, kv, sent, seconds, tasks=1):
    """Return how many writes each node got."""
    end = stage.now + seconds

    async def write(key):
        while stage.now < end:
            await kv.put(key, "v")
            await asyncio.sleep(0.01)

    return await count_by_node(sent, map(write, KEYS[:tasks]))


def test_a_slow_preferred_node_is_left_although_the_others_have_no_samples(sent, monkeypatch):
    async def script(stage, kv):
        assert set(await write_for(stage, kv, sent, 0.3)) == {1}
        with delayed_replies(monkeypatch, lambda connection: 0.018 * (connection.hello.node == 1)):
            await write_for(stage, kv, sent, 1)
            found = await write_for(stage, kv, sent, 1)
            assert found[1] <= 2 < found[2]
        await write_for(stage, kv, sent, 1.1)
        assert set(await write_for(stage, kv, sent, 0.3)) == {1}

    run(script)


@pytest.mark.parametrize("delay_s", [0.018, 0.06])
def test_a_new_client_stays_on_a_preferred_node_that_was_already_slow_until_the_guide_is_followed(sent, delay_s):
    async def script(stage, _):
        for other in (None, 2, 3):
            stage.world.network.slow[stage.host(1).address, stage.host(other).address] = delay_s / 2
        async with stage.connect() as kv, stage.connect(prefer=stage.server(2).client_address) as told:
            await asyncio.sleep(0.5)
            assert set(await write_for(stage, kv, sent, 2)) == {1}
            assert set(await write_for(stage, told, sent, 0.2)) == {2}
            await stage.stop(1)
            assert set(await write_for(stage, kv, sent, 0.2)) == {2}

    run(script)


def test_an_unanswered_trial_read_does_not_let_one_late_frame_move_the_writes(sent, monkeypatch):
    async def script(stage, kv):
        await write_for(stage, kv, sent, 0.3)
        health = kv._router.link_to(1).health
        health.mark_slow(True, stage.now - 1)
        assert health.take_trial(kv._router.link_to(1).connection, True, 0.01)
        with delayed_replies(monkeypatch, lambda connection: 0.018):
            await count_by_node(sent, puts(kv))
        assert set(await count_by_node(sent, puts(kv))) == {1}

    run(script)


def test_transactions_return_to_a_preferred_node_that_was_slow(sent, monkeypatch):
    async def script(stage, kv):
        with delayed_replies(monkeypatch, lambda connection: 0.018 * (connection.hello.node == 1) * (stage.now > end)):
            end = stage.now + 0.3
            await write_for(stage, kv, sent, 1.5)
        health = kv._router.link_to(1).health
        assert health.is_slow(False)
        for _ in range(12):
            await asyncio.sleep(0.1)
            await kv.atomic().put("a", "1").put("b", "2").commit()
        assert not health.is_slow(False)

    run(script)


def test_load_that_would_slow_any_node_does_not_keep_moving_the_calls(sent, monkeypatch):
    async def script(stage, kv):
        await write_for(stage, kv, sent, 0.3)
        with delayed_replies(monkeypatch, lambda connection: 0.018 * (len(connection.in_flight) > 1)):
            assert 2 in await write_for(stage, kv, sent, 1, tasks=6)
            assert set(await write_for(stage, kv, sent, 1.5, tasks=6)) == {1}

    run(script)


@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_only_lasting_saturation_of_a_preferred_node_is_a_finding(mode, monkeypatch):
    monkeypatch.setattr(monitor, "CPU_WINDOW_S", 2)

    async def script(stage, kv):
        async def findings():
            return [(each.kind, each.node) for each in assess(await kv.status()).findings]

        began = stage.now
        stage.host(1).cpu_s = lambda: stage.now - began
        await asyncio.sleep(1)
        assert await findings() == []
        await asyncio.sleep(1.5)
        assert await findings() == ([("preferred-node-saturated", 1)] if mode == "paxos" else [])
        await set_routing(stage, kv, "spread")
        assert await findings() == []

    run(script, mode)
