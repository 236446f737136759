"""A weaker backup never replaces a better file. `test_atomic_commands.py` has the case of a node that is down."""

import errno
import json
import tempfile
from pathlib import Path
from unittest import mock

import pytest
from compat.release import unpack_data
from harness.backups import (
    ENTRIES,
    NO_USERS,
    ROOT,
    USERS,
    login,
    node_and_backup,
    read_backup,
    read_header,
    read_users,
    run,
    write_backup,
)
from harness.rules import Rules
from msgspec.structs import replace

from paxoskv.backup import catch_up, file, replacement, salvage

HEADER = file.Header("cluster", "paxos", 5, atomic=True, cluster_id="a")
TRAILER = file.Trailer(len(ENTRIES), 1, file.Users.of(USERS))
RESTORED = replace(TRAILER, highest_version=2**50 + 1)
GOOD = replacement.Finished(HEADER, TRAILER, 0)
WEAKER = {
    "not atomic": GOOD._replace(header=replace(HEADER, atomic=False)),
    "older": GOOD._replace(header=replace(HEADER, created_ms=4)),
    "another cluster": GOOD._replace(header=replace(HEADER, cluster_id="b")),
    "another cluster, restored": replacement.Finished(replace(HEADER, cluster_id="b"), RESTORED, 2**50),
    "restored since": replacement.Finished(HEADER, RESTORED, 2**50),
    "no id": GOOD._replace(header=replace(HEADER, cluster_id="")),
    "another name": GOOD._replace(header=replace(HEADER, cluster="other", cluster_id="")),
    "empty": GOOD._replace(trailer=replace(TRAILER, keys=0)),
    "users omitted": GOOD._replace(trailer=replace(TRAILER, users=file.Users(True, omitted_reason="no admin"))),
    "no users": GOOD._replace(trailer=replace(TRAILER, users=NO_USERS)),
}
rules = Rules()


def write(path, header=HEADER, highest_version=0):
    with path.open("wb") as stream:
        writer = file.Writer(stream, header)
        writer.add(ENTRIES)
        writer.finish(highest_version, TRAILER.users)
    return path


def names_beside(path):
    return sorted(each.name for each in path.parent.glob("backup*"))


def without_atomicity():
    async def give_up(self):
        self.doubt = "a test"

    return mock.patch.object(catch_up.CatchUp, "finish", give_up)


def test_a_weaker_backup_is_partial_until_the_operator_accepts_each_weakness():
    with node_and_backup() as (cluster, path):
        run(cluster, "restore", path, **ROOT)
        run(cluster, "backup", path, "--yes", **ROOT)
        partial, before = path.with_name("backup.partial"), path.read_bytes()
        with without_atomicity():
            result = run(cluster, "backup", path, "--json", code=3, **login("shop"))
            expected = {"error": "partial-backup", "definite": True, "file": str(partial), "keys": 3, "atomic": False}
            assert json.loads(result.stdout).items() >= expected.items()
            assert result.stderr.endswith("add --allow-non-atomic --without-users\n")
            for options in (["--allow-non-atomic"], ["--without-users"], ["--yes"]):
                run(cluster, "backup", path, *options, code=3, **login("shop"))
            assert (path.read_bytes(), len(read_backup(partial)[0])) == (before, 3)
            run(cluster, "backup", path.with_name("first"), code=3, **ROOT)
            assert not path.with_name("first").exists()
            run(cluster, "backup", path, "--allow-non-atomic", "--without-users", **ROOT)
        assert (read_header(path).atomic, read_users(path).count, names_beside(path)) == (False, 0, ["backup"])


@rules.catches("backups", "any id", "backup.replacement:_is_other_cluster", "old.cluster_id != new.cluster_id", "False")
def test_a_restored_cluster_replaces_the_backup_of_another_only_on_request_and_never_its_partial_file():
    with node_and_backup() as (old, path), node_and_backup() as (new, _):
        partial = path.with_name("backup.partial")
        run(old, "put", "monday", "")
        run(old, "backup", path, "--yes")
        run(old, "put", "tuesday", "")
        with without_atomicity():
            run(old, "backup", path, code=3)
        before = path.read_bytes(), partial.read_bytes()
        run(new, "restore", path)
        assert "another cluster" in run(new, "backup", path, code=3).stderr
        assert (path.read_bytes(), partial.read_bytes()) == before
        run(new, "backup", path, "--yes")
        run(new, "backup", path)
        assert (names_beside(path), partial.read_bytes()) == (["backup", "backup.partial"], before[1])


@rules.catches("backups", "any header", "backup.replacement:_compare", "(old.header, new)", "(None, new)")
def test_a_truncated_file_is_replaced_only_by_a_backup_of_its_cluster():
    with tempfile.TemporaryDirectory() as folder:
        path = write(Path(folder, "backup"))
        path.write_bytes(path.read_bytes()[:-40])
        assert "another cluster" in replacement.describe_loss(path, WEAKER["another cluster"])
        assert replacement.describe_loss(path, GOOD) == ""


