"""`salvage --skip-damaged`. In the directories, node 3 has missed every write, including the delete of DELETED."""

import contextlib
import errno
import json
import os
import shutil
import sqlite3
from pathlib import Path
from unittest import mock

import pytest
from compat.release import FIRST, MODES, SECOND, unpack_data
from harness.backups import read_backup, run
from harness.mutants import Mutant, planted
from harness.processes import running_cluster
from harness.waiting import eventually

from paxoskv.backup.merge import Merge
from paxoskv.backup.rescue import Damage
from paxoskv.backup.survivor import Record
from paxoskv.core.errors import StorageError
from paxoskv.core.system_keys import MAP_KEY, RESTORE_KEY, USERS_KEY
from paxoskv.storage.database import checksum, schema, totals
from paxoskv.storage.directory import datafile, integrity, lost_votes
from paxoskv.storage.journal import journal

KEY, DELETED = b"checkpointed/overwritten", b"checkpointed/deleted"
ALL_SLOTS = [[0, 16383]]


class Nodes:
    def __init__(self, root, mode):
        self.root, self.runs = root, 0
        commit = FIRST if mode == "raft" else SECOND  # These have changes that are only in the journal.
        self.expected = {
            key.encode(): bytes.fromhex(value)
            for key, (value, _) in unpack_data(mode, "killed", root, commit)["entries"].items()
        }

    def path(self, node, name=datafile.FILE):
        return self.root / f"node-{node}" / name

    def execute(self, node, sql, *parameters):
        """Change a database as a node would, which leaves its WAL in place."""
        with contextlib.closing(sqlite3.connect(self.path(node), isolation_level=None)) as database:
            assert database.execute(sql, parameters).rowcount == 1
            edited = shutil.copytree(self.path(node).parent, self.root / "edited")
        shutil.rmtree(self.path(node).parent)
        edited.rename(self.path(node).parent)

    def damage(self, node, key):
        self.execute(node, "UPDATE records SET crc = crc + 1 WHERE key = ?", key)

    def journal_offsets(self, node):
        with contextlib.closing(sqlite3.connect(f"file:{self.path(node)}?immutable=1", uri=True)) as database:
            [(uuid,)] = database.execute("SELECT value FROM meta WHERE name = 'uuid'")
        records = journal.intact_records(self.path(node, datafile.JOURNAL), journal.salt_of(uuid))
        return [record.offset for record in records]

    def damage_journal(self, node):
        """Flip a bit in the record before the newest."""
        path = self.path(node, datafile.JOURNAL)
        data = bytearray(path.read_bytes())
        data[self.journal_offsets(node)[-2]] ^= 1
        path.write_bytes(data)

    def run(self, nodes, *options, code=0):
        self.runs += 1
        out = self.root / f"{self.runs}.backup"
        return run(None, "salvage", *[self.path(node).parent for node in nodes], "-o", out, *options, code=code)

    def salvage(self, *nodes):
        """Return the values that differ from the expected ones, each damaged key's outcome, and the whole report."""
        before = self._fingerprint()
        report = json.loads(self.run(nodes, "--skip-damaged", "--json").stdout)
        assert self._fingerprint() == before
        saved = {key: entry[0] for key, entry in read_backup(Path(report["file"]))[0].items() if b"expired" not in key}
        wrong = {key: saved.get(key) for key in {*saved, *self.expected} if saved.get(key) != self.expected.get(key)}
        return wrong, {each["key"].encode(): each["outcome"] for each in report["damaged_keys"]}, report

    def _fingerprint(self):
        return {path: (hash(path.read_bytes()), path.stat().st_mtime_ns) for path in self.root.glob("node-*/*")}


@pytest.fixture(params=MODES)
def nodes(request, tmp_path):
    return Nodes(tmp_path, request.param)


def test_a_bad_row_is_recovered_from_the_other_directories(nodes):
    nodes.damage(1, KEY)
    nodes.damage(2, DELETED)
    assert "--skip-damaged" in nodes.run((1, 2, 3), code=3).stderr
    wrong, outcomes, report = nodes.salvage(1, 2, 3)
    assert (wrong, outcomes, report["uncertain_slots"]) == ({}, {KEY: "recovered", DELETED: "recovered"}, [])
    first, second = (str(nodes.path(node).parent) for node in (1, 2))
    assert [(each["damaged_in"], each["saved_from"]) for each in report["damaged_keys"]] == [
        ([second], None),
        ([first], second),
    ]
    assert "skipped damaged data" in run(None, "restore", report["file"], "--dry-run", code=3).stderr


