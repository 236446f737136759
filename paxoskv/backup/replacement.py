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
from typing import NamedTuple

from paxoskv.backup import file
from paxoskv.core.errors import StorageError


class Finished(NamedTuple):
    """A backup that is complete, but has no name yet."""

    header: file.Header
    trailer: file.Trailer
    version_floor: int
    """That of its cluster. A restore raises it above every version of the restored file."""


def describe_loss(path: Path, new: Finished) -> str:
    """Say what the file has that is no longer in the cluster, or return nothing."""
    try:
        old = file.read_ends(path)
    except (OSError, StorageError):
        return "" if new.trailer.keys else "the cluster is empty, and the old backup may have keys"
    return "" if old is None else _compare(*old, new)


def _compare(header: file.Header, trailer: file.Trailer, new: Finished) -> str:
    if trailer.keys and not new.trailer.keys:
        return "the cluster is empty, but the old backup is not"
    if trailer.keys and _is_other_cluster(header, new.header) and new.version_floor <= trailer.highest_version:
        return "the old backup is of another cluster, and has not been restored into this one"
    if trailer.users.count and new.trailer.users.exist is False:
        return "the cluster has no users, but the old backup has"
    return ""


def _is_other_cluster(old: file.Header, new: file.Header) -> bool:
    if old.cluster_id and new.cluster_id:
        return old.cluster_id != new.cluster_id
    return old.cluster != new.cluster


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
    """Whether the file is an earlier backup, and better in no respect. Any other file may be the operator's own."""
    try:
        old = file.read_ends(partial) if partial.is_file() and not partial.is_symlink() else None
    except (OSError, StorageError):
        return False
    if old is None:
        return False
    header, trailer = old
    is_better = (header.atomic and not new.header.atomic) or (trailer.users.count and not new.trailer.users.count)
    is_newer = header.created_ms > new.header.created_ms
    return not (is_better or is_newer or header.salvaged or _compare(header, trailer, new))
