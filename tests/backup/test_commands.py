"""Backup, restore and compact against real clusters."""

import asyncio
import json
import re
import shlex
import signal

import pytest
from harness.backups import read_backup, run, write_backup
from harness.manual import example
from harness.processes import running_cluster
from harness.shared import delete_all_keys
from harness.waiting import eventually

import paxoskv.sync
from paxoskv.backup import abandon, export, loader, restore
from paxoskv.client.requests.rpc import call
from paxoskv.core.system_keys import USERS_KEY
from paxoskv.wire import backup as wire

YEAR_9999_MS = 253402300799000


@pytest.fixture(scope="module")
def sharded(tmp_path_factory):
    with running_cluster(tmp_path_factory.mktemp("sharded"), 4, replicas=3) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def raft(tmp_path_factory):
    with running_cluster(tmp_path_factory.mktemp("raft"), 3, mode="raft") as cluster:
        yield cluster


@pytest.fixture(params=["sharded", "raft"])
def cluster(request):
    return clear(request.getfixturevalue(request.param))


def clear(cluster):
    delete_all_keys(cluster)
    return cluster


def connect(cluster):
    return paxoskv.sync.connect(cluster.endpoints, timeout=30)


def contents(cluster):
    with connect(cluster) as kv:
        return {key: value for key, value, _ in kv.scan()}


def test_values_expiry_and_rising_versions_survive_restores_across_modes(sharded, raft, tmp_path):
    expected = {b"%04d" % number: (b"%d" % number, 0) for number in range(1100)}
    expected |= {b"empty": (b"", 0), b"large": (bytes(1 << 20), 0), b"\xff\xff\xff": (b"\0\xff", YEAR_9999_MS)}
    token = 2**45
    entries = [(key, value, token, expiry) for key, (value, expiry) in expected.items()]
    path = write_backup(tmp_path / "backup", sorted([*entries, (b"expired", b"gone", 1, 1)]))
    for cluster in (sharded, raft, sharded):
        run(clear(cluster), "restore", path)
        run(cluster, "backup", path, "--yes")
        saved, _ = read_backup(path)
        assert {key: (value, expiry) for key, (value, _, expiry) in saved.items()} == expected
        assert min(version for _, version, _ in saved.values()) > token
        with connect(cluster) as kv:
            previous, token = token, kv.put("written after the backup", "")
        assert token > previous


def test_a_refused_restore_writes_nothing(cluster, tmp_path):
    path = write_backup(tmp_path / "backup", [(b"a", b"", 1, 0), (b"b", bytes(2 << 20), 1, 0)])
    assert "raise value_bytes_max" in run(cluster, "restore", path, code=2).stderr
    path.write_bytes(write_backup(path, [(b"a", b"", 1, 0)]).read_bytes()[:-1])
    assert "truncated" in run(cluster, "restore", path, code=3).stderr
    with connect(cluster) as kv:
        kv.put(b"\xff\xff\xff", "sorts after the system keys")
    assert "not empty" in run(cluster, "restore", write_backup(path, [(b"a", b"", 1, 0)]), code=2).stderr
    assert list(contents(cluster)) == [b"\xff\xff\xff"]


def test_an_interrupted_restore_continues_with_the_same_file_only(cluster, tmp_path, monkeypatch):
    monkeypatch.setattr(loader, "_WINDOW_BLOCKS", 1)
    value = bytes(200_000)  # One block for each key.
    path = write_backup(tmp_path / "backup", [(key, value, 1, 0) for key in (b"a", b"b", b"c")])

    def interrupt(progress):
        if progress.startswith("restored 2"):
            raise InterruptedError

    async def begin(verified):
        async with paxoskv.connect(cluster.endpoints, timeout=30) as kv:
            with pytest.raises(InterruptedError):
                await verified.run(kv)
            with pytest.raises(paxoskv.BadRequest, match="own records"):
                await call(
                    kv, wire.RESTORE_BLOCK, wire.RestoreBlock(verified.contents.digest, [(USERS_KEY, b"", 1, 0)]), int
                )
            await kv.put("c", "newer")

    with path.open("rb") as stream:
        asyncio.run(begin(restore.Restore(stream, "backup", interrupt)))
    assert "another file" in run(cluster, "restore", write_backup(tmp_path / "other", []), code=2).stderr
    assert "unfinished" in run(cluster, "backup", path, code=2).stderr
    assert json.loads(run(cluster, "restore", path, "--json").stdout)["resumed_at"] < 3
    assert contents(cluster) == {b"a": value, b"b": value, b"c": b"newer"}
    assert "already been restored" in run(cluster, "restore", path, code=2).stderr


