"""A power cut at any step of a rebuild leaves the old files for a salvage, or the new ones. The next start finishes."""

import sys

import pytest
from harness import marked_start
from harness.power_cut import Disk
from storage.directory.test_damaged_wal import FRAME
from storage.directory.test_rebuild import BAD_PAGE, KEY, KEYS, WRONG_SUM, Store, check_rebuilt, record_of
from storage.test_power_cut import shim  # noqa: F401 (a fixture)
from storage.test_recheck import crash

from paxoskv.core.errors import StorageError
from paxoskv.storage.directory import damaged_files, damaged_wal, datafile, lost_votes, rebuild, rebuilds, walfile
from paxoskv.storage.journal import journal

OLD_FILES = (datafile.FILE, datafile.FILE + "-wal", datafile.JOURNAL)


async def mark_store(kit, monkeypatch, finding, damages_wal=False):
    """Return the store of a killed node that has found a damaged row, and whose WAL holds a later write."""
    monkeypatch.setattr(journal, "EXTENT_BYTES", marked_start.EXTENT_BYTES)
    store = await Store(kit).fill()
    storage = await kit.open()
    await storage.remember_peer(3, "uuid")
    await store.write(storage, {KEYS[0]: record_of(KEYS[0], 3000)})
    await crash(kit, storage)
    with store.path.open("r+b") as file:
        file.seek(store.new.index(b"2000 of " + KEY))
        file.write(b"3")
    if damages_wal:
        with (kit.folder / OLD_FILES[1]).open("r+b") as file:
            file.seek(walfile.HEADER_BYTES + FRAME)  # The header of a frame that the last write has superseded.
            file.write(b"!")
    evidence = lost_votes.with_commits(finding, storage.boundary(), rebuild.count_writes(storage.queue.meta))
    lost_votes.mark(kit.folder, evidence)
    store.marked = {name: (kit.folder / name).read_bytes() for name in OLD_FILES}
    return store


def record_start(folder, shim, *unsynced):  # noqa: F811
    disk = Disk(folder)
    assert disk.run(shim, [sys.executable, marked_start.__file__, str(folder), *unsynced]) == 0
    return disk


def list_steps(disk):
    """Return the cuts around each sync and each change of a name. `Disk.cut` tears the writes in between."""
    steps = [at for at, each in enumerate(disk.log) if each.kind in ("sync", "mkdir", "rename", "unlink")]
    return sorted({at + after for at in steps for after in (0, 1)})


async def check_cut(store, disk, cut, folder):
    disk.follow(cut)
    disk.cut(folder)
    path = damaged_files.locate(folder, datafile.FILE)
    if path.read_bytes() == store.marked[datafile.FILE]:
        assert lost_votes.read(folder) is not None
        assert {name: damaged_files.locate(folder, name).read_bytes() for name in OLD_FILES} == store.marked
    else:
        assert check_rebuilt(path, store.written) == {KEY}
    await marked_start.review(folder)
    assert check_rebuilt(folder / datafile.FILE, store.written) == {KEY}
    assert not list(folder.glob(f"{rebuilds.NEW_FILE}*")) + list(folder.glob(damaged_wal.FILE))
    kept = [{path.name: path.read_bytes() for path in each.iterdir()} for each in rebuilds.list_replaced(folder)]
    assert any([all([files.get(name) == store.marked[name] for name in OLD_FILES[:2]]) for files in kept])


@pytest.mark.parametrize("finding", [BAD_PAGE, WRONG_SUM], ids=["bad page", "wrong sum"])
async def test_a_rebuild_survives_a_power_cut_at_every_step(sqlite_kit, monkeypatch, shim, tmp_path, finding):  # noqa: F811
    store = await mark_store(sqlite_kit, monkeypatch, finding)
    disk = record_start(sqlite_kit.folder, shim)
    for cut in list_steps(disk):
        await check_cut(store, disk, cut, tmp_path / "after" / str(cut))


async def test_a_rebuild_from_a_damaged_wal_survives_a_power_cut_at_every_step(sqlite_kit, monkeypatch, shim, tmp_path):  # noqa: F811
    store = await mark_store(sqlite_kit, monkeypatch, BAD_PAGE, damages_wal=True)
    disk = record_start(sqlite_kit.folder, shim)
    assert any([each.path.name == damaged_wal.FILE for each in disk.log])
    for cut in list_steps(disk):
        await check_cut(store, disk, cut, tmp_path / "after" / str(cut))


async def test_a_rebuild_survives_a_second_power_cut_while_the_first_is_undone(sqlite_kit, monkeypatch, shim, tmp_path):  # noqa: F811
    store = await mark_store(sqlite_kit, monkeypatch, BAD_PAGE)
    disk = record_start(sqlite_kit.folder, shim)
    renames = [at for at, each in enumerate(disk.log) if each.kind == "rename" and "-shm" not in each.path.name]
    assert [disk.log[at].path.name for at in renames] == [*OLD_FILES[:2], rebuilds.NEW_FILE]
    for first in renames[1:]:
        disk.follow(first)
        disk.cut(tmp_path / f"disk-{first}")
        again = record_start(tmp_path / f"disk-{first}", shim)
        for cut in list_steps(again):
            await check_cut(store, again, cut, tmp_path / "after" / f"{first}-{cut}")


async def test_a_mutant_that_does_not_sync_the_new_database_is_caught(sqlite_kit, monkeypatch, shim, tmp_path):  # noqa: F811
    store = await mark_store(sqlite_kit, monkeypatch, BAD_PAGE)
    disk = record_start(sqlite_kit.folder, shim, rebuilds.NEW_FILE)

    async def check_all():
        for cut in list_steps(disk)[-12:]:
            await check_cut(store, disk, cut, tmp_path / "after" / str(cut))

    with pytest.raises((AssertionError, StorageError)):
        await check_all()
