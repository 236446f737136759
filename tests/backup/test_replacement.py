"""A weaker backup never replaces a better file. `test_atomic_commands.py` has the case of a node that is down."""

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
GOOD = replacement.Finished(HEADER, TRAILER, 0)
WEAKER = {
    "not atomic": GOOD._replace(header=replace(HEADER, atomic=False)),
    "older": GOOD._replace(header=replace(HEADER, created_ms=4)),
    "another cluster": GOOD._replace(header=replace(HEADER, cluster_id="b")),
    "another name": GOOD._replace(header=replace(HEADER, cluster="other", cluster_id="")),
    "empty": GOOD._replace(trailer=replace(TRAILER, keys=0)),
    "users omitted": GOOD._replace(trailer=replace(TRAILER, users=file.Users(True, omitted_reason="no admin"))),
    "no users": GOOD._replace(trailer=replace(TRAILER, users=NO_USERS)),
}
rules = Rules()


def write(path, header=HEADER):
    with path.open("wb") as stream:
        writer = file.Writer(stream, header)
        writer.add(ENTRIES)
        writer.finish(0, TRAILER.users)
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


def test_a_new_cluster_replaces_the_backup_of_another_only_once_it_has_restored_it():
    with node_and_backup() as (old, path), node_and_backup() as (new, _):
        run(old, "put", "precious", "")
        run(old, "backup", path, "--yes")
        run(new, "put", "other", "")
        assert "another cluster" in run(new, "backup", path, code=3).stderr
        run(new, "delete", "other")
        run(new, "restore", path)
        run(new, "backup", path)
        assert (list(read_backup(path)[0]), names_beside(path)) == ([b"precious"], ["backup"])


@rules.catches(
    "backups", "atomic partial", "backup.replacement:_is_redundant", "header.atomic and", "False and", "not atomic"
)
@rules.catches("backups", "empty", "backup.replacement:_compare", "not new.trailer.keys", "False", "empty")
@rules.catches(
    "backups",
    "any cluster",
    "backup.replacement:_is_other_cluster",
    "old.cluster_id != new.cluster_id",
    "False",
    "another cluster",
)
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
