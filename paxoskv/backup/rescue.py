"""Builds an intact data directory from what can still be read in a damaged one. Only `paxoskv salvage` may use it.

The result lacks votes, so a node must never run on it. `row_copier` finds the rows and the names of the lost ones.

A lost write leaves rows that are stale but intact, and only the totals reveal it. A damaged row counts towards them
with its stored checksum. If they still differ, as they do once a checksum is gone with its page, any row may be stale.
"""

import asyncio
import contextlib
import errno
import os
import sqlite3
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from itertools import chain
from pathlib import Path
from typing import Any, Final

import msgpack

from paxoskv.backup.journal_remains import JournalRemains
from paxoskv.core.errors import StorageError
from paxoskv.storage import errors
from paxoskv.storage.database import schema, totals
from paxoskv.storage.database.row_copier import READ_ERRORS, RowCopier, open_damaged
from paxoskv.storage.directory import datafile, integrity, migrations
from paxoskv.storage.journal import journal

_ROWS_PER_PAUSE: Final = 1024


@dataclass
class Damage:
    """What a data directory has lost."""

    problems: list[str] = field(default_factory=list)
    """Descriptions for the operator. Empty if the directory is intact."""
    keys: set[bytes] = field(default_factory=set)
    """The keys whose record is unreadable."""
    has_unnamed_records: bool = False
    """Whether any other key may have lost its record in the database too, or may have a stale one."""
    has_lost_changes: bool = False
    """Whether the journal may have lost records."""
    is_unverified: bool = False
    """Whether the directory lacks the totals that would reveal a stale row. That alone is no sign of damage."""

    @property
    def has_unnamed(self) -> bool:
        """Whether the damage may extend beyond `keys`."""
        return self.has_unnamed_records or self.has_lost_changes


def lacks_totals(meta: dict[str, Any]) -> bool:
    """Whether a stale row would go unnoticed, because the sum of the rows' checksums was not kept."""
    expected = totals.Totals.from_metadata(meta)
    return expected is None or expected.crcs is None


async def rescue(copy: Path, rebuilt: Path, damage: Damage, report: Callable[[str], None]) -> JournalRemains:
    """Verify a disposable copy of a data directory in full. If it is damaged, create the directory `rebuilt`.

    `damage` has what was lost in copying, and receives the findings. The result reads the copy's journal. Raises
    StorageError if the schema or metadata is unreadable, and OSError if `rebuilt` cannot be written.
    """
    path = copy / datafile.FILE
    integrity.read_header_format(path)
    # Only the first open can detect lost WAL commits, so a bad row must not end that check early.
    for size in (integrity.CHECKED_BYTES_MAX + 1, 0):
        try:
            integrity.check_content(path, size, None, needs_buckets=size == 0)
        except errors.NeedsNewerRelease:
            raise
        except StorageError as error:
            damage.problems.append(errors.without_remedy(error))
            damage.has_unnamed_records |= size > 0
            break
    with contextlib.closing(open_damaged(path)) as source:
        meta = _read_meta(path, source)
        damage.is_unverified = lacks_totals(meta)
        try:
            datafile.read_journal(path, meta)
        except StorageError as error:
            damage.problems.append(errors.without_remedy(error))
            damage.has_lost_changes = True
        remains = JournalRemains(copy / datafile.JOURNAL, meta)
        if damage.problems:
            await asyncio.to_thread(rebuilt.mkdir, datafile.DIRECTORY_MODE)
            # Raft rows cannot be replayed across a gap. Paxos skips only the votes whose base was in it (U3).
            runs = remains.runs()[:1] if meta["mode"] == "raft" else remains.runs()
            groups, salt = chain.from_iterable(runs), journal.salt_of(meta["uuid"])
            expected = totals.Totals.from_metadata(meta)
            meta = _restart_meta(meta) | await _write_journal(rebuilt / datafile.JOURNAL, salt, groups)
            try:
                await _write_database(source, rebuilt / datafile.FILE, meta, expected, damage, report)
            except sqlite3.Error as error:
                raise OSError(errno.EIO, str(error), str(rebuilt)) from error
    return remains


def _read_meta(path: Path, source: sqlite3.Connection) -> dict[str, Any]:
    try:
        with integrity.features_before_damage(path, source):
            meta = integrity.read_meta(path, source)
        # A later feature may have changed the tables, which is not damage.
        integrity.check_features(path, meta)
        integrity.check_tables(path, source)
        return meta
    except READ_ERRORS as error:
        raise errors.refusal_of_error(path, error) from error


def _restart_meta(meta: dict[str, Any]) -> dict[str, Any]:
    """Return the metadata of a clean shutdown, without what refers to the old rows and journal ids."""
    kept = {name: value for name, value in meta.items() if not name.startswith(migrations.BOUNDARY_PREFIX)}
    incarnation = max(meta["incarnation"], 1)
    return kept | {"incarnation": incarnation, "closed": incarnation, "trimmed": 0, totals.KEPT_BY: 0}


async def _write_journal(path: Path, salt: int, groups: Iterable[list[bytes]]) -> dict[str, int]:
    """Write a journal without gaps, and return its `meta` rows."""
    written = journal.Journal(salt, 0, journal.EXTENTS)
    with path.open("wb") as file:
        journal.create(file.fileno(), salt, written.extents)
        for rows in groups:
            parts = journal.parts_of(msgpack.packb(rows))
            for index, part in enumerate(parts):
                while (offset := written.place(len(part))) is None:
                    written.add_extent()
                file.seek(offset)
                file.write(written.head(part, index, len(parts)) + part)
                written.add(len(part))
            await asyncio.sleep(0)
        file.truncate(written.extents * journal.EXTENT_BYTES)
    return written.to_metadata()


async def _write_database(
    source: sqlite3.Connection,
    path: Path,
    meta: dict[str, Any],
    expected: totals.Totals | None,
    damage: Damage,
    report: Callable[[str], None],
) -> None:
    os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, datafile.FILE_MODE))
    with contextlib.closing(sqlite3.connect(schema.uri(path), uri=True, isolation_level=None)) as target:
        schema.create(target, meta)
        target.execute("PRAGMA journal_mode = OFF")
        target.execute("BEGIN")
        rows = RowCopier(source, target)
        for count, _ in enumerate(rows.copy(), 1):
            if count % _ROWS_PER_PAUSE == 0:
                report(f"rescued {rows.copied:,} records")
                await asyncio.sleep(0)  # Lets a signal cancel the task.
        target.execute("COMMIT")
        [found] = target.execute("SELECT count(*), ifnull(sum(crc), 0) FROM records")
    damage.keys = rows.lost
    if expected is not None and not expected.matches(totals.Sum(*found).plus(rows.sum_of_damaged())):
        damage.has_unnamed_records = True
        damage.problems.append(f"{path} may have stale rows: what can be read does not add up to what was written")
    damage.has_unnamed_records |= not rows.are_all_named
