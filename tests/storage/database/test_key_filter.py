"""The saved key filter is returned only if the previous incarnation sealed exactly these bytes."""

import asyncio
import shutil

import pytest
from harness.waiting import eventually_async

from paxoskv.storage.database import filter_file
from paxoskv.storage.directory import datafile


async def save(storage, data, replaces=False):
    return await storage.save_key_filter([memoryview(data[:3]), memoryview(data[3:])], replaces)


async def reopened(kit, storage):
    await kit.crash(storage)
    return await kit.open()


async def test_a_filter_and_its_extensions_survive_crashes(kit, monkeypatch):
    monkeypatch.setattr(filter_file, "STEP_BYTES", 4)
    storage = await kit.open()
    assert await storage.read_key_filter() is None
    assert await save(storage, b"a longer first image", replaces=True)
    assert await save(storage, b"the image", replaces=True)
    assert await save(storage, b", more")
    storage = await reopened(kit, storage)
    assert await storage.read_key_filter() == b"the image, more"
    assert await save(storage, b"")
    await storage.close()
    storage = await kit.open()
    assert await storage.read_key_filter() == b"the image, more"
    assert await save(storage, b", again")
    assert await (await reopened(kit, storage)).read_key_filter() == b"the image, more, again"


@pytest.mark.parametrize("reads", [True, False])
async def test_an_incarnation_that_saves_no_filter_voids_it(kit, reads):
    storage = await kit.open()
    await save(storage, b"image", replaces=True)
    storage = await reopened(kit, storage)
    if reads:
        await storage.read_key_filter()
    await storage.reserve(storage.incarnation + 3)
    assert await (await reopened(kit, storage)).read_key_filter() is None


async def test_a_filter_survives_reserved_incarnations(kit):
    storage = await kit.open()
    await storage.reserve(3)
    await save(storage, b"image", replaces=True)
    storage = await reopened(kit, storage)
    assert await storage.read_key_filter() == b"image"
    await save(storage, b"")
    await storage.reserve(9)
    assert await (await reopened(kit, storage)).read_key_filter() == b"image"


CHANGES = {
    "deleted": lambda path: path.unlink(),
    "emptied": lambda path: path.write_bytes(b""),
    "older copy": lambda path: path.write_bytes(b"image"),
    "flipped bit": lambda path: path.write_bytes(b"image, mord"),
    "another node's": lambda path: path.write_bytes(b"another image, more"),
    "a directory": lambda path: (path.unlink(), path.mkdir()),
}


@pytest.mark.parametrize("change", CHANGES)
async def test_a_changed_file_is_rejected(sqlite_kit, change):
    storage = await sqlite_kit.open()
    await save(storage, b"image", replaces=True)
    await save(storage, b", more")
    await storage.close()
    CHANGES[change](sqlite_kit.folder / datafile.KEY_FILTER)
    assert await (await sqlite_kit.open()).read_key_filter() is None


async def test_an_unsealed_tail_is_ignored_and_overwritten(sqlite_kit):
    storage = await sqlite_kit.open()
    await save(storage, b"image", replaces=True)
    await storage.close()
    path = sqlite_kit.folder / datafile.KEY_FILTER
    path.write_bytes(b"image, written before a crash")
    storage = await sqlite_kit.open()
    assert await storage.read_key_filter() == b"image"
    await save(storage, b", more")
    assert path.read_bytes() == b"image, more"


@pytest.mark.parametrize("replaces", [True, False])
async def test_a_failed_save_voids_the_seal_and_leaves_the_storage_working(sqlite_kit, tmp_path, replaces):
    storage = await sqlite_kit.open()
    await save(storage, b"image", replaces=True)
    path = sqlite_kit.folder / datafile.KEY_FILTER
    path.rename(tmp_path / "kept")
    path.mkdir()
    assert not await save(storage, b"lost", replaces)
    await storage.write_records([(b"key", b"record")])
    await storage.reserve(5)
    await storage.close()
    path.rmdir()
    shutil.copy(tmp_path / "kept", path)
    assert await (await sqlite_kit.open()).read_key_filter() is None


async def test_closing_can_be_cancelled_while_a_save_hangs(sqlite_kit):
    storage = await sqlite_kit.open()
    storage.stall(True)
    saving = asyncio.create_task(save(storage, b"image", replaces=True))
    await eventually_async(lambda: storage.changing_s, interval_s=0)
    closing = asyncio.create_task(storage.close())
    await asyncio.sleep(0)
    for task in (closing, saving):
        task.cancel()
    await asyncio.wait([closing, saving])
    assert closing.cancelled()
    storage.stall(False)
    await storage.queue.connection.run("SELECT 1")  # The thread must not outlast the event loop.
