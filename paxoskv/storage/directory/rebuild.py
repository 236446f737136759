"""Replaces a damaged database with one in which every key has its row as last written, or a blank (H11, H12).

1. Verify all that no peer can supply: the metadata and its seal, the journal and the engine's own record. They must be
   as recent as the mark says. If the WAL is damaged, read them and the rows from a copy that `damaged_wal` has patched.
2. Copy the rows that have valid checksums. Their keys and those of the lost rows must be all that were written.
3. Compare the copy with the bucket sums. A row none of whose buckets adds up may be stale, and counts as lost.
4. Store a blank at the ceiling for each lost row, and put the copy in the database's place.

The journal and the metadata stay, so peers see an ordinary restart of the same disk (V1).
"""

import contextlib
import os
import shutil
import sqlite3
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from itertools import chain, islice
from pathlib import Path
from typing import Any, Final

from paxoskv.core.blanks import encode_blank, promise_of
from paxoskv.core.errors import StorageError
from paxoskv.storage import errors, rereading
from paxoskv.storage.database import buckets, checksum, meta_seal, schema, seal, summary
from paxoskv.storage.database.buckets import Buckets, buckets_of, sum_of_keys
from paxoskv.storage.database.row_copier import READ_ERRORS, RowCopier, open_damaged
from paxoskv.storage.database.summary import Summary
from paxoskv.storage.database.totals import ENGINE_KEY, Sum, Totals
from paxoskv.storage.directory import damaged_wal, datafile, integrity, lost_votes, rebuilds, recheck, walfile
from paxoskv.storage.directory.rebuilds import Rebuilt, Refused

BLANKS_MAX = 10_000
"""Each blank is repaired by a write of its own, and leaves its key with one replica less until then."""
WRONG_BUCKETS_MAX: Final = buckets.COUNT // 2
"""About 700 bad rows spoil that many. One in 16 intact rows then has no bucket that adds up."""
STREAK_MAX: Final = 3
STREAK_S: Final = 24 * 3600
"""After STREAK_MAX rebuilds, each within this time of the one before, the disk is bad and the node rejoins."""
READ_ERROR_WAIT_S = 30.0
"""How long a read error must last before its rows are given up. Shared storage can fail on all nodes at once."""
REPORT_S = 5.0
_STREAK: Final = "rebuild_streak"
_CHUNK_BYTES: Final = 1 << 20
_BATCH_ROWS: Final = 4096


def count_writes(meta: Mapping[str, Any]) -> int | None:
    """Return the number of the last write to a database, or None if it may not have blanks."""
    return int(meta[meta_seal.WRITES]) if summary.allows_blanks(meta) else None


def rebuild(directory: Path, evidence: str, now: float, report: Callable[[int], object]) -> Rebuilt:
    """Rebuild the database of a directory that is marked with this evidence. The caller holds the lock.

    Raises StorageError, and then leaves the files as they were.
    """
    path = directory / datafile.FILE
    rebuilds.undo_unfinished(directory)
    try:
        datafile.check_free_space(path)
        with _find_source(path, evidence) as (readable, meta):
            _check_conditions(path, meta, evidence, now)
            report(0)
            with (
                walfile.keeping_index(path),
                contextlib.closing(open_damaged(readable)) as source,
                _new_database(path, source, meta) as target,
            ):
                rebuilt = _Rebuild(path, source, target, meta).run(now, report)
        rebuilds.install(directory)
    except (OSError, *READ_ERRORS) as error:
        raise errors.refusal_of_error(directory / rebuilds.NEW_FILE, error) from error
    finally:
        rebuilds.undo_unfinished(directory)
    return rebuilt


@contextlib.contextmanager
def _find_source(path: Path, evidence: str) -> Iterator[tuple[Path, dict[str, Any]]]:
    """Yield the file from which to read the rows, and its metadata."""
    with contextlib.ExitStack() as cleanup:
        try:
            source = path, recheck.read_through_wal(path)
        except (errors.DamagedWal, errors.Unopenable, errors.Unusable) as error:
            # Only the mark can show that the copy's metadata is current. A start takes its number from an exact copy.
            if lost_votes.writes_of(evidence) is None:
                raise Refused(f"{errors.without_remedy(error)}, and its last write is unknown") from error
            copy = cleanup.enter_context(damaged_wal.patched_copy(path, error, is_exact=False))
            source = copy, recheck.read_from_copy(path, copy)
        yield source


