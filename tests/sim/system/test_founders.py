"""A founder with an empty disk neither starts a second cluster, nor votes unless a peer vouches for it (N8, N9)."""

import asyncio
import contextlib
import random
from dataclasses import replace

import pytest
from harness.rules import Rules

from paxoskv.core.errors import OutcomeUnknown, Unavailable
from paxoskv.server.lifecycle import founding_check, node_files
from paxoskv.server.monitoring.health import judge
from paxoskv.server.monitoring.own_view import own_view
from paxoskv.server.monitoring.survey import assess
from paxoskv.sim.system.world import new_client
from paxoskv.wire.members import Remove
from sim.system.changes import KEPT, apply, read_kept, settled, write_kept
from sim.system.scripted import run
from sim.system.test_amnesia import erase_disks
from sim.system.test_lost_votes import both_modes

rules = Rules()
CHECK = "server.lifecycle.founding_check:"


def votes(server):
    return server.node is not None and not server.node.status()["joining"]


def start_as_serve_does(stage, *nodes, rejoin=False):
    for server in map(stage.server, nodes):
        server.startup = replace(server.startup, checks_founding=True, rejoin=rejoin)
        server.start()


async def grow_and_lose_founders(stage, kv, added=2):
    """Return the ids of the founders, which are stopped and empty, and those of the other members."""
    founders = range(1, len(stage.cluster.servers) + 1)
    await write_kept(kv)
    for count in range(1, added + 1):
        stage.cluster.add_joiner()
        await settled(kv, *range(1, len(founders) + count + 1))
    for node in founders:
        stage.server(node).kill(cuts_power=True)
    erase_disks(stage, *founders)
    stage.cluster._lost_ids.update(founders)  # Their exits are no failure of the run.
    return founders, range(len(founders) + 1, len(founders) + added + 1)


@contextlib.contextmanager
def partition(stage, some, others):
    with contextlib.ExitStack() as stack:
        for one in some:
            for other in others:
                stack.enter_context(stage.cut_link(one, other))
        yield


async def findings_through(stage, *nodes):
    """Return the findings of `paxoskv health`, and those of the first node's own view."""
    async with new_client([stage.server(node).client_address for node in nodes], discover=False) as kv:
        surveyed = assess(await kv.status()).findings
    node = stage.server(nodes[0]).node
    return surveyed, judge(own_view(node.context, node.peers, node.driver)).findings


@both_modes
@pytest.mark.parametrize("founders", [1, 3])
@rules.catches(
    "N9", "members are not heard", CHECK + "_Dialers.record", "has_used_id(hello, self._node)", "0", "raft", 1
)
@rules.catches(
    "N9",
    "a refusal is forgotten",
    CHECK + "check_founding",
    "directory.write(FILE, taken)",
    "0",
    "paxos",
    1,
    also=["server.lifecycle.run"],
)
def test_the_founders_of_a_grown_cluster_do_not_found_another(mode, founders):
    async def script(stage, kv):
        lost, others = await grow_and_lose_founders(stage, kv)
        for is_cut_off in (False, True):
            with partition(stage, lost if is_cut_off else (), others):
                start_as_serve_does(stage, *lost)
                await asyncio.sleep(5)
            for server in map(stage.server, lost):
                assert "must not found another" in server.exit_reason
                assert stage.server(others[0]).client_address in server.exit_reason
                assert server.drive.database.identity is None

    run(script, mode, nodes=founders)


@pytest.mark.parametrize("down_s", [0.1, 2.9, 7.8, 12.7])
def test_the_wait_outlasts_the_redialing_of_a_single_member_however_long_the_founder_was_off(down_s):
    async def script(stage, kv):
        await grow_and_lose_founders(stage, kv, added=1)
        await asyncio.sleep(down_s)
        start_as_serve_does(stage, 1)
        await stage.until(lambda: "must not found another" in stage.server(1).exit_reason, 4)

    run(script, nodes=1)


@both_modes
@pytest.mark.parametrize("crash_at", [None, 1, 2, 3, 4, 5])
def test_a_lone_founder_rejoins_through_the_members_that_dial_it(mode, crash_at):
    async def script(stage, kv):
        await grow_and_lose_founders(stage, kv)
        server, changes = stage.server(1), []

        def crash(changed):
            changes.append(changed)
            if changed is server and changes.count(server) == crash_at:
                server.process.loop.on_exit.append(server.start)
                server.kill()

        stage.cluster.on_file_change = crash
        start_as_serve_does(stage, 1, rejoin=True)
        async with stage.through(2) as member:
            await settled(member, 2, 3, 4)
        await stage.restart(1)
        async with stage.through(1) as rejoined:
            assert await read_kept(rejoined) == KEPT
        assert list(server.drive.files) == [node_files.SETTINGS]

    run(script, mode, nodes=1)


def test_a_founder_whose_file_lists_a_survivor_is_refused_without_the_wait():
    async def script(stage, kv):
        stage.cluster.add_joiner()
        await settled(kv, 1, 2, 3, 4)
        await stage.stop(1)
        erase_disks(stage, 1)
        start_as_serve_does(stage, 1)
        await stage.until_logged(1, "event=refused", founding_check.LISTEN_S - 0.5)

    run(script)


