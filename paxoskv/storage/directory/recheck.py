"""The full check of a marked directory, which can show that its files are intact after all (protocol.md, V5)."""

import contextlib
from pathlib import Path

from paxoskv.storage import fsync
from paxoskv.storage.database.disk_reader import CHUNK_BYTES, DiskReader
from paxoskv.storage.database.totals import Totals
from paxoskv.storage.directory import datafile, integrity, walfile
from paxoskv.storage.errors import refusal, refusal_of_error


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
    return datafile.read_journal(path, meta).last_id


def _compare_with_cache(path: Path) -> None:
    """Check that the disk holds what the later checks will see.

    Dropping the cache would do that too, but the cache may have the only intact copy of a page, which a salvage needs.
    """
    fsync.sync_path(path)
    with contextlib.closing(DiskReader(path)) as file:
        for offset in range(0, file.size(), CHUNK_BYTES):
            file.compare(offset)