def _check_conditions(path: Path, meta: Mapping[str, Any], evidence: str, now: float) -> None:
    integrity.check_features(path, meta)
    assert lost_votes.can_be_rebuilt(evidence)
    if (writes := count_writes(meta)) is None:
        raise Refused("a rebuild needs Paxos mode, three replicas, the feature record-repair and a known ceiling")
    if writes < (lost_votes.writes_of(evidence) or 0):
        raise Refused(f"the database ends at write {writes}")
    commits = datafile.read_journal(path, meta, is_read_only=True).last_id
    if commits < (lost_votes.commits_of(evidence) or 0):
        raise Refused(f"the journal ends at commit {commits}")
    if _count_streak(meta, now) >= STREAK_MAX:
        raise Refused(f"it has been rebuilt {STREAK_MAX} times, each within a day of the last; replace the disk")


def _count_streak(meta: Mapping[str, Any], now: float) -> int:
    last = int(meta.get(schema.METADATA_PREFIX + rebuilds.TIME, 0))
    return int(meta.get(_STREAK, 0)) if abs(now - last) < STREAK_S else 0


@contextlib.contextmanager
def _new_database(path: Path, source: sqlite3.Connection, meta: Mapping[str, Any]) -> Iterator[sqlite3.Connection]:
    """Create the new database, and yield it within a transaction. It is synced only when it is installed."""
    [(pages,)] = source.execute("SELECT page_count - freelist_count FROM pragma_page_count, pragma_freelist_count")
    # Fail early, because other nodes may share the disk.
    if (free := shutil.disk_usage(path).free) < (needed := pages * schema.PAGE_BYTES):
        raise Refused(f"it needs {needed / 1e6:,.1f} MB of free space, but the disk has {free / 1e6:,.1f} MB")
    new = path.with_name(rebuilds.NEW_FILE)
    os.close(os.open(new, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, datafile.FILE_MODE))
    with contextlib.closing(sqlite3.connect(schema.uri(new), uri=True, isolation_level=None)) as target:
        target.execute("PRAGMA synchronous = OFF")
        schema.create(target, meta)
        target.execute("PRAGMA journal_mode = OFF")
        target.execute("PRAGMA cache_size = -32768")
        target.execute("BEGIN")
        yield target
        target.execute("COMMIT")
        target.execute("PRAGMA journal_mode = WAL")


