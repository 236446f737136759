"""A node's folder and the data file in it: locking, creating and recognising.

The one danger here is a node that has forgotten promises: its peers still count on votes that it no longer knows of.
So a data file that cannot be read, is not this node's, or has lost something, is refused and never touched; only where
there was nothing a new one is made, and it appears complete or not at all.

Every row has a checksum (`checksum`). Those of `meta` are looked at in each start, those of records when they are read;
in a file that is not too large they are all read at the start, too.

`meta` says how far the node has come in its life: `incarnation` is the last that began or was reserved, `closed`
the last that was closed. Both are in the data file itself before anything else is done. While they differ there has to
be a WAL, which holds what was committed last (`walfile`).
"""

import contextlib
import errno
import fcntl
import os
import sqlite3
import stat
import tempfile
import time
import uuid
import zlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

from paxoskv.cluster.membership import Identity, Membership
from paxoskv.core.errors import ConfigurationError, StorageError
from paxoskv.storage import checksum, formats, fsync, journal, walfile
from paxoskv.storage.journal import Journal

FILE = "paxoskv.db"
JOURNAL = "paxoskv.journal"
LOCK = "lock"
DIRECTORY_MODE: Final = 0o700
FILE_MODE: Final = 0o600
SQLITE_MIN: Final = (3, 33, 0)
"""The first version with the `sqlite_schema` table."""
APPLICATION_ID = 0x50584B56
"""`PXKV`, in the header of the file, so that a stranger's SQLite file is told from ours."""
PAGE_BYTES = 4096
_ENDED_S_MAX: Final = 2.0
"""So long a process that has ended may still hold its folder."""
_ENDED_STEP_S: Final = 0.02
_LIFE: Final = uuid.uuid4().hex
"""Tells this process from others with its pid, which in containers all nodes may have."""

_INDEX_ROOM_BYTES: Final = 256 * 1024
"""More than the index of a WAL takes."""

_MAGIC = b"SQLite format 3\x00"
CHECKED_BYTES_MAX = 64 << 20
"""A file up to this size is read through at the start, in about half a second. In a larger one, what is damaged is
found when it is read, by the sweep if by nothing else."""

_TABLES: Final = {
    # `guard` is the checksum of the key alone, `crc` that of both. They stand before the record, which may be long, so
    # that it need not be read for them; and so does the `head` of one that is long (`checksum.head_of`), else it is
    # empty. The keys have a tree of their own, the primary key's index: WITHOUT ROWID, records would stand where keys
    # are looked for, and SQLite reads all of a large one to compare its key with others. In that tree each has its
    # guard beside it, so that all can be listed, and checked, without a look at the records.
    "records": "CREATE TABLE records (key BLOB NOT NULL, guard INTEGER NOT NULL, crc INTEGER NOT NULL, "
    "head BLOB NOT NULL, record BLOB NOT NULL, PRIMARY KEY (key, guard))",
    "meta": "CREATE TABLE meta (name TEXT PRIMARY KEY, value, crc INTEGER NOT NULL) WITHOUT ROWID",
}
_KEYS: Final = "sqlite_autoindex_records_1"
"""The tree of the keys, as SQLite calls it."""
_FACTS: Final = {
    "format": int,
    "cluster": str,
    "node": int,
    "mode": str,
    "nodes": str,
    "epoch": int,
    "voters": str,
    "founding": int,
    "joining": int,
    "uuid": str,
    "incarnation": int,
    "closed": int,
    "wal_bytes": int,
    "journal_bytes": int,
    "journaled": int,
    "trimmed": int,
}

LOST = (
    "Put the intact data folder back (an older copy is not enough, it has forgotten promises). If there is none, leave "
    "this node off, the others go on as long as they are a majority, and put a new one in its place "
    "(docs/operating.md)."
)


def refusal(path: Path, what: str, way_out: str = LOST) -> StorageError:
    """The sentence for a file that cannot be used: `path` `what`. `way_out`"""
    return StorageError(f"{path} {what}. {way_out}")


def damaged_row(path: Path, table: str, row: str) -> StorageError:
    """The sentence for a row whose checksum is not that of its content."""
    return refusal(path, f"is damaged (the checksum of {row} in its table {table} is wrong)")


