"""A node that finds damage marks its directory, and returns only under a new id."""

import asyncio
import random
from dataclasses import replace

import pytest
from harness.rules import Rules

from paxoskv.backup.export import export
from paxoskv.core.errors import PaxosKVError
from paxoskv.server.scrubber import INTERVAL_S
from paxoskv.sim.memory_storage import MemoryStorage
from paxoskv.sim.system import disk
from paxoskv.storage import errors
from sim.system.scripted import run
from sim.system.test_lost_votes import KEYS, both_modes, marked, read, write

rules = Rules()


async def damage(stage, kind, *nodes):
    for value in ("old", "v"):
        await write(stage, value)
        for node in nodes:
            running = stage.server(node).node
            running.context.spawn(running.driver.checkpointer.checkpoint_now())
        await asyncio.sleep(1)
    for node in nodes:
        assert stage.server(node).drive.damage_page(kind, random.Random(0))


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
        assert (marked(stage), server.exit_code) == ([3], 3)
        assert stage.server(1).node.context.vitals.scrubbed_at
        server.start()
        await stage.until(lambda: not server.is_running)
        assert "marked as damaged" in server.exit_reason
        assert "docs/reference/replacement.md" in server.exit_reason
        start_with_rejoin(server)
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


test_mutant = rules.mutant_test()
