"""Abandoning a restore while its blocks are in flight, in virtual time."""

import asyncio
import contextlib
from functools import partial

import pytest
from harness.backups import write_backup
from harness.mutants import Mutant, planted
from sim.system.scripted import run

from paxoskv import BadRequest, PaxosKVError
from paxoskv.backup.abandon import abandon_restore
from paxoskv.backup.restore import Restore
from paxoskv.client.requests.rpc import call
from paxoskv.wire import backup as wire

DIGEST = b"d" * 32
FLOOR = 2**50
MODES = pytest.mark.parametrize("mode", ["paxos", "raft"])


async def begin(kv, run_id=b"first", floor=FLOOR):
    return await call(kv, wire.BEGIN_RESTORE, wire.BeginRestore(DIGEST, floor, 1, 1, run_id), int, timeout=30)


async def write(kv, key, run_id=b"first", node=None):
    await call(kv, wire.RESTORE_BLOCK, wire.RestoreBlock(DIGEST, [(key, b"v", 1, 0)], run_id), int, node=node)


async def finish(kv, run_id=b"first"):
    await call(kv, wire.SAVE_PROGRESS, wire.RestoreProgress(DIGEST, 1, True, run_id), int)


async def keys(kv):
    return [found.key async for found in kv.scan()]


@MODES
def test_an_abandoned_run_can_neither_write_nor_finish_even_if_its_file_is_restored_again(mode):
    async def script(stage, kv):
        assert not (await abandon_restore(kv, print)).abandoned
        await begin(kv)
        await write(kv, b"a")
        assert (await abandon_restore(kv, print)).abandoned
        assert not any(server.node.restore.unfinished for server in stage.cluster.servers)
        for step in (write(kv, b"b"), finish(kv), begin(kv), begin(kv, b"second")):
            with pytest.raises(BadRequest, match="was abandoned"):
                await step
        assert await keys(kv) == [b"a"]
        await kv.delete("a")
        assert await begin(kv, b"second", floor=0) == 0
        for step in (write(kv, b"b"), finish(kv)):
            with pytest.raises(BadRequest, match="taken over"):
                await step
        await write(kv, b"a", b"second")
        await finish(kv, b"second")
        assert not (await abandon_restore(kv, print)).abandoned
        assert (await kv.get("a")).version > FLOOR

    run(script, mode)


def check_a_run_without_an_id_matches_no_other(mode, first, second):
    """Release e889a799 sends no id."""

    async def script(stage, kv):
        await begin(kv, first)
        await write(kv, b"a", first)
        await abandon_restore(kv, print)
        await kv.delete("a")
        await begin(kv, second)
        for step in (partial(write, kv, b"b"), partial(finish, kv)):
            try:
                await step(first)
            except BadRequest as error:
                refusals.append("taken over" in str(error))
        with contextlib.suppress(BadRequest):
            await write(kv, b"a", second)
            await finish(kv, second)
        found.extend(await keys(kv))

    refusals, found = [], []
    run(script, mode)
    assert (refusals, found) == ([True, True], [b"a"])


@MODES
@pytest.mark.parametrize("ids", [(b"first", b""), (b"", b"second")])
def test_a_run_without_an_id_matches_no_other(mode, ids):
    check_a_run_without_an_id_matches_no_other(mode, *ids)


@pytest.mark.parametrize(
    ("ids", "condition"),
    [((b"first", b""), "progress.run and progress.run != run"), ((b"", b"second"), "run and progress.run != run")],
)
def test_a_mutant_that_lets_an_empty_id_match_is_caught(ids, condition):
    where = "paxoskv.server.admin.restore_calls:RestoreCalls._read_claim"
    with planted(Mutant("empty id", "", where, "progress.run != run", condition)), pytest.raises(AssertionError):
        check_a_run_without_an_id_matches_no_other("paxos", *ids)


@MODES
def test_the_command_keeps_its_id_while_a_node_is_down(mode, tmp_path):
    async def script(stage, kv):
        with stage.killed(3), write_backup(tmp_path / "backup", [(b"a", b"v", 1, 0)]).open("rb") as stream:
            await asyncio.sleep(3)
            await Restore(stream, "backup", print).run(kv)
        assert (await abandon_restore(kv, print)).run

    run(script, mode)


def abandon_during_a_slow_block(mode, delayed):
    """Node 3 takes two seconds to start a block's puts, or to get the result of its read of the claim."""

    async def script(stage, kv):
        await begin(kv)
        node, is_held = stage.cluster.servers[2].node, []
        dispatcher = node.dispatcher
        submit, execute = dispatcher.submit, dispatcher.execute

        def submit_late(puts, session):
            dispatcher.submit = submit
            is_held.append(True)
            node.context.loop.call_later(2, submit, puts, session)

        async def execute_late(operation):
            result = await execute(operation)
            if not is_held and operation.deadline > dispatcher.now() + 5:  # Not a poll.
                is_held.append(True)
                await asyncio.sleep(2)
            return result

        if delayed == "puts":
            dispatcher.submit = submit_late
        else:
            dispatcher.execute = execute_late
        block = asyncio.create_task(write(kv, b"late", node=3))
        assert await stage.world.wait_until(lambda: is_held, 1, poll_s=0.005)
        await abandon_restore(kv, print)
        for key in await keys(kv):
            await kv.delete(key)
        with contextlib.suppress(PaxosKVError):
            await block
        found.extend(await keys(kv))

    found = []
    run(script, mode)
    return found


@MODES
@pytest.mark.parametrize("delayed", ["puts", "claim"])
def test_no_block_is_written_after_the_abandon_returns(mode, delayed):
    assert abandon_during_a_slow_block(mode, delayed) == []


@pytest.mark.parametrize(
    ("delayed", "where", "old", "new"),
    [
        ("puts", "restore_calls:RestoreCalls._drain", "if self._writing:", "if False:"),
        ("claim", "restore_state:RestoreState._learn", "version <= self._version", "False"),
    ],
)
def test_a_mutant_that_lets_a_late_block_through_is_caught(delayed, where, old, new):
    with planted(Mutant("late block", "", f"paxoskv.server.admin.{where}", old, new)):
        assert abandon_during_a_slow_block("paxos", delayed) == [b"late"]


@MODES
def test_a_node_that_cannot_confirm_is_waited_out(mode):
    async def script(stage, kv):
        await begin(kv)
        reports, loop = [], asyncio.get_running_loop()
        with stage.killed(3):
            await asyncio.sleep(3)
            began = loop.time()
            assert (await abandon_restore(kv, reports.append)).abandoned
            assert wire.STEP_S_MAX <= loop.time() - began < wire.STEP_S_MAX + 2
        assert "node 3" in reports[0]

    run(script, mode)
