"""The full check of a marked directory, which can show that its files are intact after all (protocol.md, V5)."""

from pathlib import Path

from paxoskv.storage import fsync
from paxoskv.storage.database.disk_reader import CHUNK_BYTES, drop_cached
from paxoskv.storage.database.totals import Totals
from paxoskv.storage.directory import datafile, integrity, walfile
from paxoskv.storage.errors import refusal, refusal_of_error


def check_from_disk(path: Path) -> None:
    """Verify every block, page and row of a database, and its journal. The caller holds the lock.

    Raises StorageError.
    """
    try:
        datafile.check_free_space(path)
        for each in (path, path.with_name(path.name + "-wal"), path.with_name(datafile.JOURNAL)):
            if each == path or each.exists():
                _read_again(each)
        integrity.read_header_format(path)
        with walfile.keeping_index(path) as index:
            meta = integrity.check_content(path, 0, None, index)
    except OSError as error:
        raise refusal_of_error(path, error) from error
    totals = Totals.from_metadata(meta)
    if totals is None or totals.crcs is None:
        raise refusal(path, "has no totals of its records, so a lost write would not show")
    datafile.read_journal(path, meta)


def _read_again(path: Path) -> None:
    """Replace what the page cache holds of a file with what the disk holds. This also finds unreadable blocks."""
    with path.open("rb", buffering=0) as file:
        fsync.sync_data(file.fileno())  # The kernel drops only clean pages.
        drop_cached(file.fileno())
        while file.read(CHUNK_BYTES):
            pass
