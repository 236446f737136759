"""The full check passes only intact files, and is asked only about marks that it can refute (V5)."""

import asyncio
import errno
import os
import shutil
from pathlib import Path
from unittest import mock

import pytest
from harness.mutants import Mutant, planted
from storage.test_scrub import (
    KEY,
    PAGE,
    damage_journal,
    filled,
    flip_bit,
    hide_keys,
    large_store,  # noqa: F401 (a fixture)
    lose_engine_write,
    lose_write,
    misdirect_write,
    no_pause,
    overwrite,
    page_with,
    run_earlier_release,
)
from storage.test_sqlite_damage import in_frame

from paxoskv.core.errors import StorageError
from paxoskv.core.lost_votes import Damaged
from paxoskv.storage import errors
from paxoskv.storage.directory import datafile, lost_votes, recheck

INDEX_LEAF = 10


def passes(kit):
    try:
        recheck.check_from_disk(kit.folder / datafile.FILE)
    except StorageError:
        return False
    return True


async def crash(kit, storage):
    """Continue with a copy of the files, including the WAL's index, which survives a killed process."""
    index = (kit.folder / "paxoskv.db-shm").read_bytes()
    await kit.crash(storage)
    (kit.folder / "paxoskv.db-shm").write_bytes(index)


def truncate(kit):
    os.truncate(kit.folder / datafile.FILE, len(kit.images[1]) - PAGE)


def delete_journal(kit):
    (kit.folder / datafile.JOURNAL).unlink()


FAULTS = [lose_write, lose_engine_write, hide_keys, flip_bit, misdirect_write, damage_journal, truncate, delete_journal]


@pytest.mark.parametrize("is_killed", [False, True])
@pytest.mark.parametrize("fault", [None, *FAULTS])
async def test_only_intact_files_pass_at_any_size(sqlite_kit, fault, is_killed):
    storage = await filled(sqlite_kit)
    await (crash(sqlite_kit, storage) if is_killed else storage.close())
    if is_killed:
        # The WAL still has the checkpointed pages, which would hide the damage, and make it harmless.
        await (await sqlite_kit.open()).close()
        await crash(sqlite_kit, await sqlite_kit.open())
    if fault:
        fault(sqlite_kit)
    assert [passes(sqlite_kit), passes(sqlite_kit)] == [fault is None] * 2


async def check_twice_with_a_damaged_last_commit(kit):
    storage = await filled(kit)
    await storage.remember_peer(2, "uuid")
    await crash(kit, storage)
    in_frame(0)(kit.folder)
    return [passes(kit), passes(kit)]


async def test_a_failed_check_keeps_the_evidence_of_a_damaged_last_commit(sqlite_kit):
    assert await check_twice_with_a_damaged_last_commit(sqlite_kit) == [False, False]


async def check_a_lost_write_without_totals(kit):
    await run_earlier_release(kit)
    lose_write(kit)
    return [passes(kit)]


async def test_a_database_without_totals_does_not_pass(sqlite_kit):
    assert await check_a_lost_write_without_totals(sqlite_kit) == [False]


async def check_a_flipped_bit(kit):
    await (await filled(kit)).close()
    flip_bit(kit)
    return [passes(kit)]


CHECK = "paxoskv.storage.directory.recheck:check_from_disk"
MUTANTS = {
    Mutant("a large store is not checked", "V5", CHECK, "path, 0, None", "path, 1, None"): check_a_flipped_bit,
    Mutant("no totals are needed", "V5", CHECK, "totals is None or totals.crcs is None", "False"): (
        check_a_lost_write_without_totals
    ),
    Mutant(
        "the WAL's index is rebuilt", "V5", CHECK, "walfile.keeping_index(path)", "walfile.contextlib.nullcontext()"
    ): (check_twice_with_a_damaged_last_commit),
}


@pytest.mark.interpreted
@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
async def test_a_mutant_passes_damaged_files(sqlite_kit, mutant):
    with planted(mutant):
        assert (await MUTANTS[mutant](sqlite_kit))[-1]


async def test_an_ordinary_start_keeps_that_evidence_too(sqlite_kit):
    storage = await filled(sqlite_kit)
    await storage.remember_peer(2, "uuid")
    await crash(sqlite_kit, storage)
    in_frame(0)(sqlite_kit.folder)
    for _ in range(2):
        with pytest.raises(errors.Unusable, match="lost recent commits"):
            await sqlite_kit.open()
    assert not passes(sqlite_kit)


async def test_the_check_counts_the_commits_that_the_node_had_made(sqlite_kit):
    storage = await filled(sqlite_kit)
    await storage.trim(1)
    await crash(sqlite_kit, storage)
    assert recheck.check_from_disk(sqlite_kit.folder / datafile.FILE) == storage.boundary() == 2


@pytest.mark.parametrize(
    ("fault", "commits"), [(flip_bit, 2), (damage_journal, None), (delete_journal, None), (truncate, None)]
)
async def test_the_commits_of_damaged_files_are_counted_only_from_an_intact_journal(sqlite_kit, fault, commits):
    await (await filled(sqlite_kit)).close()
    fault(sqlite_kit)
    assert recheck.count_commits(sqlite_kit.folder / datafile.FILE) == commits


