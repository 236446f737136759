"""Read-only verification of a database at startup: header, format, schema, identity, WAL and checksums."""

import contextlib
import os
import sqlite3
from collections.abc import Iterator, Mapping
from itertools import islice
from pathlib import Path
from typing import Any

from paxoskv.core import features
from paxoskv.core.cluster.membership import Identity, Membership
from paxoskv.core.errors import StorageError
from paxoskv.core.lost_votes import Damaged
from paxoskv.storage import fsync
from paxoskv.storage.database import checksum, meta_seal, schema, totals
from paxoskv.storage.database.schema import APPLICATION_ID, uri
from paxoskv.storage.directory import damaged_wal, formats, walfile
from paxoskv.storage.errors import (
    DamagedWal,
    NeedsNewerRelease,
    Unopenable,
    Unusable,
    damaged,
    damaged_row,
    describe_key,
    refusal,
    refusal_of_error,
)

_MAGIC = b"SQLite format 3\x00"
_UPGRADE = "Run the version of paxoskv that wrote it, or a newer one."
CHECKED_BYTES_MAX = 64 << 20
"""A database up to this size is verified in full at startup, in about half a second. In a larger one, corruption is
found when a request or the scrub reads the row."""


def read_header_format(path: Path) -> int:
    """Check the file's header and return the format in it, without SQLite, which may write to a file it opens."""
    try:
        with path.open("rb") as file:
            header = file.read(100)
    except OSError as error:
        raise refusal_of_error(path, error) from error
    if header[:16] != _MAGIC:
        raise refusal(path, "is not a SQLite file, or its header is damaged")
    if len(header) < 100:
        raise refusal(path, "is truncated: it ends within its header")
    application = int.from_bytes(header[68:72], "big")
    if application != APPLICATION_ID:
        raise refusal(
            path,
            f"is the SQLite file of another program (application id {application:#x})",
            "Use another data directory.",
        )
    version = int.from_bytes(header[60:64], "big")
    _check_format(path, version)
    return version


