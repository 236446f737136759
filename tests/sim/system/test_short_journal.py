"""Checkpoints follow the clock and end a clean stop, so that damage to the journal rarely costs a node (J1, J2)."""

import asyncio
import contextlib
import itertools
import random

import pytest
from harness.rules import Rules

from paxoskv.core.errors import PaxosKVError
from paxoskv.server.checkpointer import INTERVAL_S, REST_S
from paxoskv.server.lifecycle.run import DRAIN_S_MAX
from paxoskv.sim.system import disk
from sim.system.scripted import run
from sim.system.test_lost_votes import both_modes, marked, read, write

rules = Rules()
CHECKPOINTER = "server.checkpointer:Checkpointer."
NODE = ("server.node",)
TURN_S_MAX = REST_S + INTERVAL_S + 1


def journals(stage):
    return [len(server.drive.database.journal) for server in stage.cluster.servers]


def record_checkpoints(stage):
    """Return a list that gets the time and the server of each checkpoint's end."""
    ended = []
    stage.cluster.on_event = lambda server, event: event == "checkpoint" and ended.append((stage.now, server))
    return ended


async def keep_writing(kv, acknowledged, pause_s):
    for number in itertools.count():
        with contextlib.suppress(PaxosKVError):
            await kv.put(f"n{number}", "v")
            acknowledged.append(f"n{number}")
        await asyncio.sleep(pause_s)


@both_modes
@rules.catches("J1", "no checkpoint by the clock", CHECKPOINTER + "keep_journal_short", "self._start()", "pass", "raft")
def test_a_small_store_leaves_its_journal_and_then_rests(mode):
    async def script(stage, _):
        await write(stage, "v")
        assert all(journals(stage))
        await asyncio.sleep(TURN_S_MAX)
        assert journals(stage) == [0, 0, 0]
        ended = record_checkpoints(stage)
        await asyncio.sleep(TURN_S_MAX)
        assert ended == []
        for server in stage.cluster.servers:
            server.kill(cuts_power=True)
        await stage.start(1, 2, 3)
        assert await read(stage) == {b"v"}

    run(script, mode)


@both_modes
@rules.catches("J1", "all at once", "server.checkpointer:time_until_turn", "member < node", "False", "paxos")
def test_replicas_take_turns_once_a_minute(mode):
    async def script(stage, kv):
        ended = record_checkpoints(stage)
        writing = asyncio.ensure_future(keep_writing(kv, [], 2))
        await asyncio.sleep(TURN_S_MAX + INTERVAL_S)
        writing.cancel()
        assert len({server for _, server in ended[-3:]}) == 3
        assert [round(b - a) for (a, _), (b, _) in itertools.pairwise(ended[-4:])] == [INTERVAL_S / 3] * 3

    run(script, mode)


@both_modes
def test_requests_do_not_wait_for_a_checkpoint(mode):
    async def script(stage, kv):
        await write(stage, "v")
        for server in stage.cluster.servers:
            server.drive.hung_until[disk.WRITES] = stage.now + 2 * TURN_S_MAX
        checkpointers = [server.node.driver.checkpointer for server in stage.cluster.servers]
        await stage.until(lambda: all(each.running for each in checkpointers), TURN_S_MAX)
        began = stage.now
        await kv.put("k0", "new")
        assert (await kv.get("k0")).value == b"new"
        assert stage.now - began < 0.1

    run(script, mode)


@both_modes
@rules.catches("J1", "no checkpoint at a stop", CHECKPOINTER + "empty_journal", "+ timeout_s", "", "paxos")
def test_a_clean_stop_under_load_leaves_an_empty_journal(mode):
    async def script(stage, kv):
        acknowledged = []
        writers = [asyncio.ensure_future(keep_writing(kv, acknowledged, 0)) for _ in range(4)]
        for node in (1, 2, 3):
            await asyncio.sleep(0.05)
            await stage.stop(node)
            assert journals(stage)[node - 1] == 0
            await stage.start(node)
        for writer in writers:
            writer.cancel()
        await stage.restart(1, 2, 3)
        assert {(await kv.get(key)).value for key in set(acknowledged)} == {b"v"}

    run(script, mode)


