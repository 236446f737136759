"""A backup overlaps its pages, and saves the same keys whatever becomes of the splits."""

import asyncio
import random

import pytest
from harness.backups import read_backup
from sim.system.scripted import run

from paxoskv import BadRequest, Unavailable
from paxoskv.backup import export, pages
from paxoskv.backup.read_ahead import ReadAhead
from paxoskv.core.scan import UNBOUNDED
from paxoskv.server.admin import backup_calls
from paxoskv.wire import backup as wire

KEYS = [b"%04d" % number for number in range(300)]


async def nothing():
    pass


@pytest.mark.parametrize("seed", range(30))
async def test_every_key_comes_once_and_in_order_whatever_the_splits_are(seed):
    rng, unread = random.Random(seed), set()

    async def delay():
        for _ in range(rng.choice([0, 1, 5, 30])):
            await asyncio.sleep(0)

    async def read(start, end):
        await delay()
        if rng.random() < 0.1:
            return [], start, UNBOUNDED
        keys, count = [key for key in KEYS if key >= (start or b"") and (end is None or key < end)], rng.randrange(6)
        unread.add(page := rng.randbytes(8))
        return [(key, page) for key in keys[:count]] or [(None, page)], (keys[count:] or [None])[0], 1

    async def find_splits(after):
        await delay()
        if rng.random() < 0.05:
            raise Unavailable("the node has failed")
        return [rng.choice(KEYS) + rng.choice([b"", b"x"]) for _ in range(rng.randrange(1, 20))]

    found, tasks = [], asyncio.all_tasks()
    async for entries, _, _ in ReadAhead(read, find_splits).pages(nothing):
        assert len(unread) <= 20
        unread.remove(entries[0][1])
        found += [key for key, _ in entries if key]
    assert found == KEYS
    assert asyncio.all_tasks() == tasks


@pytest.mark.parametrize("nodes", ["new", "refuse splits", "never answer", "are on a thin link"])
@pytest.mark.parametrize("mode", ["paxos", "raft"])
@pytest.mark.interpreted
def test_a_backup_reads_several_pages_at_once_if_the_nodes_tell_it_where(mode, nodes, tmp_path, monkeypatch):
    values, call, reading, most = {b"%04d" % number: bytes(20_000) for number in range(200)}, pages.call, set(), []

    async def observed_call(kv, name, request, *arguments, **options):
        if name == wire.FIND_SPLITS and nodes == "refuse splits":
            raise BadRequest("refused")
        if name == wire.FIND_SPLITS and nodes == "never answer":
            await asyncio.Event().wait()
        if name != wire.READ_PAGE:
            return await call(kv, name, request, *arguments, **options)
        reading.add(request)
        most.append(len(reading))
        page = await call(kv, name, request, *arguments, **options)
        reading.remove(request)
        return page

    async def script(stage, kv):
        await kv.put_many(values)
        await asyncio.sleep(1)
        for server in stage.cluster.servers:
            server.node.context.spawn(server.node.driver.checkpointer.checkpoint_now())
        await stage.until(lambda: all(len(each.drive.database.records) >= 200 for each in stage.cluster.servers), 60)
        if nodes == "are on a thin link":
            stage.limit_bandwidth(500_000)
        await export.export(kv, tmp_path / "backup", lambda text: None, on_doubt=pytest.fail)

    monkeypatch.setattr(backup_calls, "_SPLIT_KEYS", 17)
    monkeypatch.setattr(pages, "call", observed_call)
    run(script, mode)
    assert {key: value for key, (value, _, _) in read_backup(tmp_path / "backup")[0].items()} == values
    assert max(most) == (4 if nodes == "new" else 1)
