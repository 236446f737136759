"""A node removes the journal of an earlier release before it serves, unless its disk is full."""

import asyncio
import itertools
from unittest import mock

from harness.rules import Rules

from paxoskv.sim.system.disk import WRITES
from paxoskv.sim.system.nodes import INJECTED_FAILURE
from sim.system.scripted import run
from sim.system.test_lost_votes import both_modes

rules = Rules()
KEYS = [b"key/%d" % number for number in range(20)]
REMOVING = "removing the old journal"
_REMOVE = "server.checkpointer:Checkpointer.remove_old_journal"


async def stop_with_old_journal(stage, kv, *nodes, value=b"old"):
    await kv.put_many(dict.fromkeys(KEYS, value))
    with mock.patch("paxoskv.server.lifecycle.run.LAST_CHECKPOINT_S_MAX", 0):  # Earlier releases take none.
        await stage.stop(*nodes)
    for node in nodes:
        stage.server(node).drive.database.age_journal()
        assert has_old_rows(stage, node)


def has_old_rows(stage, node=1):
    database = stage.server(node).drive.database
    return database.trimmed < database.old_journal_end


async def values(kv):
    return {each.value for each in await kv.get_many(KEYS)}


async def start_until_removing(stage):
    before = stage.world.marks[REMOVING]
    stage.server(1).start()
    assert await stage.world.wait_until(lambda: stage.world.marks[REMOVING] > before, 10, poll_s=0.00001)


@both_modes
@rules.catches(
    "C4", "an old journal is kept", "server.node:Node.recover", "self._storage.has_old_journal", "False", "paxos"
)
@rules.catches("C4", "a node serves before the trim", _REMOVE, "not self._storage.disk_full", "False", "paxos")
@rules.catches(
    "C4",
    "the engine runs during the first checkpoint",
    "server.checkpointer:Checkpointer._checkpoint",
    "if not self._is_starting:",
    "if True:",
    "raft",
)
def test_a_node_trims_an_old_journal_once_and_before_its_engine_runs(mode):
    async def script(stage, kv):
        assert not stage.world.marks[REMOVING]
        await stop_with_old_journal(stage, kv, 1)
        server, attached = stage.server(1), []
        server.start()
        attach = server.process.attach

        async def record_state(node, storage):
            attached.append((has_old_rows(stage), node.driver._timer))
            await attach(node, storage)

        server.process.attach = record_state
        assert await values(kv) == {b"old"}
        [(is_old, timer)] = attached
        assert not is_old
        assert timer is None, "an iteration has set the timer"

        await kv.put_many(dict.fromkeys(KEYS, "new"))
        await stage.restart(1)
        assert await values(kv) == {b"new"}
        assert stage.world.marks[REMOVING] == 1

    run(script, mode, nodes=1)


@both_modes
def test_a_crash_at_any_step_loses_nothing_and_the_next_start_removes_the_journal(mode):
    async def script(stage, kv):
        server, states = stage.server(1), set()
        for step in itertools.count():
            value = b"value %d" % step
            await stop_with_old_journal(stage, kv, 1, value=value)
            await start_until_removing(stage)
            await asyncio.sleep(step * 0.0003)
            has_started = server.node is not None
            server.kill()
            is_saved = any(value in record for record in server.drive.database.records.values())
            states.add((is_saved, has_old_rows(stage)))
            await stage.start(1)
            assert not has_old_rows(stage)
            assert await values(kv) == {value}
            if has_started:
                break
        assert states == {(False, True), (True, True), (True, False)}

    run(script, mode, nodes=1)


@both_modes
@rules.catches("C4", "a start waits for disk space", _REMOVE, " and not self._storage.disk_full", "", "paxos")
def test_a_node_starts_on_a_full_disk_and_removes_the_journal_once_there_is_space(mode):
    async def script(stage, kv):
        # A Raft cluster needs a write to elect a leader, so a majority must have space.
        nodes = (1, 2, 3) if mode == "paxos" else (1,)
        await stop_with_old_journal(stage, kv, *nodes)
        for node in nodes:
            stage.server(node).drive.fill(True)
        await stage.start(*nodes)
        assert "old journal kept" in stage.log(1)
        assert await values(kv) == {b"old"}
        await stage.restart(1)
        assert stage.server(1).exit_code is None
        assert has_old_rows(stage)

        for node in nodes:
            stage.server(node).drive.fill(False)
        await stage.until(lambda: not any(has_old_rows(stage, node) for node in nodes))
        await kv.put_many(dict.fromkeys(KEYS, "new"))
        assert await values(kv) == {b"new"}

    run(script, mode)


@both_modes
def test_a_stop_or_a_failed_write_ends_the_start_and_keeps_the_journal(mode):
    async def script(stage, kv):
        server = stage.server(1)
        await stop_with_old_journal(stage, kv, 1)
        await start_until_removing(stage)
        server.drive.hung_until[WRITES] = stage.now + 2
        await stage.stop(1)
        assert "stopping before it is ready" in stage.log(1)
        assert (server.exit_code, has_old_rows(stage)) == (None, True)

        await start_until_removing(stage)
        server.drive.database.user.fail(OSError(INJECTED_FAILURE))
        await stage.until(lambda: not server.is_running)
        assert (server.exit_code, has_old_rows(stage)) == (70, True)

        await stage.start(1)
        assert not has_old_rows(stage)
        assert await values(kv) == {b"old"}

    run(script, mode, nodes=1)


test_mutant = rules.mutant_test()
