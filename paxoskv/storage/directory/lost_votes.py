"""The mark on a data directory that is known to have lost votes (`server.peers.evidence`), or to be damaged.

The mark is a file beside the database, so that it can be set at once, whatever the database is waiting for. Its
existence is the mark. Its text is the evidence, for which a full disk may have no room. Damage uses the same
file, so that earlier releases refuse the directory too.
"""

import contextlib
import os
from pathlib import Path
from typing import Final

from paxoskv.core.errors import StorageError
from paxoskv.storage import fsync
from paxoskv.storage.directory import spare_space
from paxoskv.storage.errors import refusal, refusal_of_error

FILE: Final = "lost-votes"
DAMAGE: Final = "damage was found: "
"""Begins the evidence of damage. Unlike a restored directory, a damaged one has no votes of another history."""
_FILE_MODE: Final = 0o600
_EVIDENCE_BYTES_MAX: Final = 1000
_REMEDY: Final = (
    "It was probably restored from an image or a copy, and no node may run on it again. If this node's latest "
    "directory still exists, put that back. Otherwise, while a majority of every key's replicas is intact, replace "
    "this node with `paxoskv serve --join ADDRESS --replace ID` and an empty directory "
    "(docs/reference/replacement.md in the paxoskv source). If too few replicas are intact, stop all nodes, keep all "
    "directories, and use `paxoskv salvage` (docs/guides/recover.md in the paxoskv source)."
)
_DAMAGE_REMEDY: Final = (
    "No node may run on it again. Check the disk. While a majority of every key's replicas is intact, replace this "
    "node: start it with `--rejoin`, or use `paxoskv serve --join ADDRESS --replace ID` and an empty directory "
    "(docs/reference/replacement.md in the paxoskv source). Otherwise stop all nodes, keep all directories, and use "
    "`paxoskv salvage --skip-damaged` (docs/guides/recover.md in the paxoskv source)."
)


def is_damage(evidence: str | None) -> bool:
    """Whether this is the evidence of a directory that was marked for damage."""
    return evidence is not None and evidence.startswith(DAMAGE)


def mark(directory: Path, evidence: str) -> None:
    """Mark the directory durably. Raises StorageError."""
    spare_space.release(directory)
    try:
        descriptor = os.open(directory / FILE, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, _FILE_MODE)
        try:
            with contextlib.suppress(OSError):
                os.write(descriptor, f"{evidence}\n".encode(errors="replace"))
                fsync.sync_data(descriptor)
        finally:
            os.close(descriptor)
        fsync.sync_path(directory)
    except OSError as error:
        raise refusal_of_error(directory / FILE, error) from error


def read(directory: Path) -> str | None:
    """Return the evidence as one printable line, or None if the directory is not marked."""
    if not os.path.lexists(directory / FILE):
        return None
    text = ""
    with contextlib.suppress(OSError), (directory / FILE).open("rb") as file:
        text = file.read(_EVIDENCE_BYTES_MAX).decode(errors="replace")
    return "".join(filter(str.isprintable, text)) or f"it has a file named {FILE}"


def explain(directory: Path, evidence: str) -> StorageError:
    """Return the error for a marked directory, which names the way back."""
    if is_damage(evidence):
        return refusal(directory, f"is marked as damaged: {evidence.removeprefix(DAMAGE)}", _DAMAGE_REMEDY)
    return refusal(directory, f"has lost votes: {evidence}", _REMEDY)
