"""Moves over a thin link and across a crash, and what the member commands report about them."""

import asyncio

import pytest
from harness.mutants import Mutant, planted

from paxoskv.client.admin import members
from paxoskv.core.errors import BadRequest, OutcomeUnknown, Unavailable
from paxoskv.core.system_keys import MAP_KEY
from paxoskv.server.monitoring.health import judge
from paxoskv.server.monitoring.own_view import own_view
from paxoskv.server.monitoring.survey import assess
from paxoskv.sim.system.world import new_client
from paxoskv.wire.members import Remove, Replace, SetReplicas
from sim.system.changes import JOIN_EPOCHS
from sim.system.scripted import run

MODES = pytest.mark.parametrize("mode", ["paxos", "raft"])
KEYS, VALUE = [b"k%d" % number for number in range(3)], bytes(300_000)


async def apply(kv, change):
    return await members.finish_change(kv, change, await members.begin_change(kv, change))


def states(found):
    return {member.id: member.state for member in found.members}


async def findings(stage, kv):
    """Return what `paxoskv health` finds, and what node 1 does."""
    node = stage.cluster.servers[0].node
    reports = assess(await kv.status()), judge(own_view(node.context, node.peers, node.driver))
    return [[(each.kind, each.node) for each in health.findings] for health in reports]


@pytest.mark.parametrize(("mode", "copies"), [("paxos", 2), ("raft", 1)])
def test_a_replacement_behind_a_thin_link_receives_each_page_once_from_each_source(mode, copies):
    async def script(stage, kv):
        cluster, network = stage.cluster, stage.world.network
        await kv.put_many([(key, VALUE) for key in KEYS])
        standby = cluster.add_joiner(standby=True)
        network.limit_bandwidth(standby.host.address, 1e6)
        await asyncio.sleep(1)
        assert states(await apply(kv, Replace(3, standby.peer_address)))[4] == "active"
        assert standby.node.driver.engine.records.resident.keys() >= set(KEYS)
        # Until it has timed a page, a node may ask a third source for the first one. Heartbeats count too.
        assert network.received_bytes[standby.host.address] < (copies * len(KEYS) + 2.5) * len(VALUE)

    run(script, mode)


def test_a_command_fails_until_a_replica_that_the_move_left_behind_has_its_keys(monkeypatch):
    async def script(stage, kv):
        await kv.put_many([(key, b"x") for key in KEYS])
        with stage.killed(4):
            for _ in range(2):
                with pytest.raises(OutcomeUnknown, match="may lack a copy: node 4 is unreachable"):
                    await apply(kv, SetReplicas(0))
        with monkeypatch.context() as held:  # It would fetch so few keys at once.
            held.setattr("paxoskv.paxos.maintain.catch_up.CatchUp.tick", lambda catch_up: None)
            await asyncio.sleep(3)
            assert states(await members.list_members(kv))[4] == "syncing"
            assert await findings(stage, kv) == [[("node-syncing", 4)]] * 2
        assert set(states(await apply(kv, SetReplicas(0))).values()) == {"active"}
        await asyncio.sleep(1)
        assert await findings(stage, kv) == [[], []]
        assert stage.cluster.servers[3].node.driver.engine.records.resident.keys() >= set(KEYS)

    run(script, nodes=4, replicas=3)


@MODES
def test_a_repeated_replacement_fails_if_the_successor_is_lost(mode):
    async def script(stage, kv):
        cluster = stage.cluster
        first = cluster.add_joiner(standby=True)
        await asyncio.sleep(1)
        again = Replace(3, first.peer_address)
        await apply(kv, again)
        cluster.lose(first, cuts_power=False)
        await asyncio.sleep(0.1)
        for change in (again, Replace(3)):
            with pytest.raises(Unavailable, match=r"node 4 at .* is unreachable.*member replace 4"):
                await apply(kv, change)
        second = cluster.add_server(first.host)
        second.startup = first.startup
        second.start()
        await asyncio.sleep(1)
        with pytest.raises(BadRequest, match="member replace 4 --with"):
            await apply(kv, again)
        assert [*states(await apply(kv, Replace(4)))] == [1, 2, 5]

    run(script, mode)