def lacks_pages(path: Path) -> bool:
    """Whether the file ends before pages that its header counts and its WAL does not hold, like an unfinished copy.

    With a WAL, SQLite does not notice this, and reads the missing pages as zeros. Raises StorageError.
    """
    wal = path.with_name(path.name + "-wal")
    try:
        with path.open("rb") as file:
            counted = int.from_bytes(file.read(32)[28:], "big")
        missing = range(path.stat().st_size // schema.PAGE_BYTES + 1, counted + 1)
        if missing and walfile.size(wal) and (log := walfile.read_log(wal)) is not None:
            # An interrupted WAL checkpoint has also written the header before the last pages.
            logged = log.pages()
            return any(page not in logged for page in missing)
    except OSError as error:
        raise refusal_of_error(path, error) from error
    return bool(missing)


def read_clean_stop(path: Path) -> int:
    """Return the incarnation that has closed the database cleanly, according to the file without its WAL, or else 0."""
    # After a crash during a WAL checkpoint, the file alone may be unreadable.
    with (
        contextlib.suppress(sqlite3.Error, StorageError, UnicodeDecodeError),
        contextlib.closing(sqlite3.connect(f"{uri(path)}?mode=ro&immutable=1", uri=True)) as connection,
    ):
        meta = read_meta(path, connection)
        return int(meta["closed"]) if meta["closed"] == meta["incarnation"] else 0
    return 0


def _check_format(path: Path, version: int) -> None:
    if version > formats.current():
        raise NeedsNewerRelease(
            f"{path} has format {version}, newer than format {formats.current()} that this version writes. {_UPGRADE}"
        )
    if version < formats.OLDEST:
        raise refusal(
            path,
            f"has format {version}, and the oldest supported format is {formats.OLDEST}",
            "Run the version of paxoskv that wrote it, or create a new cluster in another data directory.",
        )


def check_features(path: Path, meta: Mapping[str, Any]) -> None:
    """Raise NeedsNewerRelease if the records may be in a form that this release would misread."""
    enabled = meta.get(schema.METADATA_PREFIX + "features", "").split()
    if unknown := sorted(set(enabled).difference(features.ALL, [features.LOGIN])):
        raise NeedsNewerRelease(
            f"{path} belongs to a cluster that uses features which this release does not support "
            f"({', '.join(unknown)}). {_UPGRADE}"
        )


@contextlib.contextmanager
def features_before_damage(path: Path, connection: sqlite3.Connection) -> Iterator[None]:
    """If the block fails, report any unknown feature instead. It may explain the damage, which `salvage` can skip."""
    try:
        yield
    except StorageError, sqlite3.Error, UnicodeDecodeError:
        connection.text_factory = lambda data: data.decode(errors="replace")  # The check of records discards text.
        with contextlib.suppress(sqlite3.Error, UnicodeDecodeError):
            for name, value, crc in connection.execute("SELECT name, value, crc FROM meta"):
                if checksum.is_meta(name, value, crc):
                    check_features(path, {name: value})
        raise


def check_content(
    path: Path,
    size: int,
    identity: Identity | None,
    kept_index: Path | None = None,
    ignores_wal: bool = False,
    needs_buckets: bool = True,
) -> dict[str, Any]:
    """Verify the database, its WAL and any given identity, and return the `meta` rows. Raises StorageError.

    `kept_index` is where the WAL's index is, if it has been moved. Only `needs_buckets` reads the bucket sums.
    """
    wal = path.with_name(path.name + "-wal")
    index = path.with_name(path.name + "-shm")
    # Read-only, because closing a writable connection would checkpoint into a file that may be refused. Immutable if
    # the WAL is empty, so that no -wal or -shm file is left behind.
    pending = not ignores_wal and wal.exists() and wal.stat().st_size > 0
    flags = "mode=ro" if pending else "mode=ro&immutable=1"
    is_complete = False
    meta: dict[str, Any] = {}
    try:
        # Read the index before SQLite rebuilds it.
        before = walfile.read_index(kept_index or index)
    except OSError as error:
        raise refusal_of_error(path, error) from error
    try:
        if pending:
            # A killed process may not have synced its last commit, which the rebuilt index will include.
            fsync.sync_path(wal)
        with (
            contextlib.closing(sqlite3.connect(f"{uri(path)}?{flags}", uri=True)) as connection,
            features_before_damage(path, connection),
        ):
            # Corrupt text may not be valid UTF-8.
            connection.text_factory = lambda data: data.decode(errors="replace")
            # The header is out of date if a migration was committed but not checkpointed.
            [(version,)] = connection.execute("PRAGMA user_version")
            _check_format(path, version)
            check_tables(path, connection)
            meta = read_meta(path, connection)
            if identity is not None:
                _check_identity(path, meta, identity)
            if meta["format"] != version:
                raise refusal(path, f"is damaged (its header says format {version}, its metadata {meta['format']})")
            if meta["incarnation"] != meta["closed"] and not pending:
                raise refusal(
                    path,
                    f"was not shut down cleanly, and {wal.name} is missing, so recent commits are lost",
                )
            if pending:
                _check_wal(path, wal, meta, before, walfile.read_index(index))
            is_complete = path.stat().st_size % schema.PAGE_BYTES == 0
            meta |= read_long_row(path, connection, meta_seal.ROW)
            if needs_buckets:
                meta |= read_long_row(path, connection, meta_seal.BUCKETS)
            if size <= CHECKED_BYTES_MAX:
                verdict = connection.execute("PRAGMA integrity_check(1)").fetchone()[0]
                if verdict != "ok":
                    # The last line is the finding; the first may be a heading.
                    raise damaged(path, verdict.splitlines()[-1].strip())
                _check_records(path, connection, totals.Totals.from_metadata(meta))
            return meta
    except (UnicodeDecodeError, OSError, sqlite3.Error, Damaged, Unusable) as error:
        if isinstance(error, UnicodeDecodeError):
            # SQLite's error message quotes corrupt bytes.
            refused = refusal(path, "is damaged (SQLite reported an error that is not valid UTF-8)")
        else:
            refused = error if isinstance(error, StorageError) else refusal_of_error(path, error)
        if not is_complete and isinstance(refused, Damaged | Unusable):
            refused = _judge_early_failure(path, refused, meta, kept_index or index, before, pending)
        if refused is error:
            raise
        raise refused from error


def _judge_early_failure(
    path: Path, error: StorageError, meta: Mapping[str, Any], index: Path, before: walfile.Index | None, pending: bool
) -> StorageError:
    """Return the error for files that have failed a check before they were known to be complete.

    They count as damaged only if no unfinished copy explains the failure. `meta` is empty if it could not be read.
    """
    wal = path.with_name(path.name + "-wal")
    try:
        if path.stat().st_size % schema.PAGE_BYTES == 0 and walfile.size(wal) >= meta.get("wal_bytes", 0):
            found = damaged_wal.survey(wal, index, before) if pending else None
            if found is not None and not found.may_be_unfinished_copy:
                return DamagedWal(str(damaged(wal, found.finding)))
            if isinstance(error, Damaged) and _has_all_pages(path, wal, before):
                return error
    except OSError as cause:
        return refusal_of_error(path, cause)
    return Unopenable(str(error)) if isinstance(error, Damaged) else error


def _has_all_pages(path: Path, wal: Path, index: walfile.Index | None) -> bool:
    """Whether the database and its WAL are complete and belong together, judged without the metadata."""
    with path.open("rb") as file:
        file.seek(-schema.PAGE_BYTES, os.SEEK_END)
        # Some tools give a copy its full length first.
        if not any(file.read()) or lacks_pages(path) or not wal.exists():
            return False
    if not walfile.size(wal):
        return index is None or not index.frames  # A clean stop leaves an empty WAL.
    if index is None or (log := walfile.read_log(wal)) is None or log.salt != index.salt:
        return False
    return 0 < index.frames == sum([frame.is_valid for frame in islice(log.read_frames(), index.frames)])


def check_tables(path: Path, connection: sqlite3.Connection) -> None:
    """Raise StorageError unless the schema is exactly the expected one."""
    found = {
        name: (kind, table, sql)
        for kind, name, table, sql in connection.execute("SELECT type, name, tbl_name, sql FROM sqlite_schema")
    }
    if missing := ", ".join(sorted(set(schema.TABLES) - set(found))):
        raise refusal(path, f"lacks the tables {missing}")
    for name, sql in schema.TABLES.items():
        if found.pop(name) != ("table", name, sql):
            raise refusal(path, f"is damaged (its table {name} has an unexpected definition)")
    if found != {schema.KEY_INDEX: ("index", "records", None)}:
        raise refusal(path, "is damaged (its schema has a missing index or unexpected objects)")


def read_meta(path: Path, connection: sqlite3.Connection) -> dict[str, Any]:
    """Return the `meta` rows after verifying their checksums and types, except those of `read_long_row`."""
    meta: dict[str, Any] = {}
    sql = "SELECT name, value, crc FROM meta WHERE +name IS NOT ? AND +name IS NOT ?"
    rows = connection.execute(sql, (meta_seal.ROW, meta_seal.BUCKETS)).fetchall()
    for name, value, crc in rows:
        if not checksum.is_meta(name, value, crc):
            raise damaged_row(path, "meta", f"{name!r}")
        meta[name] = value
    for name, kind in schema.META_TYPES.items():
        if type(meta.get(name)) is not kind:
            raise refusal(path, f"lacks the metadata entry {name}")
    return meta


def read_long_row(path: Path, connection: sqlite3.Connection, name: str) -> dict[str, Any]:
    """Return the seal or the bucket sums, if stored. They have pages of their own, whose loss spares the other rows."""
    # The plus sign prevents a search, which would read the long rows that it passes.
    rows = connection.execute("SELECT value, crc FROM meta WHERE +name = ?", (name,)).fetchall()
    if not all([checksum.is_meta(name, value, crc) for value, crc in rows]):
        raise damaged_row(path, "meta", f"{name!r}")
    return {name: rows[0][0]} if rows else {}


def _check_identity(path: Path, meta: Mapping[str, Any], identity: Identity) -> None:
    for name, own in (("cluster", identity.cluster), ("node", identity.node), ("mode", identity.mode)):
        if meta[name] != own:
            raise refusal(
                path,
                f"belongs to {name} {meta[name]!r}, and this node was started with {name} {own!r}",
                f"Start it with {name} {meta[name]!r}, or use another data directory; "
                "a node cannot use another node's data. If it replaces that node, move the directory aside.",
            )
    if objection := Membership.from_metadata(meta).check_change(identity):
        raise refusal(path, *objection)


def _check_wal(
    path: Path, wal: Path, meta: Mapping[str, Any], before: walfile.Index | None, after: walfile.Index | None
) -> None:
    """Refuse a WAL that has lost commits. `before` and `after` are its index around SQLite's recovery."""
    lost = f"{wal.name} has lost recent commits"
    log = walfile.read_log(wal)
    if log is None:
        if meta["incarnation"] != meta["closed"]:
            raise refusal(path, f"was not shut down cleanly, and the header of {wal.name} is damaged")
        return
    if meta["incarnation"] != meta["closed"] and (size := wal.stat().st_size) < meta["wal_bytes"]:
        raise refusal(path, f"is incomplete: {lost} (it has {size} bytes, and had {meta['wal_bytes']} at least)")
    frames = after.frames if after is not None and after.salt == log.salt else 0
    if before is not None and before.frames > frames and before.salt == log.salt:
        raise refusal(path, f"is incomplete: {lost} ({frames} of {before.frames} frames can be read)")
    if before is not None and before.frames and before.is_newer_than(log.salt):
        raise refusal(path, f"is incomplete: {lost} (it is older than its index)")
    if log.has_later_frames():
        raise refusal(path, f"is incomplete: {lost} (its header is older than its frames)")
    if log.commits_beyond(frames, 2) == 2:
        raise refusal(path, f"is incomplete: {lost} (it is damaged after frame {frames})")


def _check_records(path: Path, connection: sqlite3.Connection, expected: totals.Totals | None) -> None:
    rows = crcs = 0
    connection.text_factory = lambda _: None
    for key, record, crc, head in connection.execute("SELECT key, record, crc, head FROM records"):
        if not checksum.is_record(key, record, crc) or (head != b"" and head != checksum.head_of(key, record)):
            raise damaged_row(path, "records", describe_key(key))
        rows, crcs = rows + 1, crcs + crc
    if expected is not None and not expected.matches(totals.Sum(rows, crcs)):
        raise damaged(path, totals.MISMATCH)
