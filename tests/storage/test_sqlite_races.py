"""A read takes several statements, and a checkpoint can run between any two.

The simulated and in-memory disks read atomically, so only these tests cover that.
"""

import random
from collections import defaultdict
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import pytest

from paxoskv.core.limits import HEAD_BYTES
from paxoskv.core.scan import after
from paxoskv.storage.database import record_reader
from paxoskv.storage.sqlite import SqliteStorage


def between_statements(
    storage: SqliteStorage, monkeypatch: pytest.MonkeyPatch, then: Callable[[], Awaitable[None]]
) -> None:
    """Await `then` after each read statement, except those that it issues itself."""
    is_inside = False

    async def interrupted(call: Callable[..., Awaitable[Any]], query: Callable[[], Any]) -> Any:
        nonlocal is_inside
        rows = await call(query)
        if not is_inside:
            is_inside = True
            await then()
            is_inside = False
        return rows

    for reader in (storage._reader, storage._scanner):
        monkeypatch.setattr(reader, "_call", partial(interrupted, reader._call))


async def scan_all(storage: SqliteStorage, limit: int | None = None, heads: bool = False) -> list[tuple[bytes, bytes]]:
    found: list[tuple[bytes, bytes]] = []
    start: bytes | None = b""
    while start is not None:
        records, last = await storage.scan(start, None, b"", limit, heads)
        found += records
        start = None if last is None else after(last)
    return found


async def test_a_page_keeps_keys_whose_records_grow_during_the_scan(
    sqlite_kit: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Records that no longer fit into one load must not be treated as deleted."""
    storage = await sqlite_kit.open()
    growing = [b"a%02d" % number for number in range(12)]
    await storage.write_records([(key, bytes(17_000)) for key in [*growing, b"untouched"]])
    changes = [(key, bytes(1 << 20)) for key in growing]

    async def grow() -> None:
        await storage.write_records(changes)
        changes.clear()

    between_statements(storage, monkeypatch, grow)
    assert [key for key, _ in await scan_all(storage)] == [*growing, b"untouched"]


@pytest.mark.parametrize(("count", "rows_max"), [(0, 32), (13, 32), (32, 288), (200, 288), (288, 1000), (900, 1000)])
async def test_a_range_gets_one_page_and_reads_few_rows_beyond_its_end(sqlite_kit, monkeypatch, count, rows_max):
    storage = await sqlite_kit.open()
    records = [(b"%04d" % number, bytes(20)) for number in range(1000)]
    await storage.write_records(records)
    verified, verify = [], record_reader.RecordReader._verify_page
    monkeypatch.setattr(
        record_reader.RecordReader, "_verify_page", lambda self, rows: verified.extend(rows.keys) or verify(self, rows)
    )
    assert await storage.scan(b"", b"%04d" % count, b"") == (records[:count], None)
    assert len(verified) <= rows_max


@pytest.mark.parametrize("seed", range(6))
async def test_reads_are_correct_during_checkpoints(
    sqlite_kit: Any, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """Each key that exists throughout is returned once, with a value that it had, and without a corruption error."""
    for name, value in (("SCAN_BYTES", 60_000), ("SCAN_ROWS", 4), ("KEYS_ROWS", 3), ("LOAD_BYTES_MAX", 70_000)):
        monkeypatch.setattr(record_reader, name, value)
    rng = random.Random(seed)
    storage = await sqlite_kit.open()
    keys = [b"%02d" % number for number in range(16)]
    stored: dict[bytes, bytes | None] = {}
    had: defaultdict[bytes, set[bytes | None]] = defaultdict(set)

    async def change(count: int = 6) -> None:
        for key in (changed := rng.sample(keys, count)):
            size = rng.choice((0, 50, 2000, 2000, 17_000, 80_000) if key < b"04" else (50, 2000, 17_000, 80_000))
            stored[key] = rng.randbytes(size) or None
            had[key].add(stored[key])
        await storage.write_records([(key, stored[key]) for key in changed])

    await change(len(keys))
    between_statements(storage, monkeypatch, change)
    for way in ("scan", "short scan", "heads", "list", "load"):
        had.update({key: {stored[key]} for key in keys})
        found: list[tuple[bytes, bytes | None]] = []
        if way == "list":
            listed = [key async for some in storage.list_keys() for key in some]
        elif way == "load":
            while len(found) < len(keys):
                found += (await storage.load([key for key in keys if key not in dict(found)])).items()
            listed = sorted(dict(found))
        else:
            found += await scan_all(storage, 3 if way == "short scan" else None, way == "heads")
            listed = [key for key, _ in found]
        assert listed == sorted(set(listed)), way
        assert [key for key in keys if key not in listed and None not in had[key]] == [], way
        size = HEAD_BYTES if way == "heads" else None
        for key, record in found:
            assert (record and record[:size]) in {each and each[:size] for each in had[key]}, way
