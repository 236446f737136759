"""Decides which file a finished backup may replace, so that a scheduled command never destroys a better one.

A backup that may not become FILE is still worth having during an outage, so it is saved as FILE.partial. The same rule
protects that file: if it has something that the new backup lacks, the next name is FILE.partial-2, and so on. A backup
that does become FILE removes the partial files that it makes redundant.
"""

import contextlib
import itertools
import os
import re
from pathlib import Path
from typing import Final, NamedTuple

from paxoskv.backup import file
from paxoskv.core.errors import StorageError

_OTHER_CLUSTER: Final = "the old backup is of another cluster"


class Finished(NamedTuple):
    """A backup that is complete, but has no name yet."""

    header: file.Header
    trailer: file.Trailer
    version_floor: int
    """That of its cluster. Only a restore raises it, and each later backup's `highest_version` includes it."""


def describe_loss(path: Path, new: Finished) -> str:
    """Say why the file may have something that is not in the cluster, or return nothing."""
    try:
        if not file.is_backup(path):
            return ""
        with path.open("rb") as stream:
            return _compare(file.Reader(stream, path.name), new)
    except OSError as error:
        return f"the old file cannot be read ({error.strerror})"
    except file.UnknownFormat:
        return "the old backup has a format that this release cannot read"
    except StorageError:
        return _compare_damaged(None, new)


def _compare(old: file.Reader, new: Finished) -> str:
    try:
        trailer = old.skip_to_trailer()
        if trailer.keys and not new.trailer.keys:
            return "the cluster is empty, but the old backup is not"
        if _is_other_cluster(old.header, new.header):
            return _OTHER_CLUSTER
        if not (old.header.cluster_id and new.header.cluster_id) and _has_other_versions(old, trailer, new):
            return "the old backup's versions suggest that it is of another cluster"
    except StorageError:
        return _compare_damaged(old.header, new)
    if trailer.users.count and new.trailer.users.exist is False:
        return "the cluster has no users, but the old backup has"
    return ""


def _compare_damaged(header: file.Header | None, new: Finished) -> str:
    if not new.trailer.keys:
        return "the cluster is empty, and the old backup may have keys"
    return _OTHER_CLUSTER if header is not None and _is_other_cluster(header, new.header) else ""


def _is_other_cluster(old: file.Header, new: file.Header) -> bool:
    if old.cluster_id and new.cluster_id:
        return old.cluster_id != new.cluster_id
    return old.cluster != new.cluster


def _has_other_versions(old: file.Reader, trailer: file.Trailer, new: Finished) -> bool:
    """Whether the cluster has been restored since the file was written, or has never issued one of its versions."""
    if trailer.highest_version < new.version_floor:
        return True
    # A trailer's bound depends on which nodes answered, so it can fall. It never falls below a key's earlier version.
    highest = new.trailer.highest_version
    return trailer.highest_version > highest and any(
        version > highest for block in old.rewound().blocks() for _, _, version, _ in block
    )


def choose_partial(path: Path, new: Finished) -> Path:
    """Return the first partial name for `path` that is unused, or whose file the new backup makes redundant."""
    path = _follow_link(path)
    names = (f"{path.name}.partial{f'-{number}' if number > 1 else ''}" for number in itertools.count(1))
    return next(each for each in map(path.with_name, names) if not os.path.lexists(each) or _is_redundant(each, new))


def remove_partials(path: Path, new: Finished) -> None:
    """Remove the partial files that the new backup in `path` makes redundant. One that remains does no harm."""
    path = _follow_link(path)
    with contextlib.suppress(OSError):
        for each in list(path.parent.iterdir()):
            if re.fullmatch(rf"{re.escape(path.name)}\.partial(-\d+)?", each.name) and _is_redundant(each, new):
                each.unlink()


def _follow_link(path: Path) -> Path:
    """A draft is written beside a link's target, and cannot be renamed into another file system."""
    return path.resolve() if path.is_symlink() else path


def _is_redundant(partial: Path, new: Finished) -> bool:
    """Whether the file is an earlier backup of this cluster, and better in no respect. Any other may be needed."""
    try:
        old = file.read_ends(partial) if partial.is_file() and not partial.is_symlink() else None
    except OSError, StorageError:
        return False
    if old is None:
        return False
    header, trailer = old
    is_better = (header.atomic and not new.header.atomic) or (trailer.users.count and not new.trailer.users.count)
    is_newer = header.created_ms > new.header.created_ms
    # A restore may have taken the cluster back to a state from before the file.
    is_same_history = header.cluster_id == new.header.cluster_id and trailer.highest_version >= new.version_floor
    return is_same_history and not (is_better or is_newer or header.salvaged or describe_loss(partial, new))
