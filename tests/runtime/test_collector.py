"""Scheduling of Python's garbage collector."""

import asyncio
import gc
import weakref
from collections.abc import Iterator
from pathlib import Path

import pytest

import paxoskv
from paxoskv.core.cluster.membership import Identity
from paxoskv.core.scan import ScanOperation
from paxoskv.paxos.records import Record
from paxoskv.runtime.collector import Collector
from paxoskv.runtime.logs import NodeLog
from paxoskv.server import config
from paxoskv.server.modes import MODES
from paxoskv.server.node import Node
from paxoskv.storage.sqlite import SqliteStorage
from paxoskv.tools.local.launcher import free_base_port


class Cycle:
    def __init__(self) -> None:
        self.itself = self


@pytest.fixture
def collector(monkeypatch: pytest.MonkeyPatch) -> Iterator[Collector]:
    monkeypatch.setattr("sys.getallocatedblocks", lambda: 100_000)
    yield Collector(0)
    gc.enable()
    gc.unfreeze()


def test_young_garbage_is_collected_promptly(collector: Collector) -> None:
    garbage = weakref.ref(Cycle())
    collector.collect(0)
    assert garbage() is None


def test_a_full_collection_runs_only_for_growth_outside_the_cache(
    collector: Collector, monkeypatch: pytest.MonkeyPatch
) -> None:
    cycle = Cycle()
    garbage = weakref.ref(cycle)
    collector.collect(0)
    del cycle
    monkeypatch.setattr("sys.getallocatedblocks", lambda: 3_000_000)
    collector.collect(256 << 20)
    assert garbage() is not None
    collector.collect(1 << 20)
    assert garbage() is None


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.usefixtures("collector")
async def test_scan_pages_form_no_reference_cycles(mode: str, tmp_path: Path) -> None:
    base = free_base_port(1)
    path = tmp_path / "cluster.toml"
    path.write_text(config.render("c", mode, [(1, f"127.0.0.1:{base + 1}", f"127.0.0.1:{base + 101}", "node-1")]))
    loaded, options = config.load(path), config.Options()
    storage = await SqliteStorage.open(tmp_path / "node-1", Identity("c", 1, mode, (1,)))
    engine = MODES[mode].build(loaded, 1, options, storage)
    node = Node(loaded, 1, options, storage, engine, MODES[mode].codec, NodeLog(92, "error"))
    await node.recover()
    node.start()
    server = await asyncio.get_running_loop().create_server(node.clients.accept, "127.0.0.1", base + 1)
    try:
        async with paxoskv.connect(f"127.0.0.1:{base + 1}", timeout=30.0) as kv:
            await kv.put("k", "v")
            assert len([found async for found in kv.scan()]) == 1
        reader, writer = await asyncio.open_connection("127.0.0.1", base + 1)
        writer.write(b"SCAN 0\r\nKEYS *\r\nDBSIZE\r\nRANDOMKEY\r\nFLUSHALL\r\nQUIT\r\n")
        assert (await reader.read()).endswith(b":1\r\n$1\r\nk\r\n+OK\r\n+OK\r\n")
        writer.close()
        assert [each for each in gc.get_objects() if type(each) is ScanOperation] == []
    finally:
        server.close()
        await node.stop()
        await storage.close()


def test_records_leave_the_collectors_sight_and_are_still_freed(collector: Collector) -> None:
    class Payload:
        pass

    collector, record = Collector(0, Record), Record(b"key")
    record.fast_batch = payload = Payload()
    payload.cycle, alive = payload, weakref.ref(payload)
    del payload
    collector.collect(0)
    gc.collect()
    assert (gc.is_tracked(record), alive() is not None) == (False, True)
    del record
    gc.collect()
    assert alive() is None