def test_the_intact_rows_of_directories_that_are_marked_as_damaged_are_used(nodes):
    for node, key in ((1, KEY), (2, DELETED)):
        nodes.damage(node, key)
        lost_votes.mark(nodes.path(node).parent, lost_votes.DAMAGE + "a checksum is wrong")
    assert "--skip-damaged" in nodes.run((1, 2, 3), code=3).stderr
    assert nodes.salvage(1, 2, 3)[:2] == ({}, {KEY: "recovered", DELETED: "recovered"})
    assert nodes.salvage(1, 2)[0] == {}


def check_a_minority_is_not_trusted(nodes):
    nodes.damage(1, KEY)
    nodes.damage(1, DELETED)
    assert nodes.salvage(1, 3)[:2] == ({KEY: None, DELETED: b"stale"}, {KEY: "lost", DELETED: "stale"})


def test_a_delete_that_only_the_bad_row_had_is_reported_as_stale_and_a_value_as_lost(nodes):
    check_a_minority_is_not_trusted(nodes)


def test_a_mutant_that_trusts_a_minority_is_caught(tmp_path):
    where = "paxoskv.backup.merge:Merge._meet_every_quorum"
    with planted(Mutant("minority", "", where, "blocking_size(group)", "1")), pytest.raises(AssertionError):
        check_a_minority_is_not_trusted(Nodes(tmp_path, "paxos"))


@pytest.mark.parametrize(
    ("nodes", "loss"),
    [
        *[("paxos", loss) for loss in ("journal record", "wal", "database")],
        *[("raft", loss) for loss in ("journal record", "journal", "engine's record", "header")],
    ],
    indirect=["nodes"],
)
def test_damage_that_names_no_keys_makes_slots_uncertain_unless_a_majority_is_intact(nodes, loss):
    {
        "journal record": lambda: nodes.damage_journal(1),
        "journal": nodes.path(1, datafile.JOURNAL).unlink,
        "wal": nodes.path(1, "paxoskv.db-wal").unlink,
        "engine's record": lambda: nodes.execute(1, "INSERT OR REPLACE INTO records VALUES (x'', 0, 1, x'', x'00')"),
        "database": nodes.path(1).unlink,
        "header": lambda: nodes.path(1).write_bytes(b"garbage"),
    }[loss]()
    assert "--skip-damaged" in nodes.run((1, 2, 3), code=2 if loss == "database" else 3).stderr
    wrong, _, report = nodes.salvage(1, 2, 3)
    assert (wrong, report["uncertain_slots"]) == ({}, [])
    [directory] = report["damaged_directories"]
    assert (directory["skipped"], directory["unnamed_keys"]) == (loss in ("database", "header"), True)
    assert directory["problems"][0].startswith(directory["directory"])
    assert nodes.salvage(1, 3)[2]["uncertain_slots"] == ALL_SLOTS


def test_harmless_damage_that_names_no_keys_is_explained(tmp_path):
    nodes = Nodes(tmp_path, "paxos")
    nodes.damage_journal(1)
    assert "keys that salvage cannot name, but" in nodes.run((1, 2, 3), "--skip-damaged").stderr


def test_a_directory_that_has_lost_changes_cannot_bring_back_a_collected_key(tmp_path):
    nodes = Nodes(tmp_path, "paxos")
    for node in (1, 2):
        nodes.execute(node, "DELETE FROM records WHERE key = ?", DELETED)
    nodes.damage_journal(3)
    assert DELETED not in nodes.salvage(1, 2, 3)[0]


def test_a_raft_operation_is_not_replayed_into_a_value_without_its_record(tmp_path):
    nodes, key = Nodes(tmp_path, "raft"), b"journaled/counter"
    nodes.execute(1, "INSERT INTO records VALUES (?, ?, 1, x'', x'00')", key, checksum.of_key(key))
    assert nodes.salvage(1)[:2] == ({key: None}, {key: "lost"})


