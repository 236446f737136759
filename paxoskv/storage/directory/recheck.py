"""The full check of a marked directory, which can show that its files are intact after all (protocol.md, V5)."""

import contextlib
import sys
from pathlib import Path
from typing import Any

from paxoskv.core.errors import StorageError
from paxoskv.core.lost_votes import Damaged
from paxoskv.storage import fsync
from paxoskv.storage.database import meta_seal
from paxoskv.storage.database.disk_reader import CHUNK_BYTES, DiskReader
from paxoskv.storage.database.row_copier import READ_ERRORS, open_damaged
from paxoskv.storage.database.totals import Totals
from paxoskv.storage.directory import damaged_wal, datafile, integrity, lost_votes, walfile
from paxoskv.storage.errors import DamagedWal, read_failed, refusal, refusal_of_error


def check_from_disk(path: Path) -> int:
    """Verify every block, page and row of a database, and its journal. Return the number of commits that they hold.

    The caller holds the lock. Raises StorageError.
    """
    try:
        datafile.check_free_space(path)
        for each in (path, path.with_name(path.name + "-wal"), path.with_name(datafile.JOURNAL)):
            if each == path or each.exists():
                _compare_with_cache(each)
        integrity.read_header_format(path)
        with walfile.keeping_index(path) as index:
            meta = integrity.check_content(path, 0, None, index)
    except OSError as error:
        raise refusal_of_error(path, error) from error
    totals = Totals.from_metadata(meta)
    if totals is None or totals.crcs is None:
        raise refusal(path, "has no totals of its records, so a lost write would not show")
    if (writes := meta.get(meta_seal.WRITES, 0)) < (lost_votes.writes_of(lost_votes.read(path.parent) or "") or 0):
        raise Damaged(f"the database ends at write {writes}")
    return datafile.read_journal(path, meta, is_read_only=True).last_id


def count_commits(path: Path) -> int | None:
    """Return the last commit in the journal of a database that may be damaged, or None if that is in doubt.

    The last readable record of a damaged journal is only a lower bound, which an older copy could reach. The caller
    holds the lock.
    """
    try:
        return datafile.read_journal(path, read_metadata(path), is_read_only=True).last_id
    except StorageError, OSError:
        return None


def read_metadata(path: Path) -> dict[str, Any]:
    """Return the current `meta` rows of a damaged database, without the bucket sums.

    The caller holds the lock. Raises StorageError and OSError.
    """
    try:
        return read_through_wal(path)
    except DamagedWal as error:
        with damaged_wal.patched_copy(path, error, is_exact=True) as copy:
            return read_from_copy(path, copy)


def read_from_copy(path: Path, copy: Path) -> dict[str, Any]:
    """Verify the schema and the `meta` rows in a patched copy of `path`, and return those. Raises StorageError."""
    version = integrity.read_header_format(copy)
    try:
        with contextlib.closing(open_damaged(copy)) as connection:
            integrity.check_tables(path, connection)
            meta = integrity.read_meta(path, connection) | integrity.read_long_row(path, connection, meta_seal.ROW)
    except READ_ERRORS as error:
        raise refusal_of_error(path, error) from error
    if meta["format"] != version:
        raise refusal(path, f"is damaged (its header says format {version}, its metadata {meta['format']})")
    return meta


def read_through_wal(path: Path) -> dict[str, Any]:
    """Like `read_metadata`, but fail unless SQLite can read the whole WAL."""
    integrity.read_header_format(path)
    with walfile.keeping_index(path) as index:
        # At this size, no record is read.
        return integrity.check_content(path, sys.maxsize, None, index, needs_buckets=False)


def has_changed_since_mark(path: Path) -> bool:
    """Whether the database or its journal has been written or replaced since the directory was marked.

    Checksums cannot tell, because a mark is set when the files cannot be read. The inode's change time needs no read,
    and unlike the modification time, no copying tool can set it. The WAL's is of no use: SQLite changes its owner on
    each open by root.
    """
    try:
        marked_ns = path.with_name(lost_votes.FILE).stat().st_mtime_ns
        return any([each.stat().st_ctime_ns > marked_ns for each in (path, path.with_name(datafile.JOURNAL))])
    except OSError:
        return True


def _compare_with_cache(path: Path) -> None:
    """Check that the disk holds what the later checks will see.

    Dropping the cache would do that too, but the cache may have the only intact copy of a page, which a salvage needs.
    """
    fsync.sync_path(path)
    with contextlib.closing(DiskReader(path)) as file:
        for offset in range(0, file.size(), CHUNK_BYTES):
            try:
                file.compare(offset)
            except Damaged as error:
                if isinstance(error.__cause__, OSError):
                    # (V6) One read cannot tell a bad sector from an outage of the storage, and damage starts a rejoin.
                    raise read_failed(path, f"a block after byte {offset} cannot be read") from error
                raise
