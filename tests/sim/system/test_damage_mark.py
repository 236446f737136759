"""A node that finds damage marks its directory, and returns only under a new id, or if its files prove intact."""

import asyncio
import random
from dataclasses import replace

import pytest
from harness.rules import Rules

from paxoskv.backup.export import export
from paxoskv.core.errors import PaxosKVError
from paxoskv.paxos.engine import PaxosEngine
from paxoskv.server.lifecycle import node_files
from paxoskv.server.lifecycle.run import REVIEW_S_MIN
from paxoskv.server.scrubber import DISK_INTERVAL_S, INTERVAL_S
from paxoskv.sim.memory_storage import MemoryStorage
from paxoskv.sim.system import disk
from paxoskv.storage import errors
from paxoskv.storage.directory import datafile, lost_votes
from sim.system.scripted import run
from sim.system.test_lost_votes import KEYS, both_modes, marked, read, restore, take_images, until_only_marked, write

rules = Rules()
CLEAR = "server.lifecycle.marks:clear_if_disproved"


async def damage(stage, kind, *nodes):
    for value in ("old", "v"):
        await write(stage, value)
        for node in nodes:
            running = stage.server(node).node
            running.context.spawn(running.driver.checkpointer.checkpoint_now())
        await asyncio.sleep(1)
    for node in nodes:
        assert stage.server(node).drive.damage_page(kind, random.Random(0))
        stage.server(node).drive.database.ceiling = None  # Without blanks, any damage costs a mark.


def start_with_rejoin(server):
    server.startup = replace(server.startup, rejoin=True)
    server.start()


@both_modes
@rules.catches("V3", "damage is forgotten", "server.lifecycle.run:_serve_from", "Damaged):", "()):", "paxos")
def test_the_scrub_marks_a_damaged_node_and_rejoin_replaces_it(mode):
    async def script(stage, _):
        await damage(stage, disk.LOST_WRITE, 3)
        await asyncio.sleep(INTERVAL_S)
        server = stage.server(3)
        assert (marked(stage), server.exit_code) == ([3], 70)
        assert stage.server(1).node.context.vitals.scrubbed_at
        server.start()
        await stage.until(lambda: stage.cluster.map.ids == (1, 2, 4), 60)
        assert await read(stage, 3) == {b"v"}

    run(script, mode)


@rules.catches("V3", "files go before admission", "server.membership.join:join", "if not is_damaged:", "if True:")
def test_a_damaged_majority_is_marked_at_start_and_keeps_its_files_for_salvage():
    async def script(stage, _):
        await damage(stage, disk.HIDDEN_KEYS, 2, 3)
        for node in (2, 3):
            stage.server(node).kill()
            start_with_rejoin(stage.server(node))
        await asyncio.sleep(15)
        assert marked(stage) == [2, 3]
        assert all(stage.server(node).drive.database.records for node in (2, 3))

    run(script)


def test_rejoin_with_nobody_to_ask_explains_the_mark():
    async def script(stage, _):
        await damage(stage, disk.HIDDEN_KEYS, 1)
        server = stage.server(1)
        server.kill()
        start_with_rejoin(server)
        await asyncio.sleep(5)
        assert "salvage --skip-damaged" in server.exit_reason

    run(script, nodes=1)


@pytest.mark.parametrize("is_one_down", [False, True])
def test_a_backup_never_succeeds_without_the_keys_that_an_index_hides(tmp_path, is_one_down):
    async def script(stage, kv):
        await damage(stage, disk.HIDDEN_KEYS, 1)
        if is_one_down:
            await stage.stop(5)
        async with stage.through(1) as direct:
            with pytest.raises(PaxosKVError):
                await export(direct, tmp_path / "backup", lambda _: None)
        assert await export(kv, tmp_path / "backup", lambda _: None) == len(KEYS)
        assert marked(stage) == [1]

    run(script, "raft", nodes=5)


def test_a_backup_waits_for_a_check_that_outlasts_its_timeout(tmp_path, monkeypatch):
    async def script(stage, kv):
        await write(stage, "v")
        monkeypatch.setattr(MemoryStorage, "verify_index", lambda _: asyncio.sleep(20))
        assert await export(kv, tmp_path / "backup", lambda _: None) == len(KEYS)

    run(script, "raft", timeout=2)


@rules.catches("V3", "a snapshot trusts the index", "server.loader:Loader.scan", "after is None", "False")
def test_a_leader_finishes_no_snapshot_while_its_index_hides_keys():
    async def script(stage, _):
        await write(stage, "v")
        leader = stage.server(1).node.driver.engine.leader_hint
        await damage(stage, disk.HIDDEN_KEYS, leader)
        stage.cluster.add_joiner()
        await asyncio.sleep(10)
        assert marked(stage) == [leader]

    run(script, "raft")


