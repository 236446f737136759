"""Brings a data directory to the current format at startup.

Each step of `formats.MIGRATIONS` is one SQLite transaction that also sets the format number. A crash leaves one format
or the next, and the following start continues from there.

The journal is never rewritten. A step records the id of the last journal record that precedes it, and rows up to that
id are converted as they are replayed, until a checkpoint trims them.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from paxoskv.storage import errors
from paxoskv.storage.database import schema
from paxoskv.storage.database.connection import Connection
from paxoskv.storage.directory import formats
from paxoskv.storage.directory.formats import Migration

BOUNDARY_PREFIX: Final = "journaled_before/"


async def migrate(path: Path, connection: Connection, last_record_id: int) -> None:
    """Apply the missing steps. Nothing else may be writing. Raises StorageError and sqlite3.Error."""
    [(found,)] = await connection.run("PRAGMA user_version")
    # An earlier start may have crashed between a step's commit and its checkpoint.
    await _publish_format(path, connection)
    for migration in formats.MIGRATIONS:
        if migration.format > found:
            await _apply(migration, connection, last_record_id)
            await _publish_format(path, connection)


def upgrade_rows(rows: list[bytes], record_id: int, meta: Mapping[str, Any]) -> list[bytes]:
    """Return the rows of a journal record in the current encoding."""
    for migration in formats.MIGRATIONS:
        if migration.upgrade_row is not None and record_id <= meta.get(_boundary_name(migration), 0):
            rows = [migration.upgrade_row(meta["mode"], row) for row in rows]
    return rows


def _boundary_name(migration: Migration) -> str:
    return f"{BOUNDARY_PREFIX}{migration.format}"


async def _apply(migration: Migration, connection: Connection, last_record_id: int) -> None:
    await connection.run("BEGIN IMMEDIATE")
    try:
        for statement in migration.statements:
            await connection.run(statement)
        await connection.run(
            *schema.upsert_meta({"format": migration.format, _boundary_name(migration): last_record_id})
        )
        await connection.run(f"PRAGMA user_version = {migration.format}")
        await connection.run("COMMIT")
    finally:
        if connection.raw.in_transaction:
            await connection.run("ROLLBACK")


async def _publish_format(path: Path, connection: Connection) -> None:
    """Move the format number from the WAL into the file's header, the only place where a format 9 reader looks."""
    [(busy, _, _)] = await connection.run("PRAGMA wal_checkpoint(FULL)")
    if busy:
        raise errors.refusal(
            path, "cannot be migrated while another program uses it", "Stop that program and start again."
        )
