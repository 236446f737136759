"""The mark on a data directory that is known to have lost votes (`server.peers.evidence`), or to be damaged.

The mark is a file beside the database, so that it can be set at once, whatever the database is waiting for. Its
existence is the mark. Its text is the evidence, for which a full disk may have no room. Damage uses the same
file, so that earlier releases refuse the directory too. Only `server.lifecycle.marks` ever removes a mark.
"""

import contextlib
import os
import re
from pathlib import Path
from typing import Final

from paxoskv.core.errors import StorageError
from paxoskv.storage import fsync
from paxoskv.storage.database import totals
from paxoskv.storage.directory import spare_space
from paxoskv.storage.errors import DISK_DIFFERS, METADATA_DIFFERS, refusal, refusal_of_error

FILE: Final = "lost-votes"
DAMAGE: Final = "damage was found: "
"""Begins the evidence of damage. Unlike a restored directory, a damaged one has no votes of another history."""
UNUSABLE: Final = DAMAGE + "a start has refused its files: "
"""Begins the evidence with which `--rejoin` marks a directory that is `Unusable`, so that it can be replaced."""
_AFTER: Final = ", after commit "
_WITH: Final = ", with database write "
_WRITES: Final = re.compile(rf"{_WITH}(\d+){_AFTER}\d+\Z")
_COMMITS: Final = re.compile(rf"{_AFTER}(\d+)\Z")
# A key that a finding quotes always follows a quotation mark, and so cannot pass for the file's name.
_DATABASE_FINDING: Final = re.compile(
    rf"""{DAMAGE}[^'"]*?paxoskv\.db(?:-wal)? is damaged \((.+)\)(?:{_WITH}\d+)?(?:{_AFTER}\d+)?\Z"""
)
# The last one is how release 0.5.0 begins the finding about metadata.
_FINAL_FINDINGS: Final = (totals.MISMATCH, DISK_DIFFERS, METADATA_DIFFERS, "its metadata entry")
_FILE_MODE: Final = 0o600
_EVIDENCE_BYTES_MAX: Final = 1000
_REMEDY: Final = (
    "It was probably restored from an image or a copy, and no node may run on it again. If this node's latest "
    "directory still exists, put that back. Otherwise, while a majority of every key's replicas is intact, replace "
    "this node with `paxoskv serve --join ADDRESS --replace ID` and an empty directory "
    "(docs/reference/replacement.md in the paxoskv source). If too few replicas are intact, stop all nodes, keep all "
    "directories, and use `paxoskv salvage` (docs/guides/recover.md in the paxoskv source)."
)
_FINAL: Final = "No node may run on it again. Check the disk."
_RECHECKED: Final = (
    "Check the disk. If it had read errors that have ended, start the node again: each start checks the files in full, "
    "and removes the mark if they are intact and up to date. Otherwise it logs `mark kept` with the reason."
)
_DAMAGE_REMEDY: Final = (
    "While the mark stays and a majority of every key's replicas is intact, replace this node with "
    "`paxoskv serve --join ADDRESS --replace ID` and an empty directory "
    "(docs/reference/replacement.md in the paxoskv source). If too few replicas are intact, stop all nodes, keep all "
    "directories, and use `paxoskv salvage --skip-damaged` (docs/guides/recover.md in the paxoskv source)."
)


def is_damage(evidence: str | None) -> bool:
    """Whether this is the evidence of a directory that was marked for damage."""
    return evidence is not None and evidence.startswith(DAMAGE)


def can_be_disproved(evidence: str | None) -> bool:
    """Whether a full check of the files would find this damage again, if it were real (V5).

    That holds for a page or row of the database that could not be read or was malformed. It does not hold for lost
    writes: if the disk has lost all of the latest ones, the files are consistent, and only the running node could tell.
    """
    if evidence is None:
        return False
    found = _DATABASE_FINDING.match(evidence)
    return evidence.startswith(UNUSABLE) or (found is not None and not found[1].startswith(_FINAL_FINDINGS))


def is_database_damage(evidence: str) -> bool:
    """Whether the node's own checks have found this damage, in its database."""
    return not evidence.startswith(UNUSABLE) and _DATABASE_FINDING.match(evidence) is not None


def can_be_rebuilt(evidence: str | None) -> bool:
    """Whether a rebuild could show that it has all that the marked node had, apart from its blanks (H11).

    Lost writes may have left the files consistent, so for those the mark must record the last write to the database.
    """
    if evidence is None or not is_database_damage(evidence) or commits_of(evidence) is None:
        return False
    return can_be_disproved(evidence) or writes_of(evidence) is not None


def with_commits(evidence: str, commits: int | None, writes: int | None = None) -> str:
    """Add to the evidence how many commits the node had made, if that is known and a later check will need it.

    `writes` is the number of its last write to a database that may be rebuilt.
    """
    if commits is not None and writes is not None and is_database_damage(evidence):
        return f"{evidence}{_WITH}{writes}{_AFTER}{commits}"
    return f"{evidence}{_AFTER}{commits}" if commits is not None and can_be_disproved(evidence) else evidence


def commits_of(evidence: str) -> int | None:
    """Return the commits that the files must hold in order to disprove a mark, or None if it does not record them."""
    found = _COMMITS.search(evidence)
    # `read` may have cut the number short.
    return int(found[1]) if found and len(evidence.encode()) < _EVIDENCE_BYTES_MAX else None


def writes_of(evidence: str) -> int | None:
    """Return the write that the database must hold in order to be rebuilt, or None if the mark does not record it."""
    return int(found[1]) if (found := _WRITES.search(evidence)) else None


def mark(directory: Path, evidence: str) -> None:
    """Mark the directory durably. Raises StorageError."""
    spare_space.release(directory)
    try:
        descriptor = os.open(directory / FILE, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, _FILE_MODE)
        try:
            with contextlib.suppress(OSError):
                os.write(descriptor, f"{evidence}\n".encode(errors="replace"))
                fsync.sync_data(descriptor)
        finally:
            os.close(descriptor)
        fsync.sync_path(directory)
    except FileExistsError:
        return  # The earlier evidence may be final, and must not be overwritten.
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
        remedy = f"{_RECHECKED if can_be_disproved(evidence) else _FINAL} {_DAMAGE_REMEDY}"
        return refusal(directory, f"is marked as damaged: {evidence.removeprefix(DAMAGE)}", remedy)
    return refusal(directory, f"has lost votes: {evidence}", _REMEDY)