def test_a_read_error_at_start_asks_for_a_restart(monkeypatch):
    async def fail(directory, *_):
        raise errors.read_failed(directory.path, "injected")

    async def script(stage, _):
        await stage.stop(3)
        monkeypatch.setattr(disk.SimulatedDirectory, "open_storage", fail)
        monkeypatch.setattr(stage.world, "fail", lambda *_: None)  # No fault of the simulator excuses this exit.
        stage.server(3).start()
        await asyncio.sleep(1)
        assert (marked(stage), stage.server(3).exit_code) == ([], 70)

    run(script)


async def fail_reads_until_marked(stage, *nodes):
    """Make some rows unreadable, until each node has found that and has exited."""
    await damage(stage, disk.FLIPPED_BIT, *nodes)
    await stage.until(lambda: marked(stage) == list(nodes), INTERVAL_S + 5)


def end_read_errors(stage, *nodes):
    for node in nodes:
        stage.server(node).drive.database.unreadable.clear()


@both_modes
def test_read_errors_that_pass_on_all_nodes_leave_no_mark(mode):
    async def script(stage, _):
        await fail_reads_until_marked(stage, 1, 2, 3)
        end_read_errors(stage, 1, 2, 3)
        await stage.start(1, 2, 3)
        assert await read(stage) == {b"v"}
        assert marked(stage) == []
        assert "mark removed" in stage.log(1)

    run(script, mode)


@both_modes
@rules.catches(
    "V5", "no check", "server.lifecycle.marks:clear_if_disproved", "await directory.check_from_disk()", "10**9", "paxos"
)
def test_a_mark_for_real_damage_survives_every_start(mode):
    async def script(stage, _):
        await fail_reads_until_marked(stage, 3)
        await stage.stop(1, 2)
        for _ in range(2):
            stage.server(3).kill()
            stage.server(3).start()
            await asyncio.sleep(2)
            assert (marked(stage), stage.server(3).node) == ([3], None)
        assert stage.log(3).count('event="mark kept"') == 2

    run(script, mode)


@rules.catches("V5", "commits are not counted", "server.lifecycle.marks:clear_if_disproved", "commits <", "0 >")
def test_a_mark_stays_if_the_intact_files_lack_the_latest_commits():
    async def script(stage, _):
        server = stage.server(3)
        earlier = server.drive.take_image()
        await fail_reads_until_marked(stage, 3)
        await stage.stop(1, 2)
        server.drive.restore(earlier._replace(files=server.drive.files))
        server.start()
        await asyncio.sleep(2)
        assert (marked(stage), server.node) == ([3], None)

    run(script)


async def mark_at_start(stage, monkeypatch, is_commit_known):
    """Let a start find node 3 damaged, while no peer runs that could tell an older copy from the latest."""
    await damage(stage, disk.FLIPPED_BIT, 3)
    server = stage.server(3)
    server.kill()
    server.drive.database.is_large = False
    await stage.stop(1, 2)
    if not is_commit_known:  # As in the marks that release 0.6.0 has set at a start.
        monkeypatch.setattr(disk.SimulatedDirectory, "count_commits", lambda _: None)
    server.start()
    await stage.until(lambda: marked(stage) == [3])
    server.kill()
    return server


@both_modes
@pytest.mark.parametrize("is_commit_known", [True, False])
@rules.catches("V5", "any files will do", CLEAR, "directory.has_changed_since_mark()", "False", "paxos", False)
def test_older_files_do_not_clear_the_mark_of_a_start(mode, is_commit_known):
    async def script(stage, _):
        earlier = stage.server(3).drive.take_image()
        server = await mark_at_start(stage, patch, is_commit_known)
        server.drive.restore(earlier._replace(files=server.drive.files))
        server.start()
        await asyncio.sleep(2)
        assert (marked(stage), server.node) == ([3], None)

    with pytest.MonkeyPatch.context() as patch:
        run(script, mode)


@pytest.mark.parametrize(("is_commit_known", "is_copied"), [(True, True), (False, False)])
def test_the_latest_files_clear_the_mark_of_a_start(is_commit_known, is_copied, monkeypatch):
    async def script(stage, _):
        server = await mark_at_start(stage, monkeypatch, is_commit_known)
        end_read_errors(stage, 3)
        if is_copied:
            server.drive.restore(server.drive.take_image())
        await stage.start(1, 3)
        assert (marked(stage), await read(stage, 3)) == ([], {b"v"})

    run(script)


@both_modes
def test_nodes_that_wait_to_rejoin_check_again_until_the_read_errors_have_ended(mode):
    async def script(stage, _):
        await fail_reads_until_marked(stage, 1, 2, 3)
        for server in stage.cluster.servers:
            start_with_rejoin(server)
        await asyncio.sleep(2 * REVIEW_S_MIN)
        end_read_errors(stage, 1, 2, 3)
        await stage.until(lambda: not marked(stage), 2 * REVIEW_S_MIN)
        assert await read(stage) == {b"v"}

    run(script, mode)


