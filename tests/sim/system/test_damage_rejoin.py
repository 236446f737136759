"""A directory that is marked as damaged rejoins by default, under a new id and at most three times (V6)."""

import asyncio
import itertools
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest
from harness.rules import Rules
from msgspec import structs

from paxoskv.client.admin.members import begin_change
from paxoskv.core import features
from paxoskv.core.errors import StorageError
from paxoskv.core.lost_votes import Damaged
from paxoskv.server.lifecycle import node_files
from paxoskv.server.lifecycle.run import REVIEW_S_MIN
from paxoskv.server.lifecycle.startup import Startup
from paxoskv.server.membership.cluster_state import ClusterState
from paxoskv.server.monitoring.damage import PROBE_S
from paxoskv.server.scrubber import INTERVAL_S
from paxoskv.sim.system import disk
from paxoskv.storage import errors
from paxoskv.storage.directory import lost_votes
from paxoskv.wire.members import Abort, Remove
from sim.system.changes import apply, replace_disk, settled
from sim.system.faults import seen_by
from sim.system.scripted import run
from sim.system.test_damage_mark import damage, end_read_errors, fail_reads_until_marked, start_with_rejoin
from sim.system.test_lost_votes import both_modes, marked, read, write

rules = Rules()
STARTUP = "server.lifecycle.startup:Startup."
RUN = "server.lifecycle.run:"
EVIDENCE = lost_votes.DAMAGE + "injected"


def mark(server, evidence=EVIDENCE):
    """Leave a directory as a node does that has found damage."""
    server.kill()
    server.drive.is_damaged = True
    server.drive.files[lost_votes.FILE] = disk.Mark(evidence)


async def until_members(stage, *ids):
    await stage.until(lambda: stage.cluster.map.ids == ids and stage.cluster.map.move is None, 60)
    await asyncio.sleep(3)


def damage_findings(stage):
    return [(each.node, each.message) for each in seen_by(stage, 1).findings if each.kind == "disk-damaged"]


@both_modes
@rules.catches("V6", "damage needs an option", STARTUP + "replaces_damaged", "saved is None or", "True or", "paxos")
@rules.catches(
    "V6",
    "nobody is told",
    "server.monitoring.damage:report_rejoins",
    "= len(",
    "= 0 * len(",
    "paxos",
    also=("server.lifecycle.run",),
)
def test_a_damaged_node_rejoins_and_is_reported_until_its_old_files_are_deleted(mode):
    async def script(stage, _):
        await write(stage, "v")
        server = stage.server(3)
        mark(server)
        server.start()
        await until_members(stage, 1, 2, 4)
        assert 'event="rejoining after damage"' in stage.log(3)
        await stage.restart(3)
        await asyncio.sleep(2)
        assert damage_findings(stage) == [(4, "the disk of node 4 was damaged (it has used 1 of 3 rejoins)")]
        assert server.node.status()["damage_rejoins"] == 1
        server.drive.kept.clear()
        await asyncio.sleep(PROBE_S + 2)
        assert damage_findings(stage) == []
        await stage.stop(1)
        assert await read(stage, 3) == {b"v"}

    run(script, mode)


@pytest.mark.parametrize("has_rejoin", [False, True])
@rules.catches("V6", "no limit", STARTUP + "has_used_up_rejoins", ">= REJOINS_MAX", "> REJOINS_MAX", False)
def test_the_fourth_damage_waits_for_the_operator(has_rejoin):
    async def script(stage, _):
        server = stage.server(3)
        server.startup = replace(server.startup, rejoin=has_rejoin)
        for new in (4, 5, 6):
            mark(server)
            server.start()
            await until_members(stage, 1, 2, new)
        await damage(stage, disk.LOST_WRITE, 3)
        await stage.until(lambda: not server.is_running, INTERVAL_S + 5)
        assert server.exit_code == 3
        server.start()
        await stage.until(lambda: "rejoined after damage 3 times" in server.exit_reason)
        server.drive.kept.clear()
        server.start()
        await until_members(stage, 1, 2, 7)

    run(script)


@both_modes
@pytest.mark.parametrize("earlier", [0, 2])
@rules.catches("V6", "the ticket needs an option", "server.membership.join:issue_ticket", "=True", "=False", "paxos", 0)
@rules.catches("V6", "a rejoin counts itself", STARTUP + "has_used_up_rejoins", " - {unfinished}", "", "paxos", 2)
def test_a_rejoin_survives_a_power_cut_before_each_change_of_its_files(mode, earlier):
    async def script(stage, _):
        await write(stage, "v")
        server = stage.server(3)
        for step in itertools.count():
            changes = itertools.count()

            def cut_power(changed, step=step, changes=changes):
                if changed is server and next(changes) == step:
                    server.host.has_power = False
                    server.process.loop.exit()

            server.drive.kept = dict.fromkeys(["damaged-a", "damaged-b"][:earlier])
            old = server.drive.database
            mark(server)
            stage.cluster.on_file_change = cut_power
            server.start()
            await asyncio.sleep(5)
            was_cut = not server.is_running
            stage.cluster.on_file_change = lambda _: None
            server.start()
            await until_members(stage, 1, 2, 4 + step)
            assert list(server.drive.kept.values())[earlier:] == [old]
            if not was_cut:
                break
        assert step >= 6, "the ticket, the subdirectory, the database, the mark, the settings, and the ticket again"
        await stage.stop(1)
        assert await read(stage, 3) == {b"v"}

    run(script, mode)