def named_key(key: Any) -> str:
    """What to call a record's row by, however long its key is."""
    return f"key {key[:64]!r}{'...' if len(key) > 64 else ''}" if type(key) is bytes else "a key"


def facts(pairs: Mapping[str, int | str]) -> tuple[str, list[int | str]]:
    """The statement that writes rows of `meta`, and its parameters."""
    sql = f"INSERT OR REPLACE INTO meta (name, value, crc) VALUES {','.join(['(?,?,?)'] * len(pairs))}"
    return sql, [column for name, value in pairs.items() for column in (name, value, checksum.of_fact(name, value))]


def is_for_want_of_room(path: Path, error: BaseException) -> bool:
    """Whether the operating system, or SQLite, found no room on the disk of the file at `path`."""
    if isinstance(error, OSError):
        return error.errno in (errno.ENOSPC, errno.EDQUOT)
    code = getattr(error, "sqlite_errorcode", 0)
    if code == sqlite3.SQLITE_IOERR_WRITE:
        # A broken disk, or an exceeded quota. SQLite gives no errno, so another write is asked for its own.
        return _has_no_room_for_a_page(path.parent)
    if code == sqlite3.SQLITE_IOERR_SHMSIZE:
        # The WAL's index could not grow. SQLite gives no errno, so the room is looked up.
        disk = os.statvfs(path.parent)
        return disk.f_bavail * disk.f_frsize < 1 << 20
    return bool(code & 0xFF == sqlite3.SQLITE_FULL)


def _has_no_room_for_a_page(folder: Path) -> bool:
    try:
        with tempfile.TemporaryFile(dir=folder, buffering=0) as probe:
            probe.write(bytes(PAGE_BYTES))
    except OSError as error:
        return is_for_want_of_room(folder, error)
    return False


def is_busy(error: BaseException) -> bool:
    """Whether another program holds a lock on the file, or the system has too much to do for a write."""
    if isinstance(error, OSError):
        return error.errno == errno.EAGAIN
    return bool(getattr(error, "sqlite_errorcode", 0) & 0xFF == sqlite3.SQLITE_BUSY)


def passes(path: Path, error: BaseException) -> bool:
    """Whether certainly nothing was written, for a cause that passes."""
    return is_busy(error) or is_for_want_of_room(path, error)


def refusal_of_error(path: Path, error: BaseException) -> StorageError:
    """The sentence for an error that the operating system or SQLite gave."""
    if is_for_want_of_room(path, error):
        name = getattr(error, "sqlite_errorname", "") or getattr(error, "strerror", "")
        return refusal(path, f"cannot be written, the disk is full ({name})", "Make room on it and start again.")
    if isinstance(error, sqlite3.Error):
        code = getattr(error, "sqlite_errorcode", 0)
        name = getattr(error, "sqlite_errorname", "") or type(error).__name__
        primary = code & 0xFF
        if primary in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_ERROR):
            return refusal(path, f"is damaged ({name}: {error})")
        if primary in (sqlite3.SQLITE_READONLY, sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_PERM):
            return refusal(
                path,
                f"cannot be opened for writing ({name}: {error})",
                "Give this process the right to write to the file and its folder, or name another data folder.",
            )
        if primary == sqlite3.SQLITE_BUSY:
            return refusal(path, f"is held by another program ({name})", "Stop that program and start again.")
        return refusal(path, f"cannot be used ({name}: {error})", "Check the disk and the system log. " + LOST)
    if isinstance(error, PermissionError):
        return refusal(
            path,
            f"may not be used by this process ({error.strerror})",
            "Give this process the right to read and write it, or name another data folder.",
        )
    if isinstance(error, OSError):
        return refusal(path, f"cannot be used ({error.strerror or error})", "Repair that, or name another data folder.")
    return refusal(path, f"cannot be used ({error!r})")


