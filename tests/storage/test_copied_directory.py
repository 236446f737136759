"""A directory that is copied while its node runs, and again after a clean stop, opens whole or is refused unmarked."""

import random
import shutil

import pytest
from storage.test_recheck import crash
from storage.test_scrub import KEYS, filled, flip_bit, large_store, no_pause  # noqa: F401 (a fixture)

from paxoskv.core.errors import StorageError
from paxoskv.core.lost_votes import Damaged
from paxoskv.storage.directory import datafile, integrity, walfile
from paxoskv.storage.errors import Unusable

WAL = "paxoskv.db-wal"


async def copy_twice(kit, rng):
    """Return the records. `kit` continues with the copy."""
    storage, copy = await filled(kit), kit.root / "copy"
    records = await storage.load(KEYS)

    async def write(rounds):
        for _ in range(rounds):
            changed = {key: rng.randbytes(rng.choice((9, 900))) for key in rng.sample(KEYS, rng.choice((1, 200)))}
            records.update(changed)
            await storage.write_records(list(changed.items()))

    await write(rng.randint(1, 3))
    shutil.copytree(kit.folder, copy)
    if rng.random() < 0.3:
        await storage.close()
        storage = await kit.open()
    await write(rng.randint(0, 3))
    await storage.close()
    shutil.copytree(kit.folder, copy, dirs_exist_ok=True, ignore=kit.ignored)
    kit.folder = copy
    return records


@pytest.mark.parametrize("seed", range(4))
async def test_the_second_copy_replaces_the_wal_of_the_first(sqlite_kit, seed):
    sqlite_kit.ignored = None
    records = await copy_twice(sqlite_kit, random.Random(seed))
    storage = await sqlite_kit.open()
    await storage.scrub(no_pause)
    assert await storage.load(KEYS) == records


@pytest.mark.parametrize("seed", range(8))
async def test_the_leftover_wal_of_an_earlier_release_is_named(sqlite_kit, seed):
    """Releases up to 0.5.0 leave no WAL at a clean stop."""
    sqlite_kit.ignored = shutil.ignore_patterns(WAL)
    records = await copy_twice(sqlite_kit, random.Random(seed))
    before = (sqlite_kit.folder / datafile.FILE).read_bytes()
    for _ in range(2):
        with pytest.raises(StorageError, match=f"{WAL} does not fit") as refused:
            await sqlite_kit.open()
        assert refused.type is StorageError, "neither a mark nor a rejoin may follow"
    assert (sqlite_kit.folder / datafile.FILE).read_bytes() == before
    (sqlite_kit.folder / WAL).unlink()
    assert await (await sqlite_kit.open()).load(KEYS) == records


async def crash_early_in_a_start(kit):
    """Leave a database that was closed cleanly, and a WAL without a commit."""
    await (await filled(kit)).close()
    (kit.folder / WAL).write_bytes(bytes(8192))


async def test_one_bad_read_after_an_early_crash_is_not_blamed_on_the_wal(sqlite_kit, monkeypatch):
    def fail_once(*_, **__):
        monkeypatch.setattr(integrity, "check_content", check_content)
        raise Damaged("injected")

    await crash_early_in_a_start(sqlite_kit)
    check_content = integrity.check_content
    monkeypatch.setattr(integrity, "check_content", fail_once)
    assert (await sqlite_kit.open()).record_count == len(KEYS) + 1


async def test_damage_after_an_early_crash_is_not_blamed_on_the_wal(sqlite_kit):
    await crash_early_in_a_start(sqlite_kit)
    flip_bit(sqlite_kit)
    with pytest.raises(Unusable, match="checksum"):
        await sqlite_kit.open()


async def test_the_index_that_a_killed_check_has_put_aside_is_not_used_for_a_later_wal(sqlite_kit):
    """An earlier release may run in between, and does not know the file."""
    storage = await filled(sqlite_kit)
    await crash(sqlite_kit, storage)
    with walfile.keeping_index(sqlite_kit.folder / datafile.FILE) as kept:
        earlier = kept.read_bytes()
    await crash(sqlite_kit, await sqlite_kit.open())
    (sqlite_kit.folder / kept.name).write_bytes(earlier)
    with walfile.keeping_index(sqlite_kit.folder / datafile.FILE) as current:
        assert current.read_bytes() != earlier
    assert [path.name for path in sqlite_kit.folder.glob("*-shm*")] == ["paxoskv.db-shm"]