@both_modes
def test_two_of_three_damaged_nodes_wait_with_their_files_in_place(mode):
    async def script(stage, _):
        await write(stage, "v")
        for node in (2, 3):
            mark(stage.server(node))
        before = [(each.drive.database, dict(each.drive.database.records)) for each in stage.cluster.servers[1:]]
        for node in (2, 3):
            stage.server(node).start()
        await asyncio.sleep(30)
        assert [(each.drive.database, each.drive.database.records) for each in stage.cluster.servers[1:]] == before
        assert (marked(stage), stage.cluster.map.epoch) == ([2, 3], 0)
        assert "salvage --skip-damaged" in stage.log(3)

    run(script, mode)


@both_modes
def test_two_of_five_damaged_nodes_both_rejoin(mode):
    async def script(stage, _):
        await write(stage, "v")
        for node in (4, 5):
            mark(stage.server(node))
        for node in (4, 5):
            stage.server(node).start()
        await until_members(stage, 1, 2, 3, 6, 7)
        await stage.stop(1, 2)
        assert await read(stage, 5) == {b"v"}

    run(script, mode, nodes=5)


@both_modes
@rules.catches(
    "V6",
    "no contacts",
    "server.lifecycle.settings_file:SettingsFile.record_departures",
    "contacts=contacts, ",
    "",
    "paxos",
)
def test_a_node_that_starts_from_its_directory_alone_finds_members_that_joined_after_it(mode):
    async def script(stage, kv):
        await write(stage, "v")
        for old, members in ((1, (2, 3, 4)), (2, (3, 4, 5))):
            await stage.stop(old)
            stage.cluster.add_joiner(replaces=old)
            await until_members(stage, *members)
        server = stage.server(3)
        with_file, server.startup = server.startup, Startup(None, 0, {"data": "data"})
        for new in (6, 7):
            mark(server)
            server.start()
            await until_members(stage, 4, 5, new)
        server.startup = with_file
        await stage.restart(3)
        assert (server.node.context.id, await read(stage, 3)) == (7, {b"v"})

    run(script, mode)


def test_a_node_that_has_replaced_another_rejoins_with_its_first_command():
    async def script(stage, _):
        await stage.stop(3)
        server = stage.cluster.add_joiner(replaces=3)
        await until_members(stage, 1, 2, 4)
        mark(server)
        server.start()
        await until_members(stage, 1, 2, 5)

    run(script)


@rules.catches("V6", "a removed node returns", "server.membership.join:_in_place_of", "if request.rejoin", "if True")
def test_a_damaged_node_that_was_removed_stays_out():
    async def script(stage, kv):
        server = stage.server(4)
        mark(server)
        await apply(kv, Remove((4,)))
        await until_members(stage, 1, 2, 3)
        server.start()
        await stage.until(lambda: "already been removed" in server.exit_reason)
        assert (marked(stage), stage.cluster.map.ids) == ([4], (1, 2, 3))

    run(script, nodes=4)


@rules.catches(
    "V6",
    "an old directory displaces its successor",
    "server.membership.rejoin:former_self",
    "in request.former_ids:",
    "> 0:",
    also=("server.admin.member_calls",),
)
def test_an_old_marked_directory_does_not_replace_its_successor():
    async def script(stage, _):
        server = stage.server(3)
        mark(server)
        image = server.drive.take_image()
        server.start()
        await until_members(stage, 1, 2, 4)
        server.kill()
        server.drive.restore(image)
        server.start()
        await stage.until(lambda: "already been removed" in server.exit_reason)

    run(script)


@both_modes
@pytest.mark.parametrize("is_running", [True, False])
@rules.catches(
    "V6",
    "a copy evicts the member",
    "server.membership.rejoin:former_self",
    "predecessor(current, candidate)",
    "request.former_ids[0]",
    "paxos",
    True,
    also=("server.admin.member_calls",),
)
def test_a_marked_copy_at_another_address_replaces_nobody(mode, is_running):
    async def script(stage, _):
        await write(stage, "v")
        copy = stage.cluster.add_server(None)
        copy.drive.restore(stage.server(3).drive.take_image())
        if not is_running:
            await stage.stop(3)
        mark(copy)
        addresses = {"client": copy.client_address, "peer": copy.peer_address}
        flags = addresses | {f"listen_{port}": address for port, address in addresses.items()}
        copy.startup = Startup(None, 0, {"data": "data", **flags})
        copy.start()
        await stage.until(lambda: "may be a copy" in copy.exit_reason)
        assert stage.cluster.map.epoch == 0

    run(script, mode)