def check_sqlite_version() -> None:
    """Raise ConfigurationError if Python is linked against a SQLite that is too old."""
    if sqlite3.sqlite_version_info < SQLITE_MIN:
        needed, found = (".".join(map(str, version)) for version in (SQLITE_MIN, sqlite3.sqlite_version_info))
        raise ConfigurationError(
            f"paxoskv needs SQLite {needed} or newer, but this Python uses SQLite {found}; "
            "upgrade the system's SQLite library or use a Python that bundles a newer one"
        )


def lock(folder: Path) -> int:
    """Make the folder if it is missing and take it for this process; the file descriptor holds the lock.

    Comes before anything else, also because opening and closing the data file by hand would drop the POSIX
    locks that an SQLite connection of the same process holds on it.
    Raises StorageError when the folder cannot be used or another process has it.
    """
    try:
        folder.mkdir(DIRECTORY_MODE, parents=True, exist_ok=True)
    except FileExistsError:
        if not folder.exists():
            raise refusal(folder, "is a link that leads nowhere", "Bring back what it led to.") from None
        raise refusal(folder, "is a file, not a folder", "Name another data folder.") from None
    except NotADirectoryError:
        raise refusal(folder, "lies below a file, not a folder", "Name another data folder.") from None
    except OSError as error:
        raise refusal_of_error(folder, error) from error
    try:
        descriptor = os.open(folder / LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, FILE_MODE)
    except OSError as error:
        raise refusal_of_error(folder / LOCK, error) from error
    try:
        _flock(descriptor)
        os.ftruncate(descriptor, 0)
        os.pwrite(descriptor, f"{os.getpid()} {_LIFE}".encode(), 0)
    except BlockingIOError:
        holder, life = _holder(descriptor)
        os.close(descriptor)
        if not _is_running(holder, life):
            raise refusal(
                folder,
                f"is still being written to for the process with pid {holder}, which has ended",
                "See why its disk hangs, and start again.",
            ) from None
        raise refusal(
            folder,
            f"is in use by the process with pid {holder}",
            "Stop that process, or name another data folder.",
        ) from None
    except OSError as error:
        # A full disk is no reason to refuse: the lock is held, only the pid in it is missing.
        if is_for_want_of_room(folder, error):
            return descriptor
        os.close(descriptor)
        raise refusal_of_error(folder / LOCK, error) from error
    return descriptor


def _flock(descriptor: int) -> None:
    """Raises BlockingIOError if another process has it."""
    patience = _ENDED_S_MAX
    while True:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            if patience <= 0 or _is_running(*_holder(descriptor)):
                raise
        else:
            return
        # Its last write is still on the way to the disk, or the kernel has not yet cleared up after it.
        time.sleep(_ENDED_STEP_S)
        patience -= _ENDED_STEP_S


def _holder(descriptor: int) -> tuple[str, str]:
    """Its pid, and what it had drawn."""
    pid, _, life = os.pread(descriptor, 64, 0).decode("ascii", "replace").strip().partition(" ")
    return pid or "unknown", life


def _is_running(pid: str, life: str) -> bool:
    if pid == str(os.getpid()):
        return life == _LIFE
    try:
        os.kill(int(pid), 0)
    except ProcessLookupError:
        return False
    except (ValueError, OSError):
        pass
    return True


def unlock(descriptor: int) -> None:
    """Give the folder back. Closing alone would leave it to whatever else has the file open."""
    fcntl.flock(descriptor, fcntl.LOCK_UN)
    os.close(descriptor)


def prepare(path: Path, identity: Identity) -> dict[str, Any]:
    """See to it that `path` is the data file of `identity`, made now if there was none; what `meta` says.

    Raises StorageError, and then has changed nothing.
    """
    _check_room(path)
    try:
        found = path.lstat()
    except FileNotFoundError:
        _create(path, identity)
        found = path.lstat()
    except OSError as error:
        raise refusal_of_error(path, error) from error
    if not stat.S_ISREG(found.st_mode):
        raise refusal(path, "is no regular file", "Move it away, or name another data folder.")
    if found.st_size == 0:
        # Never made by us: creation renames a complete file. So something was here, and is gone.
        raise refusal(path, "is empty although data files never are, so its content has been lost")
    _check_rights(path)
    read_header_format(path)
    return _check_content(path, found.st_size, identity)


