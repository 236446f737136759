"""Creates and opens the files of a data directory.

A node must never forget a promise or a vote, because its peers rely on them. Files that are unreadable, incomplete or
another node's are therefore refused and left unchanged. A database is created, atomically, only where there is no trace
of an earlier one.
"""

import contextlib
import os
import sqlite3
import stat
import tempfile
import uuid
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from paxoskv.core.cluster.membership import Identity, Membership
from paxoskv.core.errors import ConfigurationError
from paxoskv.core.lost_votes import Damaged
from paxoskv.storage import fsync
from paxoskv.storage.database import schema
from paxoskv.storage.database.schema import PAGE_BYTES, uri
from paxoskv.storage.directory import formats, integrity, lost_votes, walfile
from paxoskv.storage.errors import LeftoverWal, Unopenable, Unusable, damaged, refusal_of_error
from paxoskv.storage.errors import refusal as refusal
from paxoskv.storage.journal import journal
from paxoskv.storage.journal.journal import Journal

FILE = "paxoskv.db"
JOURNAL = "paxoskv.journal"
KEY_FILTER = "paxoskv.keys"
COMPACTED = "paxoskv.compacting"
LOCK = "lock"
DIRECTORY_MODE: Final = 0o700
FILE_MODE: Final = 0o600
SQLITE_MIN: Final = (3, 33, 0)
"""The first version with the `sqlite_schema` table."""
_WAL_INDEX_BYTES: Final = 256 * 1024
"""An upper bound on the size of the WAL index."""

sync = fsync.sync_path


def check_sqlite_version() -> None:
    """Raise ConfigurationError if Python is linked against a SQLite that is too old."""
    if sqlite3.sqlite_version_info < SQLITE_MIN:
        needed, found = (".".join(map(str, version)) for version in (SQLITE_MIN, sqlite3.sqlite_version_info))
        raise ConfigurationError(
            f"paxoskv needs SQLite {needed} or newer, but this Python uses SQLite {found}; "
            "upgrade the system's SQLite library or use a Python that bundles a newer one"
        )


def prepare(path: Path, identity: Identity) -> dict[str, Any]:
    """Create the database if there is none, verify that it belongs to `identity`, and return its `meta` rows.

    Raises StorageError without changing existing data.
    """
    check_free_space(path)
    try:
        found = path.lstat()
    except FileNotFoundError:
        _create(path, identity)
        found = path.lstat()
    except OSError as error:
        raise refusal_of_error(path, error) from error
    if not stat.S_ISREG(found.st_mode):
        raise refusal(path, "is not a regular file", "Move it away, or use another data directory.")
    if found.st_size == 0:
        # Creation renames a complete file into place, so an empty file means data loss.
        raise refusal(path, "is empty, so its contents were lost")
    _check_permissions(path)
    integrity.read_header_format(path)
    if not walfile.size(path.with_name(path.name + "-wal")):
        return _verify(path, identity, None)
    stopped = integrity.read_clean_stop(path)
    with walfile.keeping_index(path) as index:
        return _verify_after_clean_stop(path, stopped, identity, index) if stopped else _verify(path, identity, index)


def _verify(path: Path, identity: Identity, kept_index: Path | None) -> dict[str, Any]:
    if not integrity.lacks_pages(path):
        return integrity.check_content(path, path.stat().st_size, identity, kept_index)
    # Check it in full at any size. A later read would find the same pages missing, and mark the directory.
    try:
        return integrity.check_content(path, 0, identity, kept_index)
    except Damaged as error:
        raise Unopenable(str(error)) from error


def _verify_after_clean_stop(path: Path, stopped: int, identity: Identity, kept_index: Path) -> dict[str, Any]:
    """Verify, in full, a database that has a WAL although the incarnation `stopped` has closed it cleanly.

    That is so after a crash during a stop or early in a start. But it is also so if the directory was copied over an
    earlier copy of itself, from a node whose stop had deleted the WAL. SQLite would then apply the earlier copy's WAL
    to the newer database, and the mixture of old and new pages would later pass for damage.
    """
    with contextlib.suppress(Damaged, Unusable):
        meta = integrity.check_content(path, 0, identity, kept_index)
        if meta["closed"] >= stopped:
            return meta
    # The WAL is to blame only if the database is intact without it.
    try:
        integrity.check_content(path, 0, identity, ignores_wal=True)
    except Damaged as error:
        raise Unopenable(str(error)) from error
    raise LeftoverWal(
        f"{path}-wal does not fit {path.name}, which was closed cleanly. It is probably left over from an earlier "
        "copy. Copy the stopped node's directory again, into an empty one or with `rsync --delete`. If the directory "
        "was not copied, replace this node (docs/guides/scale.md in the paxoskv source)."
    )


def check_free_space(path: Path) -> None:
    """Refuse a nearly full disk whose blocks are smaller than a page.

    SQLite allocates the WAL index by writing one byte per page and then maps it. With small blocks that leaves holes,
    and writing to a hole on a full disk raises SIGBUS.
    """
    try:
        disk = os.statvfs(path.parent)
        if 0 < disk.f_frsize < PAGE_BYTES and disk.f_blocks and disk.f_bavail * disk.f_frsize < _WAL_INDEX_BYTES:
            # That figure omits the blocks that only root may use, so try.
            with tempfile.TemporaryFile(dir=path.parent) as probe:
                probe.write(bytes(_WAL_INDEX_BYTES))
    except OSError as error:
        raise refusal_of_error(path, error) from error


