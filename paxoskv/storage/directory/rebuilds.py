"""What a data directory keeps of its rebuilds (H11): a record in the metadata, and the databases that were replaced.

A blank that its peers cannot repair may need the old database, so that stays until no blank remains.
"""

import os
import shutil
from pathlib import Path
from typing import Final, NamedTuple

from paxoskv.core.errors import StorageError
from paxoskv.storage.errors import refusal_of_error

# Names in `Storage.metadata`.
COUNT: Final = "rebuilds"
TIME: Final = "rebuilt_at"
"""The time of the last rebuild, in seconds since the Unix epoch."""
BLANKS: Final = "rebuilt_blanks"
"""How many blanks the last rebuild has made."""

PREFIX: Final = "replaced-"


class Refused(StorageError):
    """The damage is beyond what a rebuild can repair safely. The files are unchanged."""


class Rebuilt(NamedTuple):
    """The rows of a rebuilt database."""

    kept: int
    blanks: int


def list_replaced(directory: Path) -> list[Path]:
    """Return the subdirectories that hold replaced databases. Raises OSError."""
    paths = [directory / name for name in sorted(os.listdir(directory)) if name.startswith(PREFIX)]
    return [path for path in paths if path.name.removeprefix(PREFIX).isdecimal() and path.is_dir()]


def delete_replaced(directory: Path) -> None:
    """Delete the replaced databases, if there are any. Raises StorageError."""
    try:
        for path in list_replaced(directory):
            shutil.rmtree(path)
    except OSError as error:
        raise refusal_of_error(directory, error) from error