def _check_room(path: Path) -> None:
    """SQLite makes room for the WAL's index by writing a byte of each page, and maps it. Where blocks are smaller than
    pages that leaves holes, and who writes into one on a full disk gets SIGBUS."""
    try:
        disk = os.statvfs(path.parent)
    except OSError as error:
        raise refusal_of_error(path, error) from error
    if 0 < disk.f_frsize < PAGE_BYTES and disk.f_blocks and disk.f_bavail * disk.f_frsize < _INDEX_ROOM_BYTES:
        raise refusal_of_error(path, OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)))


def _check_rights(path: Path) -> None:
    """Before SQLite looks: it would make the files beside a read-only one read-only too, and never says which it is."""
    for each in [path.with_name(path.name + suffix) for suffix in ("", "-wal", "-shm")]:
        try:
            os.close(os.open(each, os.O_RDWR | os.O_CLOEXEC))
        except PermissionError as error:
            raise refusal_of_error(each, error) from error
        except OSError:
            continue  # Missing, or whatever else the checks that follow have words for.


def check(path: Path, identity: Identity) -> None:
    """Raise StorageError unless there is a data file of `identity`, of a node that does not run. Changes nothing."""
    check_sqlite_version()
    if not path.exists():
        raise refusal(path, "is missing")
    read_header_format(path)
    meta = _check_content(path, path.stat().st_size, identity)
    if meta["incarnation"]:
        read_journal(path, meta)