@both_modes
@rules.catches("J1", "a stop cancels the checkpoint", "server.node:Node.stop", "spared=checkpointer.task", "", "paxos")
def test_a_stop_finishes_the_checkpoint_that_is_running(mode):
    async def script(stage, _):
        await write(stage, "v")
        server = stage.server(3)
        server.drive.hung_until[disk.WRITES] = stage.now + 2
        server.node.context.spawn(server.node.driver.checkpointer.checkpoint_now())
        await asyncio.sleep(0.1)
        await stage.stop(3)
        assert journals(stage)[2] == 0

    run(script, mode)


@rules.catches(
    "C1",
    "a stopped node ignores commits",
    "server.driver:Driver._on_committed",
    "record_commit(sequence)  #",
    "running  #",
)
def test_the_last_checkpoint_saves_the_state_of_a_row_that_is_committed_during_the_stop():
    async def script(stage, kv):
        await write(stage, "v")
        server = stage.server(3)
        server.drive.hung_until[disk.JOURNAL] = stage.now + 2
        server.drive.hung_until[disk.WRITES] = stage.now + 2.5
        await kv.put("late", "v")
        driver = server.node.driver
        await stage.stop(3)
        assert journals(stage)[2] == 0
        assert driver.checkpointer._committed == driver.appended

    run(script)


@both_modes
@pytest.mark.parametrize("fault", ["hangs", "is full"])
def test_a_stop_does_not_wait_long_for_a_disk_that_takes_no_checkpoint(mode, fault):
    async def script(stage, _):
        await write(stage, "v")
        # A leader would have to journal its handover.
        node = 2 if stage.server(1).node.driver.engine.leader_hint == 3 else 3
        server, began = stage.server(node), stage.now
        if fault == "hangs":
            server.drive.hung_until[disk.WRITES] = stage.now + 20
        else:
            server.drive.fill(True)
        await stage.stop(node)
        assert stage.now - began < DRAIN_S_MAX
        assert (server.exit_code, journals(stage)[node - 1] > 0) == (None, True)

    run(script, mode)


@both_modes
def test_a_power_cut_at_any_write_of_the_last_checkpoint_loses_nothing(mode, monkeypatch):
    writable, cut = disk._TimedStorage._writable, {}

    async def count_down(storage):
        database = await writable(storage)
        if cut and storage.drive is cut["server"].drive and cut["server"].node.context.stopped:
            cut["writes"] -= 1
            if cut["writes"] < 0:
                cut["server"].process.loop.exit()
        return database

    async def script(stage, _):
        server = stage.server(1)
        for writes in itertools.count():
            await write(stage, str(writes))
            cut.update(server=server, writes=writes)
            await stage.stop(1)
            was_cut = cut["writes"] < 0
            cut.clear()
            await stage.start(1)
            assert await read(stage) == {b"%d" % writes}
            if not was_cut:
                assert writes >= 2
                return

    monkeypatch.setattr(disk._TimedStorage, "_writable", count_down)
    run(script, mode, nodes=1)


@both_modes
@rules.catches(
    "J2", "Paxos reads its journal", "server.scrubber:keep_scrubbing", '!= "paxos"', '!= ""', "paxos", also=NODE
)
@rules.catches(
    "J2", "Raft skips its journal", "server.scrubber:keep_scrubbing", '!= "paxos"', '== ""', "raft", also=NODE
)
def test_damage_to_every_live_journal_stops_no_paxos_node(mode):
    async def script(stage, _):
        await write(stage, "v")
        for server in stage.cluster.servers:
            assert server.drive.damage_page(disk.JOURNAL_RECORD, random.Random(0))
        await asyncio.sleep(TURN_S_MAX)
        assert marked(stage) == ([] if mode == "paxos" else [1, 2, 3])
        if mode == "paxos":
            for server in stage.cluster.servers:
                server.kill(cuts_power=True)
            await stage.start(1, 2, 3)
            assert await read(stage) == {b"v"}

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("paxoskv.server.scrubber.INTERVAL_S", REST_S / 2)  # A pass comes before any checkpoint.
        run(script, mode)


test_mutant = rules.mutant_test()
