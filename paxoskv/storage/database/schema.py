"""The layout of the SQLite database.

In `meta`, `incarnation` is the last incarnation started or reserved, and `closed` the last one that shut down cleanly.
While they differ, a WAL of at least `wal_bytes` must exist. `journal_bytes` and `journaled` are lower bounds on the
journal's length and its last record id. `trimmed` is the last journal record that need not be replayed.
"""

import os
import sqlite3
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

from paxoskv.storage.database import checksum

APPLICATION_ID = 0x50584B56
"""`PXKV` in the file header, which distinguishes our databases from other programs'."""
PAGE_BYTES = 4096

TABLES: Final = {
    # `guard` is the checksum of the key, and `crc` that of key and record. `head` is `checksum.head_of` a long record,
    # and empty otherwise. These columns precede the record, so reading them skips its overflow pages. The table keeps
    # its rowid, because WITHOUT ROWID makes key comparisons read large records in full. The index includes `guard`, so
    # keys can be listed and verified from the index alone.
    "records": "CREATE TABLE records (key BLOB NOT NULL, guard INTEGER NOT NULL, crc INTEGER NOT NULL, "
    "head BLOB NOT NULL, record BLOB NOT NULL, PRIMARY KEY (key, guard))",
    "meta": "CREATE TABLE meta (name TEXT PRIMARY KEY, value, crc INTEGER NOT NULL) WITHOUT ROWID",
}
KEY_INDEX: Final = "sqlite_autoindex_records_1"
"""SQLite's name for the primary key index."""
META_TYPES: Final = {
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

KEY_FILTER_SEAL: Final = "key_filter"
"""An optional row: see `seal`."""
PEER_PREFIX: Final = "peer/"
METADATA_PREFIX: Final = "app/"


def section(meta: Mapping[str, Any], prefix: str) -> dict[str, str]:
    """Return the rows whose names start with `prefix`, without the prefix."""
    return {name.removeprefix(prefix): value for name, value in meta.items() if name.startswith(prefix)}


def upsert_meta(pairs: Mapping[str, int | str]) -> tuple[str, list[int | str]]:
    """Return the statement and parameters that write checksummed rows to `meta`."""
    # REPLACE would move a long row to other pages, which `meta_seal` must not allow.
    sql = (
        f"INSERT INTO meta (name, value, crc) VALUES {','.join(['(?,?,?)'] * len(pairs))} "
        "ON CONFLICT (name) DO UPDATE SET value = excluded.value, crc = excluded.crc"
    )
    return sql, [column for name, value in pairs.items() for column in (name, value, checksum.of_meta(name, value))]


def create(connection: sqlite3.Connection, meta: Mapping[str, int | str]) -> None:
    """Initialize an empty database with these `meta` rows."""
    connection.execute(f"PRAGMA page_size = {PAGE_BYTES}")
    connection.execute(f"PRAGMA application_id = {APPLICATION_ID}")
    connection.execute(f"PRAGMA user_version = {meta['format']}")
    connection.execute("PRAGMA journal_mode = WAL")
    for statement in TABLES.values():
        connection.execute(statement)
    connection.execute(*upsert_meta(meta))


def uri(path: Path) -> str:
    """Return the path as a SQLite `file:` URI without parameters."""
    return "file:" + quote(os.fsencode(path.absolute()))