@pytest.mark.parametrize("mode", MODES)
def test_a_stale_row_is_noticed_in_a_large_database_and_beside_a_damaged_row(mode, tmp_path, monkeypatch):
    def execute(node, sql, *parameters):
        with contextlib.closing(sqlite3.connect(tmp_path / f"node-{node}" / datafile.FILE)) as database, database:
            return database.execute(sql, parameters).fetchall()

    def salvage(*nodes):
        out, directories = tmp_path / f"{nodes}.backup", [tmp_path / f"node-{node}" for node in nodes]
        report = json.loads(run(None, "salvage", *directories, "-o", out, "--skip-damaged", "--json").stdout)
        return read_backup(out)[0][b"stale"][0], report["uncertain_slots"]

    def checkpointed_row():
        """A Raft follower may apply a write only after the next command has begun."""
        run(cluster, "compact")
        return execute(1, "SELECT crc, record FROM records WHERE key = ?", b"stale")

    with running_cluster(tmp_path, 2, mode=mode) as cluster:
        for words in ("put damaged value", "put stale 1"):
            run(cluster, *words.split())
        [old] = eventually(checkpointed_row)
        for words in ("put damaged again", "put stale 10"):
            run(cluster, *words.split())
        eventually(lambda: checkpointed_row() != [old])
        run(cluster, "incr", "stale")
        assert [cluster.stop(node) for node in (1, 2)] == [0, 0]
    execute(1, "UPDATE records SET crc = ?, record = ? WHERE key = ?", *old, b"stale")
    monkeypatch.setattr(integrity, "CHECKED_BYTES_MAX", 0)
    assert "do not add up" in run(None, "salvage", tmp_path / "node-1", "-o", tmp_path / "plain", code=3).stderr
    execute(1, "UPDATE records SET record = x'00' WHERE key = ?", b"damaged")
    assert salvage(1)[1] == ALL_SLOTS
    assert salvage(1, 2) == (b"11", [])


@pytest.mark.parametrize("totals_state", ["complete", "no sum", "absent"])
def test_the_report_names_a_directory_in_which_a_stale_row_would_go_unnoticed(totals_state, tmp_path):
    if totals_state == "absent":
        unpack_data("paxos", "clean", tmp_path, FIRST)
    else:
        with running_cluster(tmp_path, 1) as cluster:
            run(cluster, "put", KEY.decode(), "value")
            run(cluster, "compact")
            assert cluster.stop(1) == 0
    directory = tmp_path / "node-1"

    def check(name, *options):
        result = run(None, "salvage", directory, "-o", tmp_path / name, "--json", *options)
        expected = [] if totals_state == "complete" else [str(directory)]
        assert json.loads(result.stdout)["unverified_directories"] == expected
        assert ("cannot be checked for stale rows" in result.stderr) == bool(expected)

    if totals_state == "no sum":
        stored = totals.Totals.from_metadata(datafile.read_offline(directory / datafile.FILE))
        with contextlib.closing(sqlite3.connect(directory / datafile.FILE)) as database, database:
            database.execute(*schema.upsert_meta(stored._replace(crcs=None).to_metadata()))
    check("plain")
    check("intact", "--skip-damaged")
    with contextlib.closing(sqlite3.connect(directory / datafile.FILE)) as database, database:
        assert database.execute("UPDATE records SET record = x'00' WHERE key = ?", (KEY,)).rowcount == 1
    check("damaged", "--skip-damaged")


def test_of_two_records_with_one_rank_that_of_a_directory_with_stale_rows_loses():
    doubtful, sound = mock.Mock(damage=Damage(has_unnamed_records=True)), mock.Mock(damage=Damage())
    copies = {doubtful: Record(KEY, 5, b"2", 5, 0), sound: Record(KEY, 5, b"11", 5, 0)}
    assert Merge._choose(mock.Mock(_is_raft=True), KEY, list(copies), copies) is sound


def fail_reads(monkeypatch, offsets, readable_bytes=0):
    """Make the blocks at each path's offsets unreadable, after their first `readable_bytes`."""
    pread, by_inode = os.pread, {path.stat().st_ino: bad for path, bad in offsets.items()}

    def read_or_fail(descriptor, size, offset):
        if offset not in by_inode.get(os.fstat(descriptor).st_ino, ()):
            return pread(descriptor, size, offset)
        if readable_bytes:
            return pread(descriptor, readable_bytes, offset)
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(os, "pread", read_or_fail)


