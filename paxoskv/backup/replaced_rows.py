"""Reads rows from the databases that rebuilds have replaced (H11).

A rebuild also blanks the intact rows that it cannot verify. Such a row may be stale, but if no replica can repair the
blank, it is the best copy that is left.
"""

import contextlib
import shutil
import sqlite3
import tempfile
from collections.abc import Sequence
from pathlib import Path

from paxoskv.core import blanks
from paxoskv.storage.database import checksum, schema
from paxoskv.storage.directory import damaged_files, datafile, rebuilds


def read_replaced_rows(directory: Path, keys: Sequence[bytes], scratch: Path) -> dict[bytes, bytes]:
    """Return the latest intact record that a replaced database has for each key. Raises OSError for `scratch`."""
    found: dict[bytes, bytes] = {}
    # A rejoin sets the database aside, and leaves the replaced ones where they are.
    is_set_aside = directory.name.startswith(damaged_files.PREFIX)
    for replaced in rebuilds.list_replaced(directory.parent if is_set_aside else directory):
        # SQLite writes beside a database that has a WAL, even to read it.
        with tempfile.TemporaryDirectory(dir=scratch) as copy:
            for path in replaced.glob(f"{datafile.FILE}*"):
                with contextlib.suppress(OSError):  # These files are known to be damaged.
                    shutil.copyfile(path, Path(copy, path.name))
            for key, record in _read_rows(Path(copy, datafile.FILE), keys).items():
                found[key] = max(found.get(key, b""), record)  # Records begin with their promise and version.
    return found


def _read_rows(path: Path, keys: Sequence[bytes]) -> dict[bytes, bytes]:
    found: dict[bytes, bytes] = {}
    with (
        contextlib.suppress(sqlite3.Error),
        contextlib.closing(sqlite3.connect(f"{schema.uri(path)}?mode=ro", uri=True)) as database,
    ):
        for key in keys:
            with contextlib.suppress(sqlite3.Error, UnicodeDecodeError, MemoryError):
                for record, crc in database.execute("SELECT record, crc FROM records WHERE key = ?", (key,)):
                    if checksum.is_record(key, record, crc) and not blanks.is_blank(record):
                        found[key] = record
    return found