def test_an_abandoned_restore_stops_keeps_its_keys_and_leaves_a_way_to_restore_again(cluster, tmp_path, monkeypatch):
    monkeypatch.setattr(loader, "_WINDOW_BLOCKS", 1)
    path = write_backup(tmp_path / "backup", [(key, bytes(200_000), 2**55, 0) for key in (b"a", b"b", b"c")])
    advance = restore.Restore._advance

    async def advance_and_abandon(self, window):
        await advance(self, window)
        async with paxoskv.connect(cluster.endpoints, timeout=30) as kv:
            await abandon.abandon_restore(kv, print)

    with monkeypatch.context() as patch:
        patch.setattr(restore.Restore, "_advance", advance_and_abandon)
        assert "was abandoned" in run(cluster, "restore", path, code=2).stderr
    assert json.loads(run(cluster, "restore", "--abandon", "--json").stdout)["abandoned"]
    outputs = [run(cluster, "restore", "--abandon").stdout, run(cluster, "restore", path, code=2).stderr]
    assert outputs[0].startswith("the restore was abandoned; the keys restored so far are kept\n")
    assert all(wire.DELETE_ALL_KEYS in output for output in outputs)
    assert run(cluster, "backup", tmp_path / "part").stdout.startswith("saved 1 key")
    run(cluster, *shlex.split(wire.DELETE_ALL_KEYS)[1:])
    run(cluster, "restore", write_backup(tmp_path / "other", [(b"other", b"", 1, 0)]))
    assert run(cluster, "restore", "--abandon").stdout == "no restore is unfinished\n"
    with connect(cluster) as kv:
        [(key, _, version)] = kv.scan()
    assert (key, version > 2**55) == (b"other", True)


def test_restore_needs_either_a_file_or_abandon(tmp_path):
    assert "FILE" in run(None, "restore", code=2).stderr
    for extra in ([write_backup(tmp_path / "backup", [])], ["--dry-run"], ["--with-users"], ["--version-floor", 0]):
        assert "--abandon takes no" in run(None, "restore", "--abandon", *extra, code=2).stderr


async def test_a_restore_resumes_at_the_oldest_incomplete_block(cluster, tmp_path, monkeypatch):
    keys = [b"%d" % number for number in range(5)]
    path = write_backup(tmp_path / "backup", [(key, bytes(200_000), 1, 0) for key in keys])  # One block for each key.
    completed = asyncio.Queue()

    async def call_but_hold_the_second_block(kv, name, request, *arguments, **options):
        if name == wire.RESTORE_BLOCK and request.entries[0][0] == keys[1]:
            await asyncio.Event().wait()
        result = await call(kv, name, request, *arguments, **options)
        if name != "map":
            completed.put_nowait(name)
        return result

    async with paxoskv.connect(cluster.endpoints, timeout=30) as kv:
        with path.open("rb") as stream:
            verified = restore.Restore(stream, "backup", print)
            with monkeypatch.context() as patch:
                patch.setattr(loader, "call", call_but_hold_the_second_block)
                running = asyncio.create_task(verified.run(kv))
                names = [await completed.get() for _ in keys]
                running.cancel()
                await asyncio.wait([running])
            assert sorted(names) == [wire.RESTORE_BLOCK] * 4 + [wire.SAVE_PROGRESS]
            assert [found.key async for found in kv.scan(keys_only=True)] == [keys[0], *keys[2:]]
            assert (await verified.run(kv)).resumed_at == 1
        assert [found.key async for found in kv.scan(keys_only=True)] == keys


