"""The subdirectories in which a node that has rejoined keeps its damaged files (protocol.md, V6).

Until the node has copied all its keys, which can be later than the end of its move, those files may hold the last copy
of a write, so `salvage` reads them. Afterwards they only count the rejoins, and the operator deletes them.

Files move one at a time, and the mark moves last. So a subdirectory with a mark is complete. One without a mark holds
part of the files of its marked parent.
"""

import os
from pathlib import Path
from typing import Final

from paxoskv.storage.directory import lost_votes, rebuilds

PREFIX: Final = "damaged-"


def name_for(disk: str) -> str:
    """Return the name of the subdirectory for the rejoin whose ticket has this disk name."""
    return PREFIX + disk[:8]


def list_all(directory: Path) -> list[Path]:
    """Return the subdirectories, even empty ones. Raises OSError."""
    paths = [directory / name for name in sorted(os.listdir(directory)) if name.startswith(PREFIX)]
    return list(filter(os.path.isdir, paths))


def list_complete(directory: Path) -> list[Path]:
    """Return the subdirectories that hold all files of an earlier node. Raises OSError."""
    return [each for each in list_all(directory) if os.path.lexists(each / lost_votes.FILE)]


def locate(directory: Path, name: str) -> Path:
    """Return the path of one of a directory's files, which an interrupted rejoin or rebuild may have moved."""
    if not os.path.lexists(directory / name) and os.path.lexists(directory / lost_votes.FILE):
        if (aside := rebuilds.find_displaced(directory)) is not None and os.path.lexists(aside / name):
            return aside / name
        for each in list_all(directory):
            if os.path.lexists(each / name) and not os.path.lexists(each / lost_votes.FILE):
                return each / name
    return directory / name
