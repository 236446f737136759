"""The migration mechanism, driven by invented future formats. `tests/compat` migrates released data."""

import asyncio
import sys
from subprocess import PIPE

import pytest

from paxoskv.core.errors import StorageError
from paxoskv.storage.directory import datafile, formats, integrity
from paxoskv.storage.directory.formats import MIGRATIONS, Migration

NEXT = formats.current() + 1


def test_every_format_since_the_oldest_has_one_step():
    assert [step.format for step in MIGRATIONS] == list(range(formats.OLDEST + 1, NEXT))


async def test_journal_rows_are_converted_by_exactly_the_steps_that_follow_them(sqlite_kit, read_journal, monkeypatch):
    steps = [
        Migration(NEXT, upgrade_row=lambda mode, row: row + b" " + mode.encode()),
        Migration(NEXT + 1),
        Migration(NEXT + 2, upgrade_row=lambda mode, row: row + b"!"),
    ]
    for count, row in [(0, b"old"), (1, b"middle"), (3, b"new")]:
        monkeypatch.setattr(formats, "MIGRATIONS", (*MIGRATIONS, *steps[:count]))
        storage = await sqlite_kit.open()
        storage.append(1, row)
        await storage.close()
    assert await read_journal(await sqlite_kit.open()) == [b"old paxos!", b"middle!", b"new"]


async def test_a_step_that_fails_halfway_leaves_the_previous_format_intact(sqlite_kit, monkeypatch):
    storage = await sqlite_kit.open()
    await storage.write_records([(b"key", b"record")])
    await sqlite_kit.crash(storage)
    failing = Migration(NEXT, ("DELETE FROM records", "DELETE FROM missing"))
    monkeypatch.setattr(formats, "MIGRATIONS", (*MIGRATIONS, failing))
    with pytest.raises(StorageError, match="no such table"):
        await sqlite_kit.open()
    monkeypatch.setattr(formats, "MIGRATIONS", MIGRATIONS)
    assert await (await sqlite_kit.open()).load([b"key"]) == {b"key": b"record"}


async def test_a_newer_format_that_is_only_in_the_wal_is_refused_untouched(sqlite_kit):
    storage = await sqlite_kit.open()
    await storage.queue.connection.run(f"PRAGMA user_version = {NEXT}")
    await sqlite_kit.crash(storage)
    assert integrity.read_header_format(sqlite_kit.folder / datafile.FILE) == NEXT - 1
    before = {path: path.read_bytes() for path in sqlite_kit.folder.iterdir()}
    with pytest.raises(StorageError, match=f"has format {NEXT}, newer"):
        await sqlite_kit.open()
    assert {path: path.read_bytes() for path in before} == before


READER = """
import sqlite3, sys
database = sqlite3.connect(sys.argv[1], isolation_level=None)
database.execute("BEGIN").execute("SELECT * FROM meta").fetchall()
print(flush=True)
sys.stdin.readline()
"""


async def test_storage_does_not_open_until_the_header_has_the_new_format(sqlite_kit, monkeypatch):
    await (await sqlite_kit.open()).close()
    path = sqlite_kit.folder / datafile.FILE
    monkeypatch.setattr(formats, "MIGRATIONS", (*MIGRATIONS, Migration(NEXT)))
    reader = await asyncio.create_subprocess_exec(sys.executable, "-c", READER, path, stdin=PIPE, stdout=PIPE)
    await reader.stdout.readline()
    for _ in range(2):  # The second attempt finds the step committed.
        with pytest.raises(StorageError, match="another program"):
            await sqlite_kit.open()
    await reader.communicate(b"\n")
    await sqlite_kit.open()
    assert integrity.read_header_format(path) == NEXT