@MODES
def test_an_interrupted_replacement_can_be_repeated_at_any_step(mode):
    async def script(stage, kv):
        standby = stage.cluster.add_joiner(standby=True)
        await asyncio.sleep(1)
        change = Replace(3, standby.peer_address)
        while stage.cluster.map.epoch < JOIN_EPOCHS[mode]:
            plan = await members.begin_change(kv, change)
            await asyncio.sleep(0.01)
        await members.finish_change(kv, change, plan)
        assert [*states(await apply(kv, change))] == [1, 2, 4]

    run(script, mode)


def test_a_replacement_can_be_repeated_with_an_address_that_the_successor_does_not_advertise():
    async def script(stage, kv):
        standby = stage.cluster.add_joiner(standby=True)
        network, alias = stage.world.network, stage.world.add_host("alias").address
        connect = network.connect
        network.connect = lambda loop, factory, host, port: connect(
            loop, factory, standby.host.address if host == alias else host, port
        )
        await asyncio.sleep(1)
        change = Replace(3, standby.peer_address.replace(standby.host.address, alias))
        for _ in range(2):
            assert [*states(await apply(kv, change))] == [1, 2, 4]
        with stage.killed(4), pytest.raises(BadRequest, match="was admitted in its place"):
            await apply(kv, change)

    run(script)


@MODES
def test_a_node_that_was_only_removed_does_not_count_as_replaced(mode):
    async def script(stage, kv):
        await apply(kv, Remove((1,)))
        for address in ("", stage.cluster.servers[2].peer_address):
            with pytest.raises(BadRequest, match="was admitted in its place"):
                await apply(kv, Replace(1, address))

    run(script, mode)


@MODES
def test_a_node_that_is_cut_off_does_not_report_success_from_its_stale_map(mode):
    async def script(stage, kv):
        *others, stale = stage.cluster.servers
        assert not (await members.abort_move(kv))[0]
        for other in others:
            stage.world.network.blocked.update(
                [(stale.host.address, other.host.address), (other.host.address, stale.host.address)]
            )
        async with new_client([stale.client_address], discover=False) as cut_off:
            with pytest.raises(Unavailable, match="cannot confirm"):
                await members.abort_move(cut_off)
            if mode == "paxos":
                with pytest.raises(Unavailable, match="cannot confirm"):
                    await apply(cut_off, SetReplicas(0))

    run(script, mode)


def restart_after_choosing_a_move(mode):
    """A single node crashes with the map that adds node 2 on its disk, but not installed. Node 2 is lost."""

    async def script(stage, kv):
        cluster, [single] = stage.cluster, stage.cluster.servers
        engine = single.node.driver.engine
        committed = engine.committed

        def crash_once_chosen(sequence, now):
            if mode == "paxos":
                is_chosen = MAP_KEY in engine.records.resident and engine.records.resident[MAP_KEY].accepted
            else:
                is_chosen = engine.log.configurations
            if not is_chosen:
                committed(sequence, now)

        engine.committed = crash_once_chosen
        joiner = cluster.add_joiner()
        await asyncio.sleep(1)
        assert not cluster.map.epoch
        cluster.lose(joiner, cuts_power=False)
        with stage.killed(1):
            await asyncio.sleep(0.1)
        await asyncio.sleep(2)
        assert (await members.list_members(kv)).moving, "the move is forgotten"
        was_moving, found = await members.abort_move(kv)
        assert (was_moving, [*states(found)]) == (True, [1])
        await kv.put("k", "v")

    run(script, mode, nodes=1)


@MODES
def test_a_single_node_remembers_a_move_that_it_chose_just_before_a_crash(mode):
    restart_after_choosing_a_move(mode)


@pytest.mark.interpreted
def test_the_crash_catches_a_node_that_does_not_read_its_map_at_startup():
    mutant = Mutant("no refresh", "M14", "paxoskv.paxos.engine:PaxosEngine.tick", "self.map_refresh.tick()", "pass")
    with planted(mutant), pytest.raises(AssertionError, match="the move is forgotten"):
        restart_after_choosing_a_move("paxos")