def read_journal(path: Path, meta: Mapping[str, Any]) -> Journal:
    """The journal beside the data file, whose `meta` says that; made now if the node has never run.

    Raises StorageError, and then has changed nothing that was needed.
    """
    beside = path.with_name(JOURNAL)
    try:
        length, salt = meta["journal_bytes"], zlib.crc32(meta["uuid"].encode())
        if not meta["incarnation"]:
            # A start that was cut off may have left some of it, in which there are no rows either.
            descriptor = os.open(beside, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, FILE_MODE)
            try:
                journal.create(descriptor, salt, journal.EXTENTS)
            finally:
                os.close(descriptor)
            sync(path.parent)
            length = journal.EXTENTS * journal.EXTENT_BYTES
        # If it is longer, the node was killed while the journal grew, and nobody knows what of that is on the disk.
        if (size := beside.stat().st_size) < length:
            raise refusal(beside, f"is cut off (it has {size} bytes, and had {length} at least)")
        found = Journal(salt, meta["trimmed"], length // journal.EXTENT_BYTES)
        if wrong := found.read(beside, max(meta["trimmed"], meta["journaled"])):
            raise refusal(beside, f"is damaged ({wrong})")
        # What was found will be acted upon. Whoever wrote the newest may have ended before it was synced.
        if found.newest is not None:
            journal.write_again(beside, found.newest)
    except FileNotFoundError:
        raise refusal(beside, "is gone, which held what was committed last") from None
    except OSError as error:
        raise refusal_of_error(beside, error) from error
    return found


def _create(path: Path, identity: Identity) -> None:
    """Make the file under another name and rename it, so that a crash leaves either nothing or all of it."""
    for name in (JOURNAL, *(path.name + suffix for suffix in ("-wal", "-shm", "-journal"))):
        leftover = path.with_name(name)
        if leftover.exists():
            raise refusal(path, f"is missing, but {leftover.name} is there, so it has existed and was lost")
    new = path.with_name(path.name + ".new")
    try:
        for name in (new.name, new.name + "-wal", new.name + "-shm", new.name + "-journal"):
            path.with_name(name).unlink(missing_ok=True)
        # SQLite gives the WAL and its index the mode of the database.
        os.close(os.open(new, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, FILE_MODE))
        with contextlib.closing(sqlite3.connect(uri(new), uri=True, isolation_level=None)) as connection:
            connection.execute(f"PRAGMA page_size = {PAGE_BYTES}")
            connection.execute(f"PRAGMA application_id = {APPLICATION_ID}")
            connection.execute(f"PRAGMA user_version = {formats.current()}")
            connection.execute("PRAGMA journal_mode = WAL")
            for statement in _TABLES.values():
                connection.execute(statement)
            connection.execute(
                *facts(
                    {
                        "format": formats.current(),
                        "cluster": identity.cluster,
                        "node": identity.node,
                        "mode": identity.mode,
                        **Membership.of_new_disk(identity).facts(),
                        "uuid": str(uuid.uuid4()),
                        "incarnation": 0,
                        "closed": 0,
                        "wal_bytes": 0,
                        "journal_bytes": 0,
                        "journaled": 0,
                        "trimmed": 0,
                    }
                )
            )
        sync(new)
        os.rename(new, path)
        sync(path.parent)
        _sync_above(path.parent.resolve())
    except (OSError, sqlite3.Error) as error:
        raise refusal_of_error(path, error) from error


def _sync_above(folder: Path) -> None:
    """Have the folder's own name on the disk, and those of all that it lies in: any of them may be new, made by `lock`,
    by a start that was killed, or by whoever set the node up."""
    device = folder.stat().st_dev
    for above in folder.parents:
        # One that may not be ours to read.
        with contextlib.suppress(PermissionError):
            if above.stat().st_dev != device:
                break
            sync(above)


def sync(path: Path) -> None:
    """Have a file's content, or a folder's names, on the disk. Raises OSError."""
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        fsync.sync_all(descriptor)
    finally:
        os.close(descriptor)


def read_header_format(path: Path) -> int:
    """Check the file's header and return the format in it, without SQLite, which may write to a file it opens."""
    try:
        with path.open("rb") as file:
            header = file.read(100)
    except OSError as error:
        raise refusal_of_error(path, error) from error
    if header[:16] != _MAGIC:
        raise refusal(path, "is no SQLite file, or its beginning is damaged")
    if len(header) < 100:
        raise refusal(path, "is cut off: it ends within its header")
    application = int.from_bytes(header[68:72], "big")
    if application != APPLICATION_ID:
        raise refusal(
            path,
            f"is the SQLite file of another program (application id {application:#x})",
            "Name another data folder.",
        )
    version = int.from_bytes(header[60:64], "big")
    _check_format(path, version)
    return version


def _check_format(path: Path, version: int) -> None:
    if version > formats.current():
        raise refusal(
            path,
            f"has format {version}, newer than format {formats.current()} that this version writes",
            "Run the version of paxoskv that wrote it, or a newer one.",
        )
    if version < formats.OLDEST:
        raise refusal(
            path,
            f"has format {version}, and the oldest supported format is {formats.OLDEST}",
            "Run the version of paxoskv that wrote it, or begin a new cluster in another data folder.",
        )


def _check_content(path: Path, size: int, identity: Identity) -> dict[str, Any]:
    wal = path.with_name(path.name + "-wal")
    index = path.with_name(path.name + "-shm")
    # Read-only, because closing a writing connection would carry the WAL over into a file that is about to
    # be refused. Immutable where nothing is in the WAL: no -wal or -shm are then left beside the file.
    pending = wal.exists() and wal.stat().st_size > 0
    flags = "mode=ro" if pending else "mode=ro&immutable=1"
    try:
        # Before SQLite opens it, and makes it anew.
        before = walfile.read_index(index)
        if pending:
            # A killed process may not have synced its last commit, which the new index would count all the same.
            sync(wal)
        with contextlib.closing(sqlite3.connect(f"{uri(path)}?{flags}", uri=True)) as connection:
            # What has become text is damaged, and may not even be text.
            connection.text_factory = lambda data: data.decode(errors="replace")
            # The header is out of date if a migration was committed but not checkpointed.
            [(version,)] = connection.execute("PRAGMA user_version")
            _check_format(path, version)
            _check_tables(path, connection)
            if size <= CHECKED_BYTES_MAX:
                verdict = connection.execute("PRAGMA integrity_check(1)").fetchone()[0]
                if verdict != "ok":
                    # A heading, "*** in database main ***", and the finding.
                    raise refusal(path, f"is damaged ({verdict.splitlines()[-1].strip()})")
            meta = _check_meta(path, connection, identity)
            if meta["format"] != version:
                raise refusal(path, f"is damaged (its header says format {version}, its metadata {meta['format']})")
            if meta["incarnation"] != meta["closed"] and not pending:
                raise refusal(
                    path,
                    f"was not closed when its node ended, and {wal.name} is gone, which held what was committed last",
                )
            if pending:
                _check_wal(path, wal, meta, before, walfile.read_index(index))
            if size <= CHECKED_BYTES_MAX:
                _check_records(path, connection)
            return meta
    except UnicodeDecodeError as error:
        # In SQLite's own words about it.
        raise refusal(path, "is damaged (SQLite says why in words that are no text)") from error
    except (OSError, sqlite3.Error) as error:
        raise refusal_of_error(path, error) from error


def _check_tables(path: Path, connection: sqlite3.Connection) -> None:
    found = {
        name: (kind, table, sql)
        for kind, name, table, sql in connection.execute("SELECT type, name, tbl_name, sql FROM sqlite_schema")
    }
    if missing := ", ".join(sorted(set(_TABLES) - set(found))):
        raise refusal(path, f"lacks the tables {missing}")
    for name, sql in _TABLES.items():
        if found.pop(name) != ("table", name, sql):
            raise refusal(path, f"is damaged (its table {name} is declared in another way)")
    if found != {_KEYS: ("index", "records", None)}:
        raise refusal(path, "is damaged (the keys of its table records are declared in another way)")


def _check_meta(path: Path, connection: sqlite3.Connection, identity: Identity) -> dict[str, Any]:
    """The rows of `meta`, right ones and this node's."""
    meta: dict[str, Any] = {}
    for name, value, crc in connection.execute("SELECT name, value, crc FROM meta"):
        if not checksum.is_fact(name, value, crc):
            raise damaged_row(path, "meta", f"{name!r}")
        meta[name] = value
    for name, kind in _FACTS.items():
        if type(meta.get(name)) is not kind:
            raise refusal(path, f"does not say its {name}")
    for name, own in (("cluster", identity.cluster), ("node", identity.node), ("mode", identity.mode)):
        if meta[name] != own:
            raise refusal(
                path,
                f"belongs to {name} {meta[name]!r}, and this node was started with {name} {own!r}",
                f"Start it with {name} {meta[name]!r}, or name another data folder; "
                "the data of one node are never taken over by another.",
            )
    if objection := Membership.from_facts(meta).objection(identity):
        raise refusal(path, *objection)
    return meta


def _check_wal(
    path: Path, wal: Path, meta: Mapping[str, Any], before: walfile.Index | None, after: walfile.Index | None
) -> None:
    """Refuse a WAL that has lost what was committed; `before` and `after` SQLite has gone through it."""
    lost = f"{wal.name} has lost what was committed last"
    log = walfile.read_log(wal)
    if log is None:
        if meta["incarnation"] != meta["closed"]:
            raise refusal(path, f"was not closed when its node ended, and the beginning of {wal.name} is damaged")
        return
    if meta["incarnation"] != meta["closed"] and (size := wal.stat().st_size) < meta["wal_bytes"]:
        raise refusal(path, f"is not whole: {lost} (it has {size} bytes, and had {meta['wal_bytes']} at least)")
    frames = after.frames if after is not None and after.salt == log.salt else 0
    if before is not None and before.frames > frames and before.salt == log.salt:
        raise refusal(path, f"is not whole: {lost} ({frames} of {before.frames} frames can be read)")
    if before is not None and before.frames and before.is_newer_than(log.salt):
        raise refusal(path, f"is not whole: {lost} (it is an older one)")
    if log.commits_beyond(frames, 2) == 2:
        raise refusal(path, f"is not whole: {lost} (it is damaged behind its frame {frames})")


def _check_records(path: Path, connection: sqlite3.Connection) -> None:
    connection.text_factory = lambda _: None
    for key, record, crc, head in connection.execute("SELECT key, record, crc, head FROM records"):
        if not checksum.is_record(key, record, crc) or (head != b"" and head != checksum.head_of(key, record)):
            raise damaged_row(path, "records", named_key(key))


def uri(path: Path) -> str:
    """The path as SQLite's `file:` URI, without parameters."""
    return "file:" + quote(os.fsencode(path.absolute()))