@pytest.mark.parametrize("readable_bytes", [0, 8])
def test_bad_sectors_at_the_end_of_a_journal_are_reported(nodes, readable_bytes, monkeypatch):
    offsets = {nodes.path(node, datafile.JOURNAL): nodes.journal_offsets(node)[-5:] for node in (1, 2)}
    fail_reads(monkeypatch, offsets, readable_bytes)
    wrong, _, report = nodes.salvage(1, 2, 3)
    assert wrong
    assert report["uncertain_slots"] == ALL_SLOTS
    for path, directory in zip(offsets, report["damaged_directories"], strict=True):
        assert directory["problems"][0].startswith(f"{path} has unreadable blocks: 5")
        assert (directory["skipped"], directory["unnamed_keys"]) == (False, True)


@pytest.mark.parametrize("suffix", ["", "-wal", "-shm"])
def test_a_bad_sector_that_no_checksum_reveals_is_reported(tmp_path, suffix, monkeypatch):
    nodes = Nodes(tmp_path, "paxos")
    path = nodes.path(1, datafile.FILE + suffix)
    fail_reads(monkeypatch, {path: [(path.stat().st_size - 1) // 4096 * 4096]})
    wrong, _, report = nodes.salvage(1, 2, 3)
    [directory] = report["damaged_directories"]
    assert directory["problems"][0].startswith(f"{path} has unreadable blocks: 1")
    assert (wrong, directory["unnamed_keys"]) == ({}, bool(suffix))


def test_a_bad_restore_record_makes_the_restore_state_unknown_unless_others_make_up_for_it(nodes):
    def warns(*given):
        result = nodes.run(given, "--skip-damaged", "--json")
        report = json.loads(result.stdout)
        assert report["damaged_keys"] == []
        assert report["unknown_restore"] == ("whether a restore" in result.stderr)
        return report["unknown_restore"]

    def insert_bad_row(key):
        nodes.execute(1, "INSERT OR REPLACE INTO records VALUES (?, ?, 1, x'', x'00')", key, checksum.of_key(key))

    insert_bad_row(USERS_KEY)
    insert_bad_row(MAP_KEY)
    assert not warns(1)
    insert_bad_row(RESTORE_KEY)
    assert (warns(1), warns(1, 2, 3)) == (True, False)
    nodes.damage_journal(2)
    assert warns(2)


def test_bad_sectors_and_unreadable_files_are_skipped(tmp_path, monkeypatch):
    nodes, pread, open_path = Nodes(tmp_path, "paxos"), os.pread, Path.open
    failing = nodes.path(1, datafile.JOURNAL).stat().st_ino

    def read_or_fail(descriptor, size, offset):
        if os.fstat(descriptor).st_ino == failing:
            raise OSError(errno.EIO, "Input/output error")
        return pread(descriptor, size, offset)

    def open_or_refuse(path, *arguments, **options):
        if path == nodes.path(3):
            raise PermissionError(errno.EACCES, "Permission denied")
        return open_path(path, *arguments, **options)

    monkeypatch.setattr(os, "pread", read_or_fail)
    monkeypatch.setattr(Path, "open", open_or_refuse)
    report = json.loads(nodes.run((1, 2, 3), "--skip-damaged", "--json").stdout)
    assert [each["skipped"] for each in report["damaged_directories"]] == [True, False]
    assert (report["nodes"], report["uncertain_slots"]) == ([1, 2], ALL_SLOTS)
    assert "no directory is readable" in nodes.run((3,), "--skip-damaged", code=3).stderr


def test_keys_are_escaped_and_the_node_names_the_way_out(tmp_path):
    nodes, key = Nodes(tmp_path, "paxos"), b"a\n\x1b[2J\xff"
    nodes.execute(1, "INSERT INTO records VALUES (?, ?, 1, x'', x'00')", key, checksum.of_key(key))
    assert "  a\\x0a\\x1b[2J\\xff\tdamaged in" in nodes.run((1,), "--skip-damaged").stderr
    assert "key_base64" in json.loads(nodes.run((1,), "--skip-damaged", "--json").stdout)["damaged_keys"][0]
    with pytest.raises(StorageError, match=r"scale\.md.*paxoskv salvage --skip-damaged"):
        datafile.read_identity(nodes.path(1))