def test_the_guide_prints_what_is_shown(sharded, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with connect(clear(sharded)) as kv:
        for key in "abc":
            kv.put(key, key)
    for session in (
        example("docs/guides/backup.md", "is intact"),
        example("docs/guides/backup.md", "backup\nrestored"),
    ):
        for command, output in re.findall(r"^\$ paxoskv (.+)\n(.+)$", session, re.M):
            assert run(sharded, *shlex.split(command)).stdout.strip() == output
        assert len(contents(sharded)) == 3
        clear(sharded)


def test_compact_frees_deleted_values_and_a_backup_still_covers_their_versions(cluster, tmp_path):
    def database_bytes():
        return sum((node.data / "paxoskv.db").stat().st_size for node in cluster.config.nodes.values())

    def followers_have_applied():
        with connect(cluster) as kv:
            states = [node["raft"] for node in kv.status() if node.get("raft")]
        return all(one["applied_index"] >= other["commit_index"] for one in states for other in states)

    with connect(cluster) as kv:
        token = max(kv.put(f"key {number}", bytes(200_000)) for number in range(20))
    eventually(followers_have_applied)
    run(cluster, "compact")
    full = database_bytes()
    clear(cluster)
    eventually(followers_have_applied)
    compacted = json.loads(run(cluster, "compact", "--json").stdout)["nodes"]
    assert [each["node"] for each in compacted] == list(cluster.config.nodes)
    assert database_bytes() < full / 2
    run(cluster, "backup", tmp_path / "backup")
    saved, highest = read_backup(tmp_path / "backup")
    assert not saved
    assert token <= highest < token + 2**40


async def test_a_backup_covers_a_key_that_was_just_deleted_without_a_second_pass(cluster, tmp_path, monkeypatch):
    names = set()

    async def record_call(kv, name, *arguments, **options):
        names.add(name)
        return await call(kv, name, *arguments, **options)

    monkeypatch.setattr(export, "call", record_call)
    for index in (0, 1, 2, 0):  # Each change of owner raises a Paxos key's round.
        async with paxoskv.connect(cluster.endpoints, prefer=index, timeout=30) as kv:
            token = await kv.put("lock", "held")
    async with paxoskv.connect(cluster.endpoints, timeout=30) as kv:
        await kv.delete("lock")
        assert await export.export(kv, tmp_path / "backup", print) == 0
    assert token < read_backup(tmp_path / "backup")[1] < token + 2**40
    assert names == {wire.SOURCE}


def test_a_backup_goes_on_without_a_paused_node(sharded, tmp_path):
    with connect(clear(sharded)) as kv:
        expected = {b"%d" % number: (b"v", kv.put(b"%d" % number, "v"), 0) for number in range(20)}
    run(sharded, "backup", tmp_path / "backup")
    sharded.signal(2, signal.SIGSTOP)
    try:
        run(sharded, "backup", tmp_path / "backup", "--allow-non-atomic")
    finally:
        sharded.signal(2, signal.SIGCONT)
    assert read_backup(tmp_path / "backup")[0] == expected


def test_a_dead_node_is_reported_by_compact_and_tolerated_by_backup_and_restore(sharded, tmp_path):
    with connect(clear(sharded)) as kv:
        expected = {b"%d" % number: (b"v", kv.put(b"%d" % number, "v"), 0) for number in range(20)}
    sharded.kill(2)
    try:
        run(sharded, "backup", tmp_path / "backup", "--allow-non-atomic")
        run(clear(sharded), "restore", tmp_path / "backup", "--allow-non-atomic", "--timeout", 3)
        assert contents(sharded).keys() == expected.keys()
        result = run(sharded, "compact", "--node", 2, "--node", 3, "--timeout", 3, code=3)
    finally:
        sharded.start(2)
        sharded.wait_ready(2)
    assert read_backup(tmp_path / "backup")[0] == expected
    assert "node 2 was not compacted" in result.stderr
    assert result.stdout.startswith("node 3: ")


def test_backup_needs_to_read_all_keys_and_restore_needs_the_admin_right(tmp_path):
    path = tmp_path / "backup"
    root, reader, shop = ({"PAXOSKV_USER": name, "PAXOSKV_PASSWORD": "pw"} for name in ("root", "reader", "shop"))
    with running_cluster(tmp_path, 1) as cluster:
        run(cluster, "user", "add", "root", "--admin", stdin="pw\n")
        run(cluster, "user", "add", "reader", "--read", "", "--write", "", stdin="pw\n", **root)
        run(cluster, "user", "add", "shop", "--read", "shop/", stdin="pw\n", **root)
        run(cluster, "put", "key", "value", **root)
        assert "read right for all keys" in run(cluster, "backup", path, code=3, **shop).stderr
        assert not path.exists()
        run(cluster, "backup", path, "--without-users", **reader)
        run(cluster, "delete", "key", **root)
        assert "admin right" in run(cluster, "restore", path, code=3, **reader).stderr
        assert "admin right" in run(cluster, "restore", "--abandon", code=3, **reader).stderr
        assert "admin right" in run(cluster, "compact", code=3, **reader).stderr
        assert run(cluster, "restore", path, **root).stdout == "restored 1 key\n"
        assert run(cluster, "get", "key", **reader).stdout.strip() == "value"