@pytest.mark.parametrize(
    ("cluster_id", "has_rejoin", "reason"),
    [("other", False, "another cluster"), ("other", True, "another cluster"), ("", False, "only with --rejoin")],
)
@rules.catches(
    "V6",
    "any cluster will do",
    "server.admin.member_calls:MemberCalls._check_cluster",
    "if request.cluster_id not",
    "if False and request.cluster_id not",
    *("other", False, "another cluster"),
)
@rules.catches(
    "V6",
    "an unknown cluster will do",
    STARTUP + "replaces_damaged",
    "not saved.cluster_id",
    "False",
    "",
    False,
    "only with --rejoin",
)
def test_a_marked_directory_of_another_or_an_unknown_cluster_replaces_nobody(cluster_id, has_rejoin, reason):
    async def script(stage, _):
        server = stage.server(3)
        mark(server)
        files = server.drive.files
        files[node_files.SETTINGS] = structs.replace(files[node_files.SETTINGS], cluster_id=cluster_id)
        server.startup = replace(server.startup, rejoin=has_rejoin)
        server.start()
        await stage.until(lambda: reason in server.exit_reason)
        assert stage.cluster.map.epoch == 0

    run(script)


@rules.catches(
    "V6",
    "members of 0.6.0 are asked",
    "client.admin.members:ask_to_join",
    "if request.former_ids and",
    "if False and",
    also=("sim.system.nodes",),
)
def test_a_damaged_node_needs_the_option_until_all_members_are_upgraded():
    initialize = ClusterState.__init__

    def start(state, context, *arguments):
        initialize(state, context, *arguments)
        if context.id == 1:
            state.capabilities = tuple([each for each in state.capabilities if each != features.CHECKED_READS])

    async def script(stage, _):
        server = stage.server(3)
        mark(server)
        server.start()
        await stage.until(lambda: "only with --rejoin" in server.exit_reason)
        start_with_rejoin(server)
        await until_members(stage, 1, 2, 4)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ClusterState, "__init__", start)
        run(script)


@pytest.mark.parametrize("finder", ["scrub", "start"])
@pytest.mark.parametrize("is_lasting", [False, True])
@rules.catches(
    "V6", "one check is enough", RUN + "_confirm_damage", "timeout(REVIEW_S_MIN)", "timeout(0)", "scrub", False
)
def test_a_node_rejoins_only_if_a_second_check_still_finds_the_damage(finder, is_lasting):
    async def script(stage, _):
        server = stage.server(3)
        if finder == "scrub":
            await fail_reads_until_marked(stage, 3)
        else:
            await damage(stage, disk.FLIPPED_BIT, 3)
            server.kill()
            server.drive.database.is_large = False
        server.start()
        await asyncio.sleep(REVIEW_S_MIN - 1)
        assert (marked(stage), stage.cluster.map.epoch) == ([3], 0)
        if not is_lasting:
            end_read_errors(stage, 3)
        await stage.until(lambda: server.node)
        await until_members(stage, 1, 2, 4 if is_lasting else 3)
        assert await read(stage, 3) == {b"v"}

    run(script)


UNREAD = errors.ReadFailed("injected")


@pytest.mark.parametrize(
    "findings",
    [(UNREAD, UNREAD), (UNREAD, Damaged("x")), (Damaged("x"), errors.DiskFull("full")), (StorageError("denied"),) * 2],
    ids=["unread", "first unread", "disk full", "no permission"],
)
@rules.catches(
    "V6", "any error is damage", RUN + "_confirm_damage", "Damaged | Unusable", "StorageError", (UNREAD,) * 2
)
def test_a_check_that_cannot_finish_starts_no_rejoin(findings):
    async def script(stage, _):
        await fail_reads_until_marked(stage, 3)
        end_read_errors(stage, 3)
        server = stage.server(3)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(disk.SimulatedDirectory, "check_from_disk", AsyncMock(side_effect=findings))
            server.start()
            await stage.until(lambda: "could not finish" in server.exit_reason, REVIEW_S_MIN + 5)
        await stage.start(3)
        assert (marked(stage), stage.cluster.map.epoch) == ([], 0)

    run(script)