def _check_permissions(path: Path) -> None:
    """Name any file that is not writable. SQLite would not, and would copy a read-only mode to the WAL files."""
    for each in [path.with_name(path.name + suffix) for suffix in ("", "-wal", "-shm")]:
        try:
            os.close(os.open(each, os.O_RDWR | os.O_CLOEXEC))
        except PermissionError as error:
            raise refusal_of_error(each, error) from error
        except OSError:
            continue  # Later checks report missing files and other errors.


def read_offline(path: Path, identity: Identity | None = None, kept_index: Path | None = None) -> dict[str, Any]:
    """Verify that this release understands a stopped node's database, and return its `meta` rows.

    Raises StorageError, or its subclass NeedsNewerRelease.
    """
    check_sqlite_version()
    integrity.read_header_format(path)
    meta = integrity.check_content(path, path.stat().st_size, identity, kept_index)
    integrity.check_features(path, meta)
    return meta


def check(path: Path, identity: Identity) -> Membership:
    """Verify the stopped node `identity` without changing its data, and return its membership. Raises StorageError."""
    if not path.exists():
        raise refusal(path, "is missing")
    if (evidence := lost_votes.read(path.parent)) is not None:
        raise lost_votes.explain(path.parent, evidence)
    meta = read_offline(path, identity)
    if meta["incarnation"]:
        read_journal(path, meta)
    return Membership.from_metadata(meta)


def read_identity(path: Path) -> Identity:
    """Verify a stopped node's database and return whose it is. Raises StorageError."""
    meta = read_offline(path)
    membership = Membership.from_metadata(meta)
    return Identity(meta["cluster"], meta["node"], meta["mode"], membership.nodes, membership.file_epoch)


def read_journal(path: Path, meta: Mapping[str, Any], is_read_only: bool = False) -> Journal:
    """Scan and verify the journal of the database at `path`, creating it if the node has never run.

    With `is_read_only`, nothing is written, and no node may run on the result. Raises StorageError without changing
    committed data.
    """
    journal_path = path.with_name(JOURNAL)
    try:
        length, salt = meta["journal_bytes"], journal.salt_of(meta["uuid"])
        if not meta["incarnation"]:
            if is_read_only:
                return Journal(salt, 0, journal.EXTENTS)
            # An interrupted first start may have left a partial file, which holds no rows.
            descriptor = os.open(journal_path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, FILE_MODE)
            try:
                journal.create(descriptor, salt, journal.EXTENTS)
            finally:
                os.close(descriptor)
            fsync.sync_path(path.parent)
            length = journal.EXTENTS * journal.EXTENT_BYTES
        # A longer file is from a crash during growth. The excess may not be durable and is ignored.
        if (size := journal_path.stat().st_size) < length:
            raise refusal(journal_path, f"is truncated (it has {size} bytes, and had {length} at least)")
        found = Journal(salt, meta["trimmed"], length // journal.EXTENT_BYTES)
        newest = max(meta["trimmed"], meta["journaled"])
        if damage := found.read(journal_path, newest):
            if found.newest is not None and found.last_id >= newest:
                raise damaged(journal_path, damage)
            # A journal that ends early may be the wrong file, which the operator can exchange.
            raise refusal(journal_path, f"is damaged ({damage})")
        # The node will act on the newest record, which the previous process may not have synced.
        if not is_read_only:
            journal.rewrite_newest(journal_path, found)
    except FileNotFoundError:
        raise refusal(journal_path, "is missing, so recent commits are lost") from None
    except OSError as error:
        raise refusal_of_error(journal_path, error) from error
    return found


def _create(path: Path, identity: Identity) -> None:
    """Build the database under a temporary name and rename it, so that creation is atomic."""
    for name in (JOURNAL, *(path.name + suffix for suffix in ("-wal", "-shm", "-journal"))):
        leftover = path.with_name(name)
        if leftover.exists():
            raise refusal(path, f"is missing, but {leftover.name} exists, so the database was lost")
    new = path.with_name(path.name + ".new")
    try:
        for name in (new.name, new.name + "-wal", new.name + "-shm", new.name + "-journal"):
            path.with_name(name).unlink(missing_ok=True)
        # SQLite gives the WAL and its index the mode of the database.
        os.close(os.open(new, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, FILE_MODE))
        with contextlib.closing(sqlite3.connect(uri(new), uri=True, isolation_level=None)) as connection:
            schema.create(
                connection,
                {
                    "format": formats.current(),
                    "cluster": identity.cluster,
                    "node": identity.node,
                    "mode": identity.mode,
                    **Membership.of_new_disk(identity).to_metadata(),
                    "uuid": str(uuid.uuid4()),
                    "incarnation": 0,
                    "closed": 0,
                    "wal_bytes": 0,
                    "journal_bytes": 0,
                    "journaled": 0,
                    "trimmed": 0,
                },
            )
        fsync.sync_path(new)
        os.rename(new, path)
        fsync.sync_path(path.parent)
        _sync_parents(path.parent.resolve())
    except (OSError, sqlite3.Error) as error:
        raise refusal_of_error(path, error) from error


def _sync_parents(directory: Path) -> None:
    """Make the entries of the directory and its ancestors durable. Any of them may have just been created."""
    device = directory.stat().st_dev
    for above in directory.parents:
        # An ancestor may be unreadable for this user.
        with contextlib.suppress(PermissionError):
            if above.stat().st_dev != device:
                break
            fsync.sync_path(above)
