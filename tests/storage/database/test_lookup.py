"""Lookups use the helper connections only on a cold page cache, and do not wait for scans."""

import asyncio
import contextlib
import itertools
import sqlite3
import threading

import pytest

from paxoskv.core.errors import StorageError
from paxoskv.storage.database import lookup

RECORDS = {b"%03d" % number: b"record %d" % number for number in range(100)}
KEYS = list(RECORDS)


@pytest.fixture
async def cold(sqlite_kit, monkeypatch):
    """A storage whose lookups seem to read every key from the disk."""
    monkeypatch.setattr(lookup, "pages_read", itertools.count(0, 1000).__next__)
    storage = await sqlite_kit.open()
    await storage.write_records(list(RECORDS.items()))
    await storage.load(KEYS)
    return storage


def helpers(storage):
    return storage._reader._lookup._helpers


@contextlib.contextmanager
def hung(connection):
    released = threading.Event()
    connection.start(released.wait)
    try:
        yield
    finally:
        released.set()


async def test_a_cold_lookup_reads_on_all_connections_at_once(cold, monkeypatch):
    select, everyone = lookup._select, threading.Barrier(lookup.HELPERS + 1, timeout=60)

    def select_together(database, keys):
        everyone.wait()
        return select(database, keys)

    monkeypatch.setattr(lookup, "_select", select_together)
    assert cold.load_within([KEYS[0], *KEYS], 60.0) == RECORDS
    changes = {KEYS[1]: None, KEYS[2]: b"", KEYS[3]: bytes(lookup.INLINE_BYTES_MAX + 1)}
    await cold.write_records(list(changes.items()))
    assert list((await cold.load(KEYS)).items()) == list((RECORDS | changes).items())


async def test_a_small_or_warm_lookup_needs_no_helper(cold, monkeypatch):
    with hung(helpers(cold)[0]):
        assert cold.load_within(KEYS[:4], 60.0)
    monkeypatch.setattr(lookup, "pages_read", lambda: 0)
    for _ in range(4):
        await cold.load(KEYS)
    with hung(helpers(cold)[0]):
        assert cold.load_within(KEYS, 60.0) == RECORDS


async def test_damage_in_a_helpers_share_is_reported(cold):
    await cold.queue.connection.run("UPDATE records SET record = x'00' WHERE key = ?", (KEYS[1],))
    assert cold.load_within(KEYS, 60.0) is None
    with pytest.raises(StorageError, match="checksum"):
        await cold.load(KEYS)


async def test_a_failed_share_fails_the_lookup_once_the_others_have_ended(cold):
    first, *_, last = helpers(cold)
    first.raw.set_authorizer(lambda *_: sqlite3.SQLITE_DENY)
    with hung(last):
        assert cold.load_within(KEYS, 0.02) is None
        assert cold._reader.connection.is_late
    with pytest.raises(StorageError, match="authorized"):
        await cold.load(KEYS)


@pytest.mark.parametrize("has_ended", [False, True])
async def test_a_load_takes_over_the_records_of_a_late_read(cold, monkeypatch, has_ended):
    select, selected = lookup._select, []
    monkeypatch.setattr(lookup, "_select", lambda database, keys: selected.extend({*keys}) or select(database, keys))
    with hung(cold._reader.connection):
        assert cold.load_within(KEYS[:60], 0.001) is None
        load = asyncio.ensure_future(cold.load(KEYS)) if not has_ended else None
        await asyncio.sleep(0)
    await cold._reader.connection.call(lambda: None)
    assert await (load or cold.load(KEYS)) == RECORDS
    assert sorted(selected) == KEYS


async def test_a_write_outdates_a_late_read(cold):
    with hung(cold._reader.connection):
        assert cold.load_within(KEYS, 0.001) is None
    await cold._reader.connection.call(lambda: None)
    changes = {KEYS[0]: b"new", KEYS[1]: None}
    await cold.write_records(list(changes.items()))
    assert await cold.load(KEYS) == RECORDS | changes


async def test_closing_lets_a_cancelled_lookup_end(cold, sqlite_kit):
    with hung(cold._reader.connection):
        load = asyncio.create_task(cold.load(KEYS))
        await asyncio.sleep(0)
        load.cancel()
        closing = asyncio.create_task(cold.close())
        while cold._reader.connection in cold._connections:  # noqa: ASYNC110
            await asyncio.sleep(0.001)
    await closing
    assert (sqlite_kit.folder / "paxoskv.db-wal").stat().st_size == 0


async def test_a_slow_scan_delays_a_wal_restart_but_no_load(cold):
    with hung(cold._scanner.connection):
        scan = asyncio.create_task(cold.scan(b"", None, b""))
        restart = asyncio.create_task(cold.queue.submit(cold._maintenance.checkpoint_wal))
        while not (cold._scanner.lock._waiters or restart.done()):  # noqa: ASYNC110
            await asyncio.sleep(0.001)
        assert await cold.load(KEYS) == RECORDS
        assert not restart.done()
    assert await scan == (list(RECORDS.items()), None)
    await restart