@both_modes
@rules.catches(
    "V6", "an aborted join strands", "server.membership.join:_in_place_of", "if previous.replaced", "if False", "paxos"
)
def test_a_node_that_is_damaged_again_while_it_joins_rejoins_after_that_move_is_aborted(mode):
    async def script(stage, kv):
        await write(stage, "v")
        server = stage.server(3)
        mark(server)
        server.start()
        while server.node is None:  # noqa: ASYNC110
            await asyncio.sleep(0.0005)
        mark(server)
        await asyncio.sleep(3)
        await begin_change(kv, Abort(stage.cluster.map.epoch))
        await until_members(stage, 1, 2, 3)
        server.start()
        await until_members(stage, 1, 2, 5)
        assert await read(stage, 3) == {b"v"}

    run(script, mode)


@both_modes
def test_a_node_that_is_damaged_again_while_it_joins_rejoins_and_keeps_both_sets_of_files(mode):
    async def script(stage, _):
        await write(stage, "v")
        server = stage.server(3)
        first = server.drive.database
        mark(server)
        server.start()
        while server.node is None:  # noqa: ASYNC110
            await asyncio.sleep(0.0005)
        second = server.drive.database
        mark(server)
        server.start()
        await until_members(stage, 1, 2, 5)
        assert list(server.drive.kept.values()) == [first, second]
        await stage.stop(1)
        assert await read(stage, 3) == {b"v"}

    run(script, mode)


def test_the_only_replica_of_a_shard_waits_with_its_files_in_place():
    async def script(stage, _):
        await write(stage, "v")
        servers = stage.cluster.servers
        for server in servers:  # One of them also has the key of the cluster map.
            mark(server)
            server.start()
            await asyncio.sleep(20)
            assert (server.drive.is_marked, server.drive.kept) == (True, {})
            server.kill()
            server.drive.is_damaged = False
            del server.drive.files[lost_votes.FILE], server.drive.files[node_files.TICKET]
            server.start()
            await asyncio.sleep(3)
        assert stage.cluster.map.epoch == 0

    run(script, replicas=1)


def test_a_marked_node_exits_even_if_deciding_on_its_rejoin_fails(monkeypatch):
    async def script(stage, _):
        await damage(stage, disk.LOST_WRITE, 3)
        monkeypatch.setattr(Startup, "replaces_damaged", Mock(side_effect=KeyError))
        await stage.until(lambda: not stage.server(3).is_running, INTERVAL_S + 5)
        assert stage.server(3).exit_code == 3

    run(script)


@pytest.mark.parametrize("evidence", [lost_votes.UNUSABLE + "it is truncated", "it had more commits"])
@rules.catches(
    "V6", "a copy rejoins", STARTUP + "replaces_damaged", "lost_votes.UNUSABLE", '"?"', lost_votes.UNUSABLE + "short"
)
@rules.catches(
    "V6", "lost votes rejoin", STARTUP + "replaces_damaged", "not lost_votes.is_damage(evidence)", "False", "x"
)
def test_an_unfinished_or_outdated_copy_does_not_rejoin_by_default(evidence):
    async def script(stage, _):
        server = stage.server(3)
        mark(server, evidence)
        server.drive.has_changed_since_mark = True
        server.startup = replace(server.startup, rejoin=not lost_votes.is_damage(evidence))
        server.start()
        await stage.until(lambda: not server.is_running)
        assert node_files.TICKET not in server.drive.files

    run(script)


@rules.catches("V6", "any directory will do", STARTUP + "replaces_damaged", ".node != saved.node", ".node < 0")
def test_the_marked_directory_of_another_node_replaces_nobody():
    async def script(stage, _):
        mark(stage.server(4))
        server = stage.server(5)
        server.kill()
        server.drive.restore(stage.server(4).drive.take_image())
        server.start()
        await stage.until(lambda: "marked as damaged" in server.exit_reason)

    run(script, nodes=5)


def test_an_empty_directory_still_needs_the_option():
    async def script(stage, kv):
        await settled(kv, 1, 2, 3)
        server = stage.server(3)
        mark(server)
        server.start()
        await until_members(stage, 1, 2, 4)
        replace_disk(stage, server).start()
        await asyncio.sleep(15)
        assert stage.cluster.map.ids == (1, 2, 4)

    run(script)


@rules.catches(
    "V6",
    "an unmarked node restarts",
    "server.lifecycle.run:_exit_with_lost_votes",
    "startup.replaces_damaged()",
    "True",
)
def test_a_node_that_cannot_mark_its_directory_asks_for_no_restart():
    def fail(*_):
        raise StorageError("injected")

    async def script(stage, _):
        await damage(stage, disk.LOST_WRITE, 3)
        await stage.until(lambda: not stage.server(3).is_running, INTERVAL_S + 5)
        assert stage.server(3).exit_code == 3

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(disk.SimulatedDirectory, "mark_lost_votes", fail)
        run(script)


test_mutant = rules.mutant_test()