def test_a_cluster_with_another_name_is_founded_at_a_members_address():
    async def script(stage, kv):
        await grow_and_lose_founders(stage, kv)
        server = stage.server(1)
        file = server.startup.file
        renamed = replace(file, cluster="other", document=file.document | {"cluster": "other"})
        server.startup = replace(server.startup, file=renamed)
        start_as_serve_does(stage, 1)
        await stage.until(lambda: votes(server))
        await asyncio.sleep(5)
        assert await findings_through(stage, 1) == ([], [])

    run(script, nodes=1)


@both_modes
def test_a_split_during_a_partition_is_critical_on_both_sides_until_one_is_stopped(mode):
    async def script(stage, kv):
        lost, others = await grow_and_lose_founders(stage, kv)
        with partition(stage, lost, others):
            start_as_serve_does(stage, 1)
            await stage.until(lambda: votes(stage.server(1)))
        await asyncio.sleep(5)
        for nodes, kind in ((lost, "second-cluster"), (others, "node-refused")):
            for findings in await findings_through(stage, *nodes):
                assert (findings[0].kind, findings[0].severity, findings[0].node) == (kind, "critical", 1)
                assert "Two clusters" in findings[0].remedy
        await stage.stop(*others)
        await asyncio.sleep(11)
        assert await findings_through(stage, 1) == ([], [])

    run(script, mode, nodes=1)


async def form_without_node_5(stage, loses_disk):
    """Only node 1 meets node 5 before the cluster forms. Then node 1 stops, and node 5 returns."""
    await stage.start(1, 5)
    await asyncio.sleep(2)
    stage.server(5).kill()
    if loses_disk:
        erase_disks(stage, 5)
    await stage.start(2, 3, 4)
    await stage.until(lambda: all(votes(stage.server(node)) for node in (1, 2, 3, 4)))
    async with stage.through(2) as kv:
        await write_kept(kv)
    stage.server(1).kill()
    await stage.start(5)
    await asyncio.sleep(30)


@both_modes
@rules.catches(
    "N8",
    "a new disk copies",
    "core.cluster.membership:Membership.of_new_disk",
    "joining=True",
    "joining=True, joins_by_copy=True",
    "paxos",
)
@rules.catches(
    "N8", "a founder bootstraps", "paxos.maintain.bootstrap:Bootstrap.tick", "self.may_copy", "True", "paxos"
)
@rules.catches("N8", "a founder follows", "raft.follower:Follower.on_append", "self._ignores_leader", "False", "raft")
def test_a_founder_that_nobody_vouches_for_completes_no_quorum_and_is_replaced(mode):
    async def script(stage, _):
        await form_without_node_5(stage, loses_disk=False)
        assert not votes(stage.server(5))
        assert stage.log(5).count("Start or reconnect node 1") == 1
        for findings in await findings_through(stage, 2, 3, 4, 5):
            [waiting] = [each for each in findings if each.node == 5]
            assert "knows its disk" in waiting.message
            assert "Start or reconnect node 1" in waiting.remedy
        async with stage.through(2) as kv:
            await kv.put("key", "owned")
            leader = stage.server(2).node.driver.engine.leader_hint
            with stage.killed(3 if leader == 4 else 4), pytest.raises((Unavailable, OutcomeUnknown)):
                await kv.put("key", "needs the vote of node 5", timeout=3)
            await stage.stop(5)
            stage.cluster.add_joiner(replaces=5)
            await stage.until(lambda: stage.cluster.map.ids == (1, 2, 3, 4, 6), 60)
            assert await read_kept(kv) == KEPT

    run(script, mode, nodes=5, is_formed=False)


@both_modes
def test_two_founders_that_lose_their_disks_cannot_vouch_for_each_other(mode):
    async def script(stage, _):
        with partition(stage, [5], [2, 3, 4]):
            await stage.start(1, 2, 3, 4, 5)
            await stage.until(lambda: all(votes(stage.server(node)) for node in range(1, 6)), 40)
            for node in (1, 5):
                stage.server(node).kill(cuts_power=True)
            erase_disks(stage, 1, 5)
            stage.forget_connections(5)
        with partition(stage, [1], [2, 3, 4]):
            await stage.start(1, 5)
            await asyncio.sleep(30)
            assert not votes(stage.server(5)), "node 5 votes again, with an empty disk"

    run(script, mode, nodes=5, is_formed=False)


@both_modes
@rules.catches(
    "N8",
    "a list of disks is not taken over",
    "server.peers.registry:PeerRegistry.record_stored_disks",
    "return missing",
    "return {}",
    "paxos",
)
def test_a_founder_that_lost_its_disk_is_refused_by_voters_that_never_met_it(mode):
    async def script(stage, _):
        await form_without_node_5(stage, loses_disk=True)
        assert not votes(stage.server(5))
        assert "has a different disk" in stage.log(5)

    run(script, mode, nodes=5, is_formed=False)


