"""What a data directory keeps of its rebuilds (H11): a record in the metadata, and the databases that were replaced.

A blank that its peers cannot repair may need the old database, so that stays until no blank remains.

A database and its WAL cannot be replaced in one step. The old files move aside first, and the rebuild takes effect when
the new database gets their name. Until then a start moves them back, and `salvage` reads them where they are.
"""

import os
import shutil
from pathlib import Path
from typing import Final, NamedTuple

from paxoskv.core.errors import StorageError
from paxoskv.storage import fsync
from paxoskv.storage.directory import damaged_wal, datafile
from paxoskv.storage.errors import refusal_of_error

# Names in `Storage.metadata`.
COUNT: Final = "rebuilds"
TIME: Final = "rebuilt_at"
"""The time of the last rebuild, in seconds since the Unix epoch."""
BLANKS: Final = "rebuilt_blanks"
"""How many blanks the last rebuild has made."""

PREFIX: Final = "replaced-"
FIRST: Final = PREFIX + "1"
"""This subdirectory is deleted last, so it exists if any does."""
NEW_FILE: Final = "paxoskv.rebuilding"


class Refused(StorageError):
    """The damage is beyond what a rebuild can repair safely. The files are unchanged."""


class Rebuilt(NamedTuple):
    """The rows of a rebuilt database."""

    kept: int
    blanks: int


def list_replaced(directory: Path) -> list[Path]:
    """Return the subdirectories that hold replaced databases, oldest first. Raises OSError."""
    paths = [directory / name for name in os.listdir(directory) if name.startswith(PREFIX)]
    return sorted([path for path in paths if path.name[len(PREFIX) :].isdecimal() and path.is_dir()], key=_number_of)


def _number_of(replaced: Path) -> int:
    return int(replaced.name.removeprefix(PREFIX))


def install(directory: Path) -> None:
    """Put the complete NEW_FILE in the database's place. Raises OSError."""
    fsync.sync_path(directory / NEW_FILE)
    aside = directory / f"{PREFIX}{max(map(_number_of, list_replaced(directory)), default=0) + 1}"
    aside.mkdir(datafile.DIRECTORY_MODE)
    fsync.sync_path(directory)
    # The database goes first, so that it is never here without its WAL. The new one must never meet that WAL.
    _move([directory / datafile.FILE], directory, aside)
    _move(sorted(directory.glob(f"{datafile.FILE}-*")), directory, aside)
    os.rename(directory / NEW_FILE, directory / datafile.FILE)
    fsync.sync_path(directory)


def find_displaced(directory: Path) -> Path | None:
    """Return the subdirectory with the database, if `install` was interrupted after moving it. Raises OSError."""
    if os.path.lexists(directory / datafile.FILE) or not os.path.lexists(directory / NEW_FILE):
        return None
    return next(reversed(list_replaced(directory)), None)


def undo_unfinished(directory: Path) -> None:
    """Remove all traces of a rebuild that has not taken effect. Raises StorageError."""
    try:
        if os.path.lexists(directory / damaged_wal.FILE):
            (directory / damaged_wal.FILE).unlink()
        if not os.path.lexists(directory / NEW_FILE):
            return
        if (aside := find_displaced(directory)) is not None:
            _move(sorted(aside.glob(f"{datafile.FILE}-*")), aside, directory)
            _move([aside / datafile.FILE], aside, directory)
        for path in list_replaced(directory):
            if not os.listdir(path):
                path.rmdir()
        for suffix in ("-wal", "-shm", "-journal", ""):
            (directory / (NEW_FILE + suffix)).unlink(missing_ok=True)
        fsync.sync_path(directory)
    except OSError as error:
        raise refusal_of_error(directory, error) from error


def _move(paths: list[Path], source: Path, target: Path) -> None:
    for path in paths:
        os.rename(path, target / path.name)
    fsync.sync_path(target)
    fsync.sync_path(source)


def delete_replaced(directory: Path) -> None:
    """Delete the replaced databases, if there are any. Raises StorageError."""
    try:
        for path in reversed(list_replaced(directory)):
            shutil.rmtree(path)
    except OSError as error:
        raise refusal_of_error(directory, error) from error