@pytest.mark.parametrize("name", [datafile.FILE, datafile.JOURNAL])
async def test_checks_leave_marked_files_unchanged_and_a_copy_with_an_old_date_does_not(sqlite_kit, tmp_path, name):
    await crash(sqlite_kit, await filled(sqlite_kit))
    folder, path = sqlite_kit.folder, sqlite_kit.folder / datafile.FILE
    shutil.copy2(folder / name, tmp_path / "copy")
    lost_votes.mark(folder, f"{lost_votes.UNUSABLE}a test")
    await asyncio.sleep(0.02)  # File times advance in ticks of up to 10 ms.
    assert recheck.check_from_disk(path) == recheck.count_commits(path)
    assert not recheck.has_changed_since_mark(path)
    shutil.copy2(tmp_path / "copy", folder / name)
    assert recheck.has_changed_since_mark(path)


@pytest.mark.parametrize(("length", "commits"), [(10, 12345), (930, None)])
def test_a_number_of_commits_that_is_cut_short_is_unknown(tmp_path, length, commits):
    evidence = lost_votes.UNUSABLE.ljust(length + 53, "x")
    lost_votes.mark(tmp_path, lost_votes.with_commits(evidence, 12345))
    assert lost_votes.commits_of(lost_votes.read(tmp_path)) == commits


async def test_a_block_that_only_the_cache_can_supply_fails_the_check(sqlite_kit, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENODATA, "injected")

    await (await filled(sqlite_kit)).close()
    monkeypatch.setattr(os, "preadv", fail)
    monkeypatch.setattr(os, "posix_fadvise", lambda *_: pytest.fail("a salvage needs the cache"), raising=False)
    assert not passes(sqlite_kit)


async def check_during_an_outage(kit):
    """Return the type of the error for intact files on a device that answers no read."""
    await (await filled(kit)).close()
    with mock.patch("os.preadv", side_effect=OSError(errno.EIO, "injected")), pytest.raises(StorageError) as found:
        recheck.check_from_disk(kit.folder / datafile.FILE)
    return found.type


needs_direct_reads = pytest.mark.skipif(not hasattr(os, "O_DIRECT"), reason="needs O_DIRECT")


@needs_direct_reads
async def test_a_read_error_during_the_check_is_no_finding_of_damage(sqlite_kit):
    assert await check_during_an_outage(sqlite_kit) is errors.ReadFailed


@needs_direct_reads
@pytest.mark.interpreted
async def test_a_mutant_takes_a_read_error_for_damage(sqlite_kit):
    where = "paxoskv.storage.directory.recheck:_compare_with_cache"
    with planted(Mutant("a read error is damage", "V6", where, "if isinstance(", "if False and isinstance(")):
        assert await check_during_an_outage(sqlite_kit) is Damaged


def stale_metadata(kit):
    at = page_with(kit, b"incarnation", INDEX_LEAF)
    overwrite(kit, at, kit.images[0][at : at + PAGE])


def zero_page(kit):
    overwrite(kit, page_with(kit, KEY), bytes(PAGE))


@pytest.mark.parametrize(
    ("fault", "is_final"),
    [(zero_page, False), (flip_bit, False), (lose_write, True), (stale_metadata, True), (damage_journal, True)],
)
async def test_a_mark_is_final_unless_a_page_was_unreadable_or_malformed(sqlite_kit, fault, is_final):
    storage = await filled(sqlite_kit)
    fault(sqlite_kit)
    with pytest.raises(Damaged) as found:
        await storage.scrub(no_pause)
    lost_votes.mark(sqlite_kit.folder, lost_votes.DAMAGE + errors.without_remedy(found.value))
    lost_votes.mark(sqlite_kit.folder, f"{lost_votes.UNUSABLE}a second process has found something")
    evidence = lost_votes.with_commits(lost_votes.read(sqlite_kit.folder), 7)
    assert lost_votes.commits_of(evidence) == (None if is_final else 7)
    assert lost_votes.can_be_disproved(evidence) != is_final
    assert ("No node may run on it again" in str(lost_votes.explain(Path("data"), evidence))) == is_final


FORGED_KEY = errors.describe_key(b"paxoskv.db is damaged (x)")


@pytest.mark.parametrize(
    "evidence",
    [
        None,
        "it has a file named lost-votes",
        "according to node 1, its disk had 9 commits and was started with 5",
        f"{lost_votes.DAMAGE}a majority of the replicas has other contents for its version of {FORGED_KEY}",
        f"{lost_votes.DAMAGE}/data/paxoskv.db is damaged (its metadata entry trimmed is not what was written)",
        f"{lost_votes.DAMAGE}/data/paxoskv.db-wal is damaged ({errors.DISK_DIFFERS})",
        f"{lost_votes.DAMAGE}/data/paxoskv.db is damaged (its records do n",
    ],
)
def test_other_marks_are_final(evidence):
    assert not lost_votes.can_be_disproved(evidence)
