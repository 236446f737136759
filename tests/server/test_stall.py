"""Writes wait for checkpoints that fall behind, and for nothing else."""

import asyncio
from collections.abc import Sequence
from pathlib import Path

import pytest

from paxoskv.core.cluster.membership import Identity
from paxoskv.core.limits import Capacity
from paxoskv.core.operations import GET, OK, PUT, Operation
from paxoskv.core.results import Result
from paxoskv.runtime.logs import NodeLog
from paxoskv.server import config
from paxoskv.server.clients.stall import SLICE_S_MAX, STALL_S_MAX, WriteStall
from paxoskv.server.modes import MODES
from paxoskv.server.node import Node
from paxoskv.storage.contract import Saved
from paxoskv.storage.sqlite import SqliteStorage


def put(value: bytes = b"v", deadline: float = 1e9) -> Operation:
    return Operation(PUT, b"k", value, deadline=deadline)


def stalled(*writes: Operation) -> WriteStall:
    stall = WriteStall(Capacity(operations=10, operation_bytes=100))
    stall.saving(1000, 0.0)
    assert not stall.admit(list(writes), True, 0.0)
    return stall


def test_reads_pass_and_writes_keep_their_order() -> None:
    first, second, third, get = put(), put(), put(), Operation(GET, b"other")
    stall = stalled(first)
    assert stall.admit([second, get], True, 0.1) == [get]
    assert stall.admit([third], False, 0.25) == [first, second, third]
    assert (stall.waiting, stall.seconds) == ([], 0.25)


def test_writes_do_not_wait_for_a_hung_disk() -> None:
    stall = stalled(put())
    assert stall.deadline() == SLICE_S_MAX
    assert stall.admit([], True, SLICE_S_MAX)
    assert stall.admit([put()], True, SLICE_S_MAX)


def test_the_stall_on_a_slow_disk_is_bounded() -> None:
    stall = stalled(put())
    stall.saving(1, STALL_S_MAX - 0.01)
    assert stall.deadline() == STALL_S_MAX


def test_a_stall_uses_only_part_of_the_write_timeout() -> None:
    assert stalled(put(), put(deadline=0.1)).deadline() < 0.05


def test_peer_writes_do_not_starve_local_clients() -> None:
    stall = stalled(put())
    stall.saving(128, 0.0)
    assert stall.admit([], True, 0.0)


def test_the_stall_queue_is_bounded() -> None:
    assert len(stalled(put()).admit([put() for _ in range(9)], True, 0.0)) == 10
    assert len(stalled(put()).admit([put(bytes(100))], True, 0.0)) == 2


class Caller:
    """A fake client connection."""

    def completed(self, answer: asyncio.Future[Result], result: Result) -> bool:
        answer.set_result(result)
        return False

    def ask(self, node: Node, operation: Operation) -> asyncio.Future[Result]:
        answer = asyncio.get_running_loop().create_future()
        operation.target, operation.reply = self, answer
        node.driver.submit([operation])
        return answer


@pytest.mark.parametrize("mode", MODES)
async def test_a_bulk_load_goes_no_faster_than_checkpoints(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mode: str
) -> None:
    for patience in ("STALL_S_MAX", "SLICE_S_MAX"):
        monkeypatch.setattr(f"paxoskv.server.clients.stall.{patience}", 1e6)
    # The polls of the restore record would count as operations.
    monkeypatch.setattr("paxoskv.server.admin.restore_state.RestoreState._reaches_quorum", lambda self: False)
    path = tmp_path / "cluster.toml"
    path.write_text(config.render("c", mode, [(1, "127.0.0.1:1", "127.0.0.1:2", "node-1")]))
    cluster, options = config.load(path), config.Options(cache_bytes=1 << 20)
    storage = await SqliteStorage.open(tmp_path / "node-1", Identity("c", 1, mode, (1,)))
    may_checkpoint, write_records = asyncio.Event(), storage.write_records

    async def delayed_write_records(records: Sequence[Saved]) -> None:
        await may_checkpoint.wait()
        await write_records(records)

    monkeypatch.setattr(storage, "write_records", delayed_write_records)
    engine = MODES[mode].build(cluster, 1, options, storage)
    node = Node(cluster, 1, options, storage, engine, MODES[mode].codec, NodeLog(92, "error"))
    caller = Caller()
    await node.recover()
    node.start()
    try:
        async with asyncio.timeout(60):
            written = 0
            while not engine.is_under_memory_pressure:
                await caller.ask(node, Operation(PUT, b"%d" % written, bytes(100_000)))
                written += 1
            assert written < 40
            waiting = caller.ask(node, put())
            assert (await caller.ask(node, Operation(GET, b"0"))).value == bytes(100_000)
            assert engine.status()["engine"]["operations"] == written + 1, "the put has not reached the engine"
            may_checkpoint.set()
            assert (await waiting).status == OK
            assert node.status()["write_stall_s"] > 0
    finally:
        await node.stop()
        await storage.close()