def test_a_journal_that_a_bug_cannot_replay_starts_no_rejoin(monkeypatch):
    def fail(*_):
        raise TypeError("injected")

    async def script(stage, _):
        await stage.stop(3)
        with monkeypatch.context() as patch:
            patch.setattr(PaxosEngine, "recover", fail)
            patch.setattr(stage.world, "fail", lambda *_: None)  # No fault of the simulator excuses this exit.
            start_with_rejoin(stage.server(3))
            await asyncio.sleep(10)
        assert "suspect a bug" in stage.server(3).exit_reason
        assert (marked(stage), stage.cluster.map.ids) == ([], (1, 2, 3))

    run(script)


ANY_MARK = ("storage.directory.lost_votes:can_be_disproved", "evidence.startswith(UNUSABLE) or", "True or")


@rules.catches("V5", "a lost write is disproved", *ANY_MARK)
def test_a_lost_write_stays_marked_although_the_disk_then_looks_consistent():
    async def script(stage, _):
        await damage(stage, disk.LOST_WRITE, 3)
        await stage.until(lambda: marked(stage), INTERVAL_S + 5)
        stage.server(3).drive.database.has_stale_rows = False  # The update of the totals was lost too.
        await stage.stop(1, 2)
        stage.server(3).start()
        await asyncio.sleep(2)
        assert (marked(stage), stage.server(3).node) == ([3], None)

    run(script)


@rules.catches("V5", "lost votes are disproved", *ANY_MARK)
def test_a_restored_disk_stays_marked_although_it_is_intact():
    async def script(stage, _):
        images = take_images(stage, 3)
        await write(stage, "v")
        restore(stage, images)
        await until_only_marked(stage, 3)
        await stage.stop(1, 2)
        stage.server(3).start()
        await asyncio.sleep(2)
        assert (marked(stage), stage.server(3).is_running) == ([3], False)

    run(script)


@both_modes
@rules.catches(
    "V5",
    "the ticket stays",
    "server.lifecycle.marks:clear_if_disproved",
    "directory.delete(node_files.TICKET)",
    "pass",
    "paxos",
    None,
)
@pytest.mark.parametrize("crash_at", [None, 1, 2])
def test_nodes_that_wait_to_rejoin_return_with_their_data_once_it_can_be_read(mode, crash_at):
    async def script(stage, _):
        servers, changes = stage.cluster.servers, []

        def crash(server):
            changes.append(server)
            if changes.count(server) == crash_at:
                server.kill()

        await fail_reads_until_marked(stage, 1, 2, 3)
        for server in servers:
            start_with_rejoin(server)
        await asyncio.sleep(5)
        assert all(node_files.TICKET in server.drive.files for server in servers)
        end_read_errors(stage, 1, 2, 3)
        stage.cluster.on_file_change = crash
        for _ in range(2):
            for server in servers:
                server.kill()
                server.start()
            await asyncio.sleep(2)
        assert all(server.drive.database.records for server in servers)
        assert (await read(stage), stage.cluster.map.ids) == ({b"v"}, (1, 2, 3))

    run(script, mode)


@both_modes
@pytest.mark.parametrize("has_rejoin", [False, True])
def test_a_truncated_database_is_marked_only_in_order_to_replace_the_node(mode, has_rejoin, monkeypatch):
    async def script(stage, _):
        async def open_storage(directory, *arguments):
            if directory._drive.database is truncated:
                raise errors.refusal(directory.path / datafile.FILE, "is truncated")
            return await open_intact(directory, *arguments)

        await write(stage, "v")
        await stage.stop(3)
        server, open_intact = stage.server(3), disk.SimulatedDirectory.open_storage
        truncated = server.drive.database
        monkeypatch.setattr(disk.SimulatedDirectory, "open_storage", open_storage)
        if has_rejoin:
            start_with_rejoin(server)
            await stage.until(lambda: stage.cluster.map.ids == (1, 2, 4), 60)
            assert await read(stage, 3) == {b"v"}
        else:
            monkeypatch.setattr(stage.world, "fail", lambda *_: None)  # No fault of the simulator excuses this exit.
            server.start()
            await stage.until(lambda: "is truncated" in server.exit_reason)
        assert lost_votes.FILE not in server.drive.files

    run(script, mode)


def test_the_first_pass_of_the_scrub_reads_the_disk_and_then_one_pass_in_each_interval(monkeypatch):
    async def scrub(storage, pause, reads_disk, reads_journal):
        passes.append(reads_disk)

    async def script(stage, _):
        await asyncio.sleep(7.5 * INTERVAL_S)

    passes = []
    assert DISK_INTERVAL_S == 3600
    monkeypatch.setattr(MemoryStorage, "scrub", scrub)
    monkeypatch.setattr("paxoskv.server.scrubber.DISK_INTERVAL_S", 2.5 * INTERVAL_S)
    run(script, nodes=1)
    assert passes == [True, False, False, True, False, False, True]


test_mutant = rules.mutant_test()
