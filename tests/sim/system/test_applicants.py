"""Nodes that an edit of cluster.toml has added, while later edits overtake it. Each rule has a mutant."""

import asyncio
import contextlib
from dataclasses import replace

import pytest
from harness.mutants import Mutant, planted

from paxoskv.client.admin import members
from paxoskv.core.errors import ConfigurationError, Unavailable
from sim.system.changes import KEPT, read_kept, settled, write_kept
from sim.system.hosts import add_host, run_site, set_nodes_per_host
from sim.system.scripted import run

MODES = pytest.mark.parametrize("mode", ["paxos", "raft"])


async def start_applicants(stage, new, epoch, rejoin=False):
    """Start or restart these nodes, by id, with a file that adds them to the founders. Return the file's change."""
    for server in new.values():
        server.kill()
    file = stage.cluster.write_file({node: stage.server(node) for node in (1, 2, 3)} | new, epoch)
    for server in new.values():
        server.startup = replace(server.startup, rejoin=rejoin)
        server.start()
    await asyncio.sleep(2)
    return file.as_change()


async def apply(stage, kv, change):
    await members.begin_change(kv, change)
    ids = tuple([node.id for node in change.nodes])
    await stage.until(lambda: stage.cluster.map.ids == ids and stage.cluster.map.move is None, 20)


def reissue_an_id(folder, mode="paxos", rejoin=False):
    """Node 4 has met a node 5 whose edit was dropped. No supervisor sets its directory aside."""

    async def script(stage, kv):
        await write_kept(kv)
        kept, dropped, new = [stage.cluster.add_server() for _ in range(3)]
        await start_applicants(stage, {4: kept, 5: dropped}, 2, rejoin)
        assert 5 in kept.drive.database.peers
        await stage.stop(dropped)
        change = await start_applicants(stage, {4: kept, 5: new}, 3, rejoin)
        assert "event=rejoining" not in stage.log(new)
        await apply(stage, kv, change)
        await stage.until(lambda: 5 in kept.node.peers.reachable() and 4 in new.node.peers.reachable())
        with stage.killed(1, 2):
            assert await read_kept(kv) == KEPT

    run(script, mode)


def leave_an_applicant_behind(folder, mode="paxos"):
    """The host of a dropped edit never gets the next file, which gives its id to another host."""

    async def script(stage, kv):
        dropped, new = [stage.cluster.add_server() for _ in range(2)]
        await start_applicants(stage, {4: dropped}, 2, rejoin=True)
        stale = dropped.startup
        await apply(stage, kv, await start_applicants(stage, {4: new}, 3, rejoin=True))
        await asyncio.sleep(5)
        assert (dropped.startup, stage.cluster.map.last_id) == (stale, 4)

    run(script, mode)


def restart_a_member_with_a_dropped_edit(folder, mode="paxos"):
    """Node 1 runs with a file that has the new member's id at another address."""

    async def script(stage, kv):
        dropped, new = [stage.cluster.add_server() for _ in range(2)]
        stage.cluster.write_file({node: stage.server(node) for node in (1, 2, 3)} | {4: dropped}, 2)
        await stage.restart(1)
        stale = stage.server(1).startup
        await apply(stage, kv, await start_applicants(stage, {4: new}, 2))
        await stage.until(lambda: 4 in stage.server(1).node.peers.reachable())
        stage.server(1).startup = stale
        await stage.restart(1)
        await stage.until(lambda: 4 in stage.server(1).node.peers.reachable())

    run(script, mode)


def give_a_new_member_the_old_file(folder, mode="paxos"):
    async def script(site):
        first, added = site.path.read_text(), site.machines[3]
        await site.edit(add_host(added))
        site.copy()
        await site.apply()
        site.copy(added, text=first)
        await asyncio.sleep(3)
        await added.stop()
        added.boot()
        await asyncio.sleep(3)
        assert not added.servers("*.unused-*")
        await site.check()

    run_site(script, folder, mode)


def accept_a_node_while_it_withdraws(folder):
    async def script(site):
        first, added = site.path.read_text(), site.machines[3]

        def on_event(server, event):
            if event == "stopping":
                database = server.drive.database
                database.membership = database.user.membership = database.membership.with_voter(1)

        await site.edit(add_host(added))
        site.copy()
        await site.stage.until(lambda: any(server.node for server in added.servers()))
        site.stage.cluster.on_event = on_event
        site.copy(added, text=first)
        await asyncio.sleep(4)
        assert not added.servers("*.unused-*")
        [server] = added.servers()
        assert server.drive.database.membership.voters
        assert server.node

    run_site(script, folder)


def ask_for_fewer_nodes(folder):
    async def script(site):
        for count in (3, 2):
            await site.edit(set_nodes_per_host(count))
            site.copy()
            await asyncio.sleep(4)
        with contextlib.suppress(Unavailable):
            await site.apply(within_s=3)
        await site.check()

    run_site(script, folder)


@MODES
@pytest.mark.parametrize("rejoin", [False, True])
def test_the_id_of_a_dropped_node_can_be_issued_again(mode, rejoin):
    reissue_an_id(None, mode, rejoin)


@MODES
def test_a_dropped_node_with_rejoin_does_not_add_itself(mode):
    leave_an_applicant_behind(None, mode)


