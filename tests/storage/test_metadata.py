"""`Storage.metadata`: small named values that the server keeps on its disk."""

import contextlib
import sqlite3

import pytest

from paxoskv.core.errors import StorageError


async def test_saved_metadata_is_merged_and_survives_a_crash(kit):
    storage = await kit.open()
    assert storage.metadata == {}
    await storage.save_metadata({"id": "007", "features": "a"})
    await storage.save_metadata({"features": "a,ü"})
    await storage.save_metadata({})
    assert storage.metadata == {"id": "007", "features": "a,ü"}
    await kit.crash(storage)
    assert (await kit.open()).metadata == {"id": "007", "features": "a,ü"}


async def test_metadata_names_do_not_collide_with_internal_ones(kit):
    storage = await kit.open()
    values = {"uuid": "x", "format": "y", "peer/2": "z"}
    await storage.save_metadata(values)
    await storage.close()
    reopened = await kit.open()
    assert (reopened.metadata, reopened.uuid, reopened.peers) == (values, storage.uuid, {})


async def test_a_failed_save_is_not_visible(kit, record_callbacks):
    storage = await kit.open()
    record_callbacks(storage)
    await kit.inject_failure(storage)
    with pytest.raises(StorageError):
        await storage.save_metadata({"id": "a"})
    assert storage.metadata == {}


async def test_corrupt_metadata_is_refused(sqlite_kit):
    storage = await sqlite_kit.open()
    await storage.save_metadata({"id": "right"})
    await storage.close()
    with contextlib.closing(sqlite3.connect(sqlite_kit.folder / "paxoskv.db", isolation_level=None)) as database:
        database.execute("UPDATE meta SET value = 'wrong' WHERE value = 'right'")
    with pytest.raises(StorageError, match="checksum"):
        await sqlite_kit.open()
