"""No offline reader takes a directory of a later release for an ordinary or a damaged one."""

import contextlib
import sqlite3

import pytest
from compat.release import THIRD, unpack_data
from harness.backups import run

from paxoskv.core.errors import StorageError
from paxoskv.server.lifecycle.data_directory import DataDirectory
from paxoskv.storage.database import schema
from paxoskv.storage.directory import datafile, formats
from paxoskv.storage.errors import NeedsNewerRelease
from paxoskv.storage.sqlite import SqliteStorage

FEATURE = schema.upsert_meta({schema.METADATA_PREFIX + "features": "cluster-map login later-feature"})
CHANGES = {
    "feature": ([FEATURE], "later-feature"),
    "feature beside damage": ([FEATURE, ("UPDATE meta SET crc = crc + 1 WHERE name = 'node'", ())], "later-feature"),
    "feature beside a missing entry": ([FEATURE, ("DELETE FROM meta WHERE name = 'wal_bytes'", ())], "later-feature"),
    "feature beside other records": ([FEATURE, ("UPDATE records SET crc = crc + 1", ())], "later-feature"),
    "feature with a new table": ([FEATURE, ("CREATE TABLE later (x)", ())], "later-feature"),
    "format": ([(f"PRAGMA user_version = {formats.current() + 1}", ())], "newer than format"),
}


@pytest.fixture(params=CHANGES)
async def later(request, tmp_path):
    """Make node 1 of a cluster a later release's, and return its identity and a word of the expected error."""
    unpack_data("paxos", "locked", tmp_path, THIRD)
    path = tmp_path / "node-1" / datafile.FILE
    identity = datafile.read_identity(path)
    await (await SqliteStorage.open(path.parent, identity)).close()
    statements, word = CHANGES[request.param]
    with contextlib.closing(sqlite3.connect(path, isolation_level=None)) as database:
        for statement in statements:
            database.execute(*statement)
    return identity, word


@pytest.mark.parametrize("is_damaged", [False, True])
@pytest.mark.parametrize("options", [(), ("--skip-damaged",)])
def test_salvage_refuses_it_even_beside_a_readable_directory(tmp_path, later, options, is_damaged):
    if is_damaged:
        (tmp_path / "node-1" / datafile.JOURNAL).write_bytes(b"")
    out = tmp_path / "salvaged"
    error = run(None, "salvage", tmp_path / "node-2", tmp_path / "node-1", "--out", out, *options, code=3).stderr
    assert later[1] in error
    assert str(tmp_path / "node-1") in error
    assert "--skip-damaged" not in error
    assert not out.exists()


def test_the_other_offline_readers_refuse_it(tmp_path, later):
    identity, word = later
    with pytest.raises(NeedsNewerRelease, match=word):
        datafile.check(tmp_path / "node-1" / datafile.FILE, identity)
    with pytest.raises(StorageError, match=word):
        DataDirectory(tmp_path / "node-1").has_unused_database()
