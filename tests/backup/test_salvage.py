"""Salvage of directories left by killed nodes, of this version and of the release."""

import asyncio
import json
import shutil

import pytest
from compat.release import MODES, unpack_data
from harness.backups import read_backup, run
from harness.processes import running_cluster

import paxoskv.sync
from paxoskv.client.requests.rpc import call
from paxoskv.core.slots import key_slot
from paxoskv.wire import backup as wire

KEYS = [b"key %d" % number for number in range(60)]


def salvage(root, *nodes):
    out = root / f"{nodes}.backup"
    result = run(None, "salvage", *[root / f"node-{node}" for node in nodes], "--out", out, "--json")
    assert "may lack writes" in result.stderr
    return *read_backup(out), json.loads(result.stdout)


def fingerprint(root):
    return {path: (hash(path.read_bytes()), path.stat().st_mtime_ns) for path in root.glob("node-*/*")}


@pytest.mark.parametrize("mode", MODES)
def test_released_directories_are_merged_and_left_unchanged(tmp_path, mode):
    expected = unpack_data(mode, "killed", tmp_path)
    before = fingerprint(tmp_path)
    # Node 3 is stale and still has the deleted keys.
    saved, highest, summary = salvage(tmp_path, 3, 1)
    live = {key.decode(): [value.hex(), version] for key, (value, version, _) in saved.items() if b"expired" not in key}
    assert live == expected["entries"]
    for key, expires_at in expected["expires_at"].items():
        assert saved[key.encode()][2] / 1000 == pytest.approx(expires_at, abs=60)
    assert highest >= max(expected["absent"].values())
    assert (summary["missing_nodes"], summary["missing_slots"]) == ([2], [])
    assert fingerprint(tmp_path) == before


def test_a_missing_directory_is_reported_by_its_node(tmp_path):
    unpack_data("paxos", "clean", tmp_path)
    result = run(None, "salvage", tmp_path / "node-2", tmp_path / "node-3", "--out", tmp_path / "out.backup")
    assert "no usable data directory was given for node 1\n" in result.stderr


def test_unusable_directories_are_refused_by_name(tmp_path):
    unpack_data("paxos", "killed", tmp_path / "ours")
    unpack_data("paxos", "clean", tmp_path / "theirs")
    node = tmp_path / "ours/node-1"

    def refusal(*directories, code=2, out=tmp_path / "backup"):
        return run(None, "salvage", *directories, "--out", out, code=code).stderr

    assert "different clusters" in refusal(node, tmp_path / "theirs/node-2")
    assert "not a node's data directory" in refusal(node.parent)
    assert "must stay unchanged" in refusal(node, out=node / "backup")
    assert "give another --out" in refusal(node, out=tmp_path / "theirs/node-2/paxoskv.db")
    assert "must not exist" in " ".join(run(None, "salvage", "--help").stdout.split())
    (node / "paxoskv.journal").unlink()
    assert f"{node}/paxoskv.journal is missing" in refusal(node, code=3)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["ours", "theirs"]


def test_either_raft_node_has_the_last_acknowledged_write(tmp_path):
    with running_cluster(tmp_path, 2, mode="raft") as cluster:
        assert "running node" in run(None, "salvage", tmp_path / "node-1", "-o", tmp_path / "backup", code=3).stderr
        with paxoskv.sync.connect(cluster.endpoints, timeout=30) as kv:
            kv.incr("counter")
            run(cluster, "compact")
            version = kv.incr("counter").version
        cluster.kill(1)
        cluster.kill(2)
    for node in (1, 2):
        assert salvage(tmp_path, node)[0] == {b"counter": (b"2", version, 0)}


@pytest.mark.parametrize(("mode", "end"), [("paxos", ""), ("raft", ""), ("paxos", "finished"), ("raft", "abandoned")])
def test_salvage_warns_only_if_a_restore_was_unfinished_or_abandoned(tmp_path, mode, end):
    async def restore(endpoints):
        digest = bytes(32)
        async with paxoskv.connect(endpoints, timeout=30) as kv:
            await call(kv, wire.BEGIN_RESTORE, wire.BeginRestore(digest, 2**50, 1, 1), int)
            await call(kv, wire.SAVE_PROGRESS, wire.RestoreProgress(digest, 0, end == "finished"), int)
            if end == "abandoned":
                await call(kv, wire.ABANDON_RESTORE, None, wire.RestoreProgress)

    with running_cluster(tmp_path, 1, mode=mode) as cluster:
        asyncio.run(restore(cluster.endpoints))
        cluster.kill(1)
    result = run(None, "salvage", tmp_path / "node-1", "--out", tmp_path / "backup", "--json")
    summary = json.loads(result.stdout)
    assert summary["unfinished_restore"] == ("had not finished" in result.stderr) == (not end)
    assert summary["abandoned_restore"] == ("was abandoned" in result.stderr) == (end == "abandoned")


def test_a_sharded_salvage_names_missing_slots_and_ignores_former_replicas(tmp_path):
    with running_cluster(tmp_path, 3, replicas=1) as cluster:
        with paxoskv.sync.connect(cluster.endpoints, timeout=30) as kv:
            expected = {key: (key, kv.put(key, key), 0) for key in KEYS}
        cluster.stop(3)
        shutil.copytree(tmp_path / "node-3", tmp_path / "node-former")
        cluster.start(3)
        cluster.wait_ready(3)
        run(cluster, "member", "remove", 3)
        cluster.kill(1)
        cluster.kill(2)
    saved, _, summary = salvage(tmp_path, 1, 2)
    assert (saved, summary["missing_slots"]) == (expected, [])
    saved, _, summary = salvage(tmp_path, 1, "former")
    lost = {key for key in KEYS for first, last in summary["missing_slots"] if first <= key_slot(key) <= last}
    assert 0 < len(lost) < len(KEYS)
    assert saved.keys() == set(KEYS) - lost
    assert "keys are missing" in run(None, "restore", summary["file"], "--dry-run", code=3).stderr
    assert salvage(tmp_path, "former")[2]["missing_slots"], "the first map is known without cluster.toml"
