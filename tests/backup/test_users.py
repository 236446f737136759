"""Users in backups, salvages and restores. Logins need threads, so most of these tests use a real node."""

import asyncio
import contextlib
import json
import os
import shlex
import stat
from unittest import mock

import pytest
from compat.release import MODES, SECOND, unpack_data
from harness.backups import ENTRIES, ROOT, USERS, cheap_hash, login, node_and_backup, read_users, run, write_backup
from harness.processes import running_cluster
from harness.rules import Rules
from msgspec.structs import replace
from sim.system import scripted

from paxoskv import BadRequest, OutcomeUnknown, PermissionDenied
from paxoskv.backup import catch_up, file, loader, users
from paxoskv.backup.abandon import abandon_restore
from paxoskv.client.requests.rpc import call
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.server.auth import user_store
from paxoskv.wire import backup as wire
from paxoskv.wire.security.passwords import PasswordHash
from paxoskv.wire.security.users import Rights, User, UserTable

rules = Rules()


def assert_no_users(cluster):
    assert run(cluster, "user", "list").stdout.startswith("no users")


@pytest.mark.parametrize(("mode", "replicas"), [("paxos", 1), ("raft", 0)])
def test_users_survive_a_restore_a_backup_and_a_salvage(mode, replicas, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with running_cluster(tmp_path, 2, mode=mode, replicas=replicas) as cluster:
        write_backup(tmp_path / "monday.backup", ENTRIES, users=file.Users.of(USERS))
        assert run(cluster, "restore", "monday.backup", **ROOT).stdout == "restored 3 keys\nrestored 2 users\n"
        for endpoint in cluster.endpoints:
            assert "authentication" in run(cluster, "get", "a", code=3, PAXOSKV_ENDPOINTS=endpoint).stderr
        run(cluster, "put", "shop/c", "new", **login("shop"))
        run(cluster, "put", "a", "new", code=3, **login("shop"))
        assert "includes 2 users" in run(cluster, "backup", "again", **ROOT).stdout
        assert len(run(cluster, "export", "", **ROOT).stdout.splitlines()) == len(ENTRIES)
        assert "resumed_at=0 by=root" in "".join(log.read_text() for log in tmp_path.rglob("*.log"))
    run(None, "salvage", "node-1", "node-2", "--out", "salvaged")
    for path in (tmp_path / "again", tmp_path / "salvaged"):
        assert (read_users(path).table, stat.S_IMODE(path.stat().st_mode)) == (USERS, 0o600)
    assert "outdated passwords" in run(None, "restore", "salvaged", "--allow-non-atomic", "--dry-run").stderr
    if replicas:
        halves = [run(None, "salvage", f"node-{node}", "--out", node, "--json") for node in (1, 2)]
        found = {(json.loads(each.stdout)["users"], "lacks the cluster's users" in each.stderr) for each in halves}
        assert found == {(2, False), (0, True)}


@pytest.mark.parametrize(("scenario", "had_users"), [("secure", True), ("killed", False)])
def test_a_salvage_finds_out_whether_released_directories_have_users(scenario, had_users, tmp_path):
    unpack_data("paxos", scenario, tmp_path, SECOND)
    run(None, "salvage", *tmp_path.glob("node-?"), "--out", tmp_path / "salvaged")
    found = read_users(tmp_path / "salvaged")
    assert (found.exist, found.count > 0, found.omitted_reason) == (had_users, had_users, "")


@rules.catches(
    "users", "any password", "backup.users:restore_users", "_check_admin_login", "print", also=["cli.cluster.backup"]
)
def test_users_that_would_lock_the_operator_out_are_refused():
    with node_and_backup() as (cluster, path):
        for credentials in ({}, login("shop"), ROOT | {"PAXOSKV_PASSWORD": "wrong"}):
            assert "admins (root)" in run(cluster, "restore", path, code=3, **credentials).stderr
        assert_no_users(cluster)
        run(cluster, "get", "a", code=1)


@pytest.mark.parametrize("saved", [file.Users.of(USERS), None])
def test_the_advice_to_restore_without_users_says_to_unset_a_login(saved):
    with node_and_backup() as (cluster, path):
        write_backup(path, ENTRIES, users=saved)
        code, advice = 3 if saved else 2, "unset PAXOSKV_USER and PAXOSKV_PASSWORD"
        assert advice in run(cluster, "restore", path, code=code, **login("shop")).stderr
        assert advice not in run(cluster, "restore", path, code=code).stderr
        assert run(cluster, "restore", path, "--without-users").stdout == "restored 3 keys\n"


@rules.catches(
    "users", "any cluster", "server.admin.restore_calls:RestoreCalls._add_users", "not keys_already_restored", "False"
)
def test_a_cluster_that_refuses_the_keys_gets_no_users():
    with node_and_backup() as (cluster, path):
        run(cluster, "put", "in use", "")
        assert "not empty" in run(cluster, "restore", path, "--with-users", code=2, **ROOT).stderr
        assert_no_users(cluster)


@pytest.mark.parametrize(("options", "restored_users"), [([], 0), (["--with-users"], 2)])
def test_an_interrupted_restore_exposes_no_key_and_the_same_command_resumes_it(options, restored_users):
    with node_and_backup() as (cluster, path):
        for step in ("send", "finish"):
            with mock.patch.object(loader.Loader, step, side_effect=OutcomeUnknown("interrupted")):
                run(cluster, "restore", path, *options, code=4, **ROOT)
            assert "authentication" in run(cluster, "get", "a", code=3).stderr
        result = json.loads(run(cluster, "restore", path, *options, "--json", **ROOT).stdout)
        assert (result["keys"], result["restored_users"], result["kept_users"]) == (3, restored_users, [])


@rules.catches(
    "users",
    "unknown means none",
    "backup.users:should_restore_users",
    "saved.exist is False",
    "not saved.exist",
    None,
    also=["cli.cluster.backup"],
)
@pytest.mark.parametrize("saved", [None, file.Users(True, omitted_reason="no admin"), file.Users(None, None, "lost")])
def test_keys_that_may_have_needed_a_login_are_restored_only_behind_one(saved):
    with node_and_backup() as (cluster, path):
        write_backup(path, ENTRIES, users=saved)
        assert "--without-users" in run(cluster, "restore", path, code=2).stderr
        run(cluster, "user", "add", "root", "--admin", "--allow-anonymous", stdin=ROOT["PAXOSKV_PASSWORD"])
        assert "require-login" in run(cluster, "restore", path, code=2, **ROOT).stderr
        run(cluster, "get", "a", code=1)
        run(cluster, "user", "require-login", **ROOT)
        assert run(cluster, "restore", path, **ROOT).stdout == "restored 3 keys\n"


def test_a_cluster_with_its_own_users_gets_the_files_or_goes_without_only_on_request():
    with node_and_backup() as (cluster, path):
        run(cluster, "user", "add", "root", "--admin", stdin=ROOT["PAXOSKV_PASSWORD"])
        assert "from the backup: shop;" in run(cluster, "restore", path, code=2, **ROOT).stderr
        run(cluster, "get", "a", code=1, **ROOT)
        assert run(cluster, "restore", path, "--without-users", **ROOT).stdout == "restored 3 keys\n"
        assert "shop" not in run(cluster, "user", "list", **ROOT).stdout


def test_no_key_is_written_until_the_nodes_are_known_to_require_a_login():
    with node_and_backup() as (cluster, path):
        with mock.patch.object(users, "_refuses_anonymous", side_effect=OutcomeUnknown("interrupted")):
            run(cluster, "restore", path, code=4, **ROOT)
        run(cluster, "get", "a", code=1, **ROOT)


@rules.catches("users", "one node", "backup.users:wait_until_protected", "in members", "in members[:1]", "paxos", 3)
@pytest.mark.parametrize(("mode", "lag_s"), [("paxos", 3), ("raft", 3), ("paxos", 60)])
def test_a_restore_waits_for_a_node_that_has_not_read_the_first_users(mode, lag_s):
    found = []

    async def script(stage, kv):
        store, now = stage.server(2).node.users, asyncio.get_running_loop().time
        read, lag_ends = store._read, now() + lag_s

        async def read_late():
            await asyncio.sleep(lag_ends - now())
            return await read()

        def is_open():
            return not store._access.requires_login and store._access.has_current_users

        cluster_map = await call(kv, "map", None, bytes)
        store._read = read_late
        await call(kv, wire.RESTORE_USERS, wire.RestoreUsers(bytes(32), 1, 1, USERS), wire.RestoredUsers, node=1)
        began, was_open = now(), is_open()
        await users.wait_until_protected(kv, ClusterMap.decode(cluster_map).ids)
        found.append((was_open, is_open(), now() - began < min(lag_s, user_store.VALID_S) + 1))

    scripted.run(script, mode)
    assert found == [(True, False, True)]


@rules.catches(
    "users",
    "removed users return",
    "server.admin.restore_calls:RestoreCalls._add_users",
    "self._dispatcher.access.has_users",
    "False",
)
def test_the_users_can_follow_a_restore_without_them_once():
    with node_and_backup() as (cluster, path):
        assert run(cluster, "restore", path, "--without-users").stdout == "restored 3 keys\n"
        assert_no_users(cluster)
        run(cluster, "delete", "a")
        assert "already restored\nrestored 2 users" in run(cluster, "restore", path, **ROOT).stdout
        run(cluster, "get", "a", code=1, **ROOT)
        run(cluster, "user", "remove", "shop", **ROOT)
        assert "already been restored" in run(cluster, "restore", path, "--with-users", code=2, **ROOT).stderr
        assert "shop" not in run(cluster, "user", "list", **ROOT).stdout


def test_a_file_whose_versions_are_too_high_adds_no_users():
    with node_and_backup() as (cluster, path):
        write_backup(path, [(b"a", b"", 2**63 - 1, 0)], users=file.Users.of(USERS))
        assert "version" in run(cluster, "restore", path, "--with-users", code=3, **ROOT).stderr
        assert_no_users(cluster)


def test_an_operator_without_the_old_password_adds_an_admin_first():
    own = ROOT | {"PAXOSKV_PASSWORD": "new"}
    with node_and_backup() as (cluster, path):
        run(cluster, "user", "add", "root", "--admin", stdin="new\n")
        result = run(cluster, "restore", path, "--with-users", **own)
        assert result.stdout.endswith("restored 1 user\n")
        assert result.stderr.endswith("rights: root\n")
        run(cluster, *shlex.split(wire.DELETE_ALL_KEYS)[1:], **own)
        assert "admin right" in run(cluster, "restore", path, "--with-users", code=3, **login("shop")).stderr
        assert "warning" not in run(cluster, "restore", path, **own).stderr


def test_only_the_backup_of_an_admin_has_password_hashes():
    with node_and_backup(replace(USERS, allows_anonymous=True)) as (cluster, path):
        assert "warning" not in run(cluster, "backup", path.with_name("open")).stderr
        assert read_users(path.with_name("open")) == file.Users(exist=False)
        assert "require-login" in run(cluster, "restore", path, "--with-users", **ROOT).stderr
        for credentials in ({}, login("shop")):
            result = run(cluster, "backup", path, "--json", code=3, **credentials)
            assert "only an admin" in result.stderr
            assert json.loads(result.stdout).items() >= {"keys": 3, "had_users": True, "users": 0}.items()
            assert USERS.users["root"].password.digest not in path.with_name("backup.partial").read_bytes()


def test_a_backup_that_is_written_twice_keeps_its_users_and_is_never_readable_by_others(monkeypatch):
    modes, publish = [], file.Draft.publish

    async def give_up(self):
        self.doubt = "a test"

    def record_modes(draft):
        modes.extend(stat.S_IMODE(each.stat().st_mode) for each in draft.path.parent.glob(f"{file.TEMPORARY_PREFIX}*"))
        publish(draft)

    monkeypatch.setattr(catch_up.CatchUp, "finish", give_up)
    monkeypatch.setattr(file.Draft, "publish", record_modes)
    with node_and_backup() as (cluster, path), contextlib.ExitStack() as stack:
        run(cluster, "restore", path, "--with-users", **ROOT)
        stack.callback(os.umask, os.umask(0))
        path.chmod(0o644)
        run(cluster, "backup", path, "--allow-non-atomic", "--yes", **ROOT)
        assert [*modes, stat.S_IMODE(path.stat().st_mode)] == [0o600] * 4
        assert read_users(path).table == USERS


@pytest.mark.parametrize(
    ("saved", "problem"),
    [
        (None, "0.3.0 or earlier"),
        (file.Users(False), "had none"),
        (file.Users(True, omitted_reason="\x1b[2J"), r"\x1b"),
        (file.Users.of(UserTable({"shop": USERS.users["shop"]})), "no admin"),
        (file.Users.of(UserTable({"\n": USERS.users["root"]})), "invalid"),
        (file.Users.of(UserTable({"root": User(PasswordHash(b"", b"", 2**40), Rights(True))})), "invalid"),
        (file.Users.of(UserTable({"root": User(PasswordHash(b"", b"", 2), Rights(True))})), "invalid"),
    ],
)
def test_with_users_refuses_a_file_without_valid_users(saved, problem, tmp_path):
    path = write_backup(tmp_path / "backup", ENTRIES, users=saved)
    assert problem in run(None, "restore", path, "--with-users", "--dry-run", code=2).stderr
    assert "\x1b" not in run(None, "restore", path, "--dry-run").output


def test_a_dry_run_counts_the_users_but_prints_no_hash(tmp_path):
    path = write_backup(tmp_path / "backup", ENTRIES, users=file.Users.of(USERS))
    output = run(None, "restore", path, "--dry-run", "--json").stdout
    assert (json.loads(output)["users"], "password" in output) == (2, False)


@rules.catches(
    "users", "replaced", "wire.security.users:UserTable.merge", "saved.users | self.users", "self.users | saved.users"
)
@rules.catches("users", "reopened", "wire.security.users:UserTable.merge", "table if self.users else", "")
def test_a_merge_changes_no_existing_user_and_opens_no_cluster():
    own = UserTable().add("root", cheap_hash("new"), Rights(True))
    assert own.merge(replace(USERS, allows_anonymous=True)) == UserTable(USERS.users | own.users)
    with pytest.raises(BadRequest, match="require-login"):
        replace(own, allows_anonymous=True).merge(USERS)


@rules.catches("users", "stale reader", "server.admin.user_calls:UserCalls._read_table", "_authorize(caller, ", "(")
@rules.catches(
    "users", "stale writer", "server.admin.user_calls:UserCalls.restore", "_authorize(caller, table)", "table"
)
def test_a_node_with_outdated_users_neither_reveals_nor_adds_any():
    request, served = wire.RestoreUsers(bytes(32), 1, 1, USERS), []

    async def script(stage, kv):
        stage.server(2).node.users._learn_table = lambda encoded, version: None
        await call(kv, wire.RESTORE_USERS, request, wire.RestoredUsers, node=1)
        for name, argument in ((wire.READ_USERS, None), (wire.RESTORE_USERS, request)):
            with contextlib.suppress(PermissionDenied):
                served.append(await call(kv, name, argument, dict, node=2))

    scripted.run(script)
    assert not served


@pytest.mark.parametrize("mode", MODES)
def test_the_first_users_wait_for_all_nodes_and_each_step_logs_its_author(mode):
    request = wire.RestoreUsers(b"d" * 32, 1, 1, USERS)

    async def script(stage, kv):
        await call(kv, wire.BEGIN_RESTORE, wire.BeginRestore(request.digest, 2**50, 1, 1), int)
        await abandon_restore(kv, print)
        with stage.killed(3):
            with pytest.raises(OutcomeUnknown, match="node 3"):
                await users._send_users(kv, request)
            assert not await users.has_users(kv)
        await users._send_users(kv, request)
        assert await users.has_users(kv)
        lines = [line for node in (1, 2, 3) for line in stage.log(node).splitlines() if "by=anonymous" in line]
        for event in ("restore started", "abandoning the restore", "users restored"):
            assert sum(event in line for line in lines) == 1

    scripted.run(script, mode)


test_mutant = rules.mutant_test()