class _Rebuild:
    """Fills the new database."""

    def __init__(
        self, path: Path, source: sqlite3.Connection, target: sqlite3.Connection, meta: Mapping[str, Any]
    ) -> None:
        totals, ceiling = Totals.from_metadata(meta), summary.read_ceiling(meta)
        if totals is None or totals.crcs is None or ceiling is None:
            raise Refused("it has no totals of its records")
        self._path = path
        self._source = source
        self._target = target
        self._meta = meta
        self._totals = totals
        self._ceiling = ceiling
        self._copier = RowCopier(source, target)

    def run(self, now: float, report: Callable[[int], object]) -> Rebuilt:
        """Raises Refused unless each key gets its current row or a blank."""
        self._copy(report)
        lost = self._copier.lost
        self._delete(lost)
        if (written := self._read_buckets()) is not None:
            self._drop_deleted_keys(lost, written)
            lost |= self._find_stale_rows(lost, written)
        elif lost or not self._totals.matches(self._add_up()[0]):
            raise Refused("both its bucket sums and some of its rows are damaged")
        if ENGINE_KEY in lost or self._read_engine_crc() != self._totals.engine_crc:
            raise Refused("the engine's own record is damaged")
        if len(lost) > BLANKS_MAX:
            raise Refused(f"{len(lost):,} rows are lost or in doubt")
        if lost:
            self._confirm_read_errors()
        blank = encode_blank(self._ceiling)
        self._delete(lost)
        rows = [(key, checksum.of_key(key), checksum.of_record(key, blank), blank) for key in sorted(lost)]
        self._target.executemany("INSERT INTO records VALUES (?, ?, ?, x'', ?)", rows)
        self._write_metadata(now, len(lost))
        return Rebuilt(self._totals.rows - len(lost), len(lost))

    def _copy(self, report: Callable[[int], object]) -> None:
        due = time.monotonic() + REPORT_S
        for _ in self._copier.copy():
            if len(self._copier.lost) > BLANKS_MAX:
                raise Refused(f"more than {BLANKS_MAX:,} rows are lost")
            if time.monotonic() >= due:
                report(self._copier.copied)
                due = time.monotonic() + REPORT_S

    def _read_buckets(self) -> Buckets | None:
        with contextlib.suppress(StorageError, *READ_ERRORS):
            row = integrity.read_long_row(self._path, self._source, meta_seal.BUCKETS)
            if (stored := Summary.from_metadata({**self._meta, **row})) is not None:
                return stored.buckets
        return None

    def _read_engine_crc(self) -> int:
        [(crc,)] = self._target.execute("SELECT ifnull(max(crc), 0) FROM records WHERE key = ?", (ENGINE_KEY,))
        return int(crc)

    def _delete(self, keys: Collection[bytes]) -> None:
        self._target.executemany("DELETE FROM records WHERE key = ?", [(key,) for key in keys])

    def _add_up(self) -> tuple[Sum, Buckets]:
        """Return the totals and the bucket sums of the new database."""
        total, sums, cursor = Sum(), Buckets(), self._target.execute("SELECT guard, crc FROM records")
        while rows := cursor.fetchmany(_BATCH_ROWS):
            guards, crcs = zip(*rows, strict=True)
            total = total.plus(Sum.of(crcs))
            sums.add_rows(guards, crcs)
        return total, sums

    def _drop_deleted_keys(self, lost: set[bytes], written: Buckets) -> None:
        """Make the copied and the lost keys exactly those that were written, or raise Refused.

        A stale page of the table or of the index may name keys that have been deleted. The other one then lacks them.
        """
        copied, sums = self._add_up()
        extra_rows = copied.rows + len(lost) - self._totals.rows
        extra_keys = sums.keys + sum_of_keys(checksum.of_keys(lost)) - written.keys

        def candidates() -> Iterator[Collection[bytes]]:
            yield ()
            yield self._copier.only_listed
            if extra_rows > 0:
                keys = (key for (key,) in self._target.execute("SELECT key FROM records"))
                unlisted = (key for key in chain(keys, lost) if not self._copier.is_listed(key))
                yield list(islice(unlisted, extra_rows + 1))

        for deleted in candidates():
            if (len(deleted), sum_of_keys(checksum.of_keys(deleted))) == (extra_rows, extra_keys):
                self._delete(deleted)
                lost.difference_update(deleted)
                return
        raise Refused("the keys that can be read are not those that were written")

    def _find_stale_rows(self, lost: set[bytes], written: Buckets) -> set[bytes]:
        """Return the copied keys for which no bucket vouches (H12)."""
        found = self._add_up()[1]
        wrong = found.differences(written)
        if len(wrong) > WRONG_BUCKETS_MAX:
            raise Refused("so many rows are lost or stale that the others cannot be verified")
        # The engine's own record has a checksum in the totals.
        rows = self._target.execute("SELECT key, guard FROM records WHERE key > ?", (ENGINE_KEY,)) if wrong else ()
        if found.differs_only_by(written, guards := set(checksum.of_keys(lost))):
            # Only a row that has the same buckets as a lost one can be stale unnoticed.
            stale = {key for key, guard in rows if guard in guards}
        else:
            stale = {key for key, guard in rows if wrong.issuperset(buckets_of(guard))}
        if wrong.difference(*map(buckets_of, checksum.of_keys(lost | stale))):
            raise Refused("a row that has since been deleted was not as it was written")
        for key in stale:
            [(record,)] = self._target.execute("SELECT record FROM records WHERE key = ?", (key,))
            if promise_of(record) > self._ceiling:
                # The seal does not show it if all pages of the metadata have lost their latest writes.
                raise Refused("its metadata is older than its rows")
        return stale

    def _confirm_read_errors(self) -> None:
        """Raise StorageError unless the reads that have failed still fail, on a device that answers others."""
        if not _is_readable(self._path):
            time.sleep(READ_ERROR_WAIT_S)
        rereading.read_uncached(self._path, 0, schema.PAGE_BYTES)  # The metadata comes from the page cache.
        if self._copier.can_read_more():
            raise errors.read_failed(self._path, "reads give varying results")
        integrity.read_meta(self._path, self._source)

    def _write_metadata(self, now: float, blanks: int) -> None:
        meta, (total, sums) = self._meta, self._add_up()
        assert total.rows == self._totals.rows
        history = {
            rebuilds.COUNT: int(meta.get(schema.METADATA_PREFIX + rebuilds.COUNT, 0)) + 1,
            rebuilds.TIME: int(now),
            rebuilds.BLANKS: blanks,
        }
        changes: dict[str, int | str] = {
            # The new database needs no WAL.
            "closed": meta["incarnation"],
            schema.KEY_FILTER_SEAL: seal.VOID,
            _STREAK: _count_streak(meta, now) + 1,
            **{schema.METADATA_PREFIX + name: str(value) for name, value in history.items()},
            **self._totals._replace(crcs=total.crcs).to_metadata(),
            **Summary(self._ceiling, sums).to_metadata(meta),
        }
        self._target.execute(*schema.upsert_meta(meta_seal.seal(meta, changes)))


def _is_readable(path: Path) -> bool:
    """Whether the whole file can be read without an I/O error."""
    # Closing the file drops the locks of the connection, which only reads. The directory is locked.
    try:
        with path.open("rb", buffering=0) as file:
            while file.read(_CHUNK_BYTES):
                pass
    except OSError:
        return False
    return True