@both_modes
@rules.catches(
    "N8",
    "meeting all nodes is enough",
    "server.peers.registry:PeerRegistry.is_new_cluster",
    " and self._are_disks_agreed",
    "",
    "paxos",
)
def test_two_founders_do_not_vouch_for_different_disks_of_the_third(mode):
    async def script(stage, _):
        await stage.start(1, 2)
        await asyncio.sleep(3)
        with partition(stage, [1], [2]):
            with partition(stage, [2], [3]):
                await stage.start(3)
                await asyncio.sleep(10)
                has_voted = votes(stage.server(3))
                stage.server(3).kill(cuts_power=True)
                erase_disks(stage, 3)
                stage.forget_connections(3)
            with partition(stage, [1], [3]):
                await stage.start(3)
                await asyncio.sleep(20)
                assert not (has_voted and votes(stage.server(3))), "two disks have voted as node 3"

    run(script, mode, nodes=3, is_formed=False)


def test_health_tells_how_to_start_again_if_a_disk_was_lost_before_the_first_vote():
    async def script(stage, _):
        await stage.start(1, 3)
        await asyncio.sleep(1)
        stage.server(3).kill()
        erase_disks(stage, 3)
        await stage.start(2, 3)
        await asyncio.sleep(10)
        surveyed, _ = await findings_through(stage, 1, 2, 3)
        assert "disagree about the disk of node 3" in surveyed[0].remedy
        await stage.stop(1, 2, 3)
        erase_disks(stage, 1, 2, 3)
        await stage.start(1, 2, 3)
        await stage.until(stage.cluster.has_formed)

    run(script, is_formed=False)


@both_modes
def test_a_founder_that_has_lost_its_database_but_not_its_settings_does_not_start(mode):
    async def script(stage, kv):
        server = stage.server(1)
        settings = server.drive.files[node_files.SETTINGS]
        await grow_and_lose_founders(stage, kv)
        server.drive.files[node_files.SETTINGS] = settings
        start_as_serve_does(stage, 1)
        await stage.until(lambda: "is missing" in server.exit_reason)
        assert server.drive.database.identity is None

    run(script, mode, nodes=1)


def test_two_waiting_founders_are_removed_together():
    async def script(stage, _):
        await stage.start(1, 8, 9)
        await asyncio.sleep(2)
        await stage.stop(8, 9)
        await stage.start(*range(2, 8))
        await stage.until(lambda: all(votes(stage.server(node)) for node in range(1, 8)))
        stage.server(1).kill()
        async with stage.through(2, timeout=15) as kv:
            await write_kept(kv)
            await apply(kv, Remove((8, 9)))
            assert (stage.cluster.map.ids, await read_kept(kv)) == (tuple(range(1, 8)), KEPT)

    run(script, nodes=9, is_formed=False)


@both_modes
def test_a_waiting_founder_votes_once_the_node_that_knows_its_disk_is_back(mode):
    async def script(stage, _):
        await form_without_node_5(stage, loses_disk=False)
        assert not votes(stage.server(5))
        await stage.start(1)
        await stage.until(stage.cluster.has_formed)
        await stage.stop(2, 3)
        async with stage.through(5, timeout=15) as kv:
            assert await read_kept(kv) == KEPT

    run(script, mode, nodes=5, is_formed=False)


@both_modes
def test_a_directory_that_an_earlier_release_has_left_joining_still_copies_the_data(mode):
    async def script(stage, _):
        await form_without_node_5(stage, loses_disk=False)
        await stage.stop(5)
        database = stage.server(5).drive.database
        stored = database.membership.to_metadata()
        del stored["joins_by_copy"]
        database.membership = database.membership.from_metadata(stored)
        await stage.start(5)
        await stage.until(stage.cluster.has_formed, 15)

    run(script, mode, nodes=5, is_formed=False)


@both_modes
@pytest.mark.parametrize("seed", range(4))
def test_a_cluster_forms_whatever_the_order_of_starts_and_crashes(mode, seed):
    rng = random.Random(seed)

    async def script(stage, _):
        servers = stage.cluster.servers
        for server in servers:
            server.startup = replace(server.startup, checks_founding=True)

        def crash_at_a_step(server, event):
            if event in ("peer connected", "cluster state stored", "joined") and rng.random() < 0.15:
                victim = rng.choice([server, rng.choice(servers)])
                loop.call_later(rng.choice((0, 0.001, 0.6)), victim.kill, rng.random() < 0.5)

        loop, stage.cluster.on_event = asyncio.get_running_loop(), crash_at_a_step
        for _ in range(rng.randrange(5, 40)):
            server = rng.choice(servers)
            server.start() if rng.random() < 0.8 else server.kill(rng.random() < 0.5)
            await asyncio.sleep(rng.choice((0.01, 0.5, 2, 4)))
        stage.cluster.on_event = lambda server, event: None
        await asyncio.sleep(1)
        for server in servers:
            server.start()
        await stage.until(stage.cluster.has_formed, 20)
        async with stage.connect() as kv:
            await kv.put("key", "value")
            assert (await kv.get("key")).value == b"value"

    run(script, mode, nodes=rng.choice((1, 2, 3, 3, 5, 5)), is_formed=False)


test_mutant = rules.mutant_test()