@MODES
def test_a_member_reaches_a_node_whose_id_its_own_file_has_at_another_host(mode):
    restart_a_member_with_a_dropped_edit(None, mode)


@MODES
def test_a_member_never_withdraws(mode, tmp_path):
    give_a_new_member_the_old_file(tmp_path, mode)


def test_a_node_that_a_voter_accepts_at_the_last_moment_does_not_withdraw(tmp_path):
    accept_a_node_while_it_withdraws(tmp_path)


def test_waiting_nodes_follow_a_second_edit(tmp_path):
    ask_for_fewer_nodes(tmp_path)


def test_an_edit_after_an_unfinished_shrinking_names_both_ways_out(tmp_path):
    async def script(site):
        await site.edit(set_nodes_per_host(1))
        with pytest.raises(ConfigurationError, match=r"previous file.*member remove"):
            await site.edit(add_host(site.machines[3]))
        await site.remove_omitted()
        await site.edit(add_host(site.machines[3]))
        site.copy()
        await site.apply()
        await site.check()

    run_site(script, tmp_path, per_host=2)


@MODES
@pytest.mark.parametrize("rejoin", [False, True])
def test_an_edit_that_races_with_an_admission_needs_only_an_abort(mode, rejoin, tmp_path):
    async def script(site):
        stage, (dropped, added) = site.stage, site.machines[3:]
        await site.edit(add_host(dropped))
        site.copy()
        overtaken = site.file.as_change()
        await stage.until(lambda: any(server.node for server in dropped.servers()))
        await site.edit(add_host(added))
        with contextlib.ExitStack() as links:

            def on_event(server, event):
                if event == "cluster map":
                    stage.cluster.on_event = lambda server, event: None
                    for machine in site.machines[:3]:
                        links.enter_context(stage.cut_link(dropped.host, machine.host))
                    site.copy(*site.machines)

            stage.cluster.on_event = on_event
            with pytest.raises(Unavailable, match="member abort"):
                await site.change(overtaken, within_s=8)
        assert dropped.servers() == dropped.servers("*.unused-*") != []
        await site.abort()
        await site.edit(add_host(added))  # The move has used up the id.
        site.copy()
        await site.apply()
        await site.check()

    run_site(script, tmp_path, mode, rejoin=rejoin)


@MODES
def test_apply_says_that_a_new_node_runs_with_another_epoch(mode):
    async def script(stage, kv):
        new = stage.cluster.add_server()
        await start_applicants(stage, {4: new}, 2)
        change = stage.cluster.write_file({node: stage.server(node) for node in (1, 2, 3, 4)}, 3).as_change()
        with pytest.raises(Unavailable, match="node 4 runs with epoch 2, and this file has epoch 3"):
            await members.begin_change(kv, change, dry_run=True)
        await stage.restart(new)
        await members.begin_change(kv, change)
        await settled(kv, 1, 2, 3, 4)

    run(script, mode)


_RUN = "paxoskv.server.lifecycle.run:"
_ID_TAKEN = "paxoskv.server.peers.peers:Peers.on_id_taken"
MUTANTS = {
    Mutant(
        "an admitted node remembers other applicants' disks",
        "admission",
        _RUN + "_record_exit",
        "await storage.forget_peers()",
        "pass",
    ): reissue_an_id,
    Mutant(
        "an admitted node remembers other applicants' processes",
        "admission",
        _RUN + "_record_exit",
        "await storage.save_metadata(without_sightings())",
        "pass",
    ): reissue_an_id,
    Mutant("an applicant gives way to another", "rejoin", _ID_TAKEN, "if witness.joining:", "if False:"): (
        lambda folder: reissue_an_id(folder, rejoin=True)
    ),
    Mutant(
        "a dropped applicant rejoins", "rejoin", _ID_TAKEN, "self.maps.lacks_own_address(witness)", "False"
    ): leave_an_applicant_behind,
    Mutant(
        "a member dials the address of a dropped edit",
        "liveness",
        "paxoskv.server.peers.peers:Peers.check_hello",
        "self._is_unlike_entry(hello)",
        "bool(hello.ticket)",
    ): restart_a_member_with_a_dropped_edit,
    Mutant(
        "a member withdraws",
        "withdrawal",
        "paxoskv.core.cluster.membership:Membership.is_applicant",
        "self.joining and not self.voters and ",
        "",
    ): give_a_new_member_the_old_file,
    Mutant(
        "an accepted node withdraws", "withdrawal", _RUN + "_serve_with", "cause = Edited()", "pass"
    ): accept_a_node_while_it_withdraws,
    Mutant(
        "an applicant keeps its first file",
        "liveness",
        "paxoskv.server.lifecycle.file_choice:_judge",
        "Edited() if",
        "None if",
    ): ask_for_fewer_nodes,
}


@pytest.mark.interpreted
@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
def test_the_mutant_is_caught(mutant, tmp_path):
    # Planting comes first, so that its own failure does not count.
    with planted(mutant), pytest.raises(AssertionError) as caught:
        MUTANTS[mutant](tmp_path)
    assert "AssertionError" in str(caught.value) or "supervisor has exited" in str(caught.value)