def test_a_file_of_a_later_format_is_kept(tmp_path):
    (tmp_path / "backup").write_bytes(file.MAGIC + bytes([file.PER_KEY_FORMAT + 1]))
    assert "format" in replacement.describe_loss(tmp_path / "backup", GOOD)


def test_a_file_is_kept_after_a_read_error(tmp_path):
    with mock.patch.object(file.Reader, "skip_to_trailer", side_effect=OSError(errno.EIO, "Input/output error")):
        assert "Input/output error" in replacement.describe_loss(write(tmp_path / "backup"), GOOD)


@pytest.mark.parametrize(
    ("highest_version", "version_floor", "is_kept"),
    [(100, 0, False), (1, 0, False), (200, 100, False), (0, 0, True), (2**50, 2**50, True)],
    ids=["same", "looser old bound", "restored earlier", "rebuilt", "restored since"],
)
def test_a_file_without_a_cluster_id_is_judged_by_its_versions(highest_version, version_floor, is_kept, tmp_path):
    path = write(tmp_path / "backup", replace(HEADER, cluster_id=""), highest_version=100)
    new = replacement.Finished(HEADER, replace(TRAILER, highest_version=highest_version), version_floor)
    assert ("versions" in replacement.describe_loss(path, new)) == is_kept


@rules.catches(
    "backups", "atomic partial", "backup.replacement:_is_redundant", "header.atomic and", "False and", "not atomic"
)
@rules.catches("backups", "empty", "backup.replacement:_compare", "not new.trailer.keys", "False", "empty")
@rules.catches(
    "backups",
    "any cluster",
    "backup.replacement:_is_redundant",
    "header.cluster_id == new.header.cluster_id",
    "True",
    "no id",
)
@rules.catches("backups", "any floor", "backup.replacement:_is_redundant", "new.version_floor", "0", "restored since")
@pytest.mark.parametrize("weakness", WEAKER)
def test_a_partial_file_is_replaced_or_removed_only_by_a_backup_that_is_as_good(weakness):
    with tempfile.TemporaryDirectory() as folder:
        path, partial = Path(folder, "backup"), write(Path(folder, "backup.partial"))
        assert replacement.choose_partial(path, WEAKER[weakness]).name == "backup.partial-2"
        replacement.remove_partials(path, WEAKER[weakness])
        assert partial.exists()
        assert replacement.choose_partial(path, GOOD) == partial
        replacement.remove_partials(path, GOOD)
        assert not partial.exists()


def test_other_files_with_a_partial_name_are_left_alone(tmp_path):
    path = tmp_path / "backup"
    (tmp_path / "backup.partial").write_bytes(write(path).read_bytes()[:-40])
    (tmp_path / "backup.partial-2").write_text("notes")
    (tmp_path / "backup.partial-3").symlink_to(path)
    write(tmp_path / "backup.partial-4", replace(HEADER, salvaged=True))
    write(tmp_path / "backup.partial-copy")
    before = names_beside(path)
    replacement.remove_partials(path, GOOD)
    assert (names_beside(path), replacement.choose_partial(path, GOOD).name) == (before, "backup.partial-5")


def test_an_export_never_replaces_a_backup(tmp_path):
    path = write_backup(tmp_path / "backup", ENTRIES)
    assert "is a backup" in run(None, "export", "--out", path, "--overwrite", code=2).stderr


def test_a_salvage_does_not_replace_a_backup_that_appears_while_it_runs(tmp_path, monkeypatch):
    path, merge = tmp_path / "backup", salvage.Merge
    unpack_data("paxos", "clean", tmp_path)
    monkeypatch.setattr(salvage, "Merge", lambda *given, **named: write(path) and merge(*given, **named))
    assert "another --out" in run(None, "salvage", tmp_path / "node-1", "--out", path, code=2).stderr
    assert read_header(path) == HEADER


@pytest.mark.parametrize(
    ("marks", "options"),
    [
        ({"atomic": False}, ["--allow-non-atomic"]),
        ({"salvaged": True, "atomic": None}, ["--allow-non-atomic"]),
        ({"salvaged": True, "damaged": True}, ["--allow-non-atomic", "--allow-incomplete"]),
        ({"salvaged": True, "missing_slots": ((0, 1),)}, ["--allow-non-atomic", "--allow-incomplete"]),
    ],
)
def test_a_restore_needs_an_option_for_each_weakness_of_its_file(marks, options, tmp_path):
    path = write(tmp_path / "backup", replace(HEADER, **marks))
    assert f"add {' '.join(options)} to" in run(None, "restore", path, code=3).stderr
    assert f"add {options[-1]} to" in run(None, "restore", path, "--dry-run", *options[:-1], code=3).stderr
    run(None, "restore", path, "--dry-run", *options)


@pytest.mark.parametrize(
    "words",
    [
        "backup --allow-non-atomic --require-atomic",
        "restore --allow-non-atomic --require-atomic",
        "restore --with-users --without-users",
    ],
)
def test_contradictory_options_are_refused(words, tmp_path):
    assert "either" in run(None, *words.split(), write(tmp_path / "backup"), code=2).stderr


test_mutant = rules.mutant_test()
