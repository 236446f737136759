"""Real nodes that return from disk images, and the way back that docs/guides/recover.md describes."""

import asyncio
import json
import re
import shutil
import signal
import subprocess
import sys
from dataclasses import replace

import pytest
from compat.release import (
    export_release,  # noqa: F401
)
from harness.backups import read_backup, run
from harness.examples import assert_shown, invoke, transcript
from harness.manual import example
from harness.processes import running_cluster
from harness.waiting import eventually

import paxoskv.sync
from paxoskv.core.errors import ConfigurationError
from paxoskv.core.slots import key_slot
from paxoskv.server.peers import evidence
from paxoskv.storage.directory import datafile, lost_votes
from paxoskv.storage.sqlite import SqliteStorage
from paxoskv.tools.local import launcher
from paxoskv.wire.peer import Sighting

RECOVER = "docs/guides/recover.md"
KEYS = [b"order/%d" % number for number in range(40)]
EXIT_S = 60


def connect(cluster, *nodes):
    return paxoskv.sync.connect([cluster.endpoints[node - 1] for node in nodes], discover=False, timeout=60)


async def open_storage(data):
    return await SqliteStorage.open(data, datafile.read_identity(data / datafile.FILE))


def take_images(cluster, *nodes):
    for node in nodes:
        data = cluster.config.node(node).data
        cluster.signal(node, signal.SIGSTOP)
        shutil.copytree(data, data.with_name(f"image-{node}"))
        cluster.signal(node, signal.SIGCONT)


def restore_images(cluster, *nodes):
    for node in nodes:
        cluster.kill(node)
    for node in nodes:
        data = cluster.config.node(node).data
        shutil.rmtree(data)
        data.with_name(f"image-{node}").rename(data)
    for node in nodes:
        cluster.start(node)


def write_after_images(cluster, *nodes):
    """Return the acknowledged values, once node 1 knows that the other nodes have voted since their images."""
    with connect(cluster, 1) as kv:

        def known_commits():
            return [kv.status()[0]["peers"][str(node)]["kept"] for node in nodes]

        kv.put_many(dict.fromkeys([b"deleted", *KEYS[:20]], b"old"))
        take_images(cluster, *nodes)
        kv.delete(b"deleted")
        for key in KEYS:
            kv.put(key, b"new")
        # An image has at most the commits of the first heartbeat that is sent from now on.
        for _ in range(3):
            before = known_commits()
            eventually(
                lambda: kv.put(KEYS[0], b"new") and min(map(int.__sub__, known_commits(), before, strict=True)) > 0  # noqa: B023
            )
    return dict.fromkeys(KEYS, b"new")


def salvage(folder, *nodes):
    out = folder / f"{nodes}.backup"
    result = run(None, "salvage", *[folder / f"node-{node}" for node in nodes], "--out", out, "--json")
    saved, highest = read_backup(out)
    return {key: entry[0] for key, entry in saved.items()}, highest, json.loads(result.stdout)


@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_the_guide_leads_from_two_restored_machines_to_every_acknowledged_write(tmp_path, monkeypatch, mode):
    monkeypatch.chdir(tmp_path)
    with running_cluster(tmp_path / "old", mode=mode) as old:
        acknowledged = write_after_images(old, 2, 3)
        restore_images(old, 2, 3)
        assert [old.nodes[node].wait(EXIT_S) for node in (2, 3)] == [3, 3]
        invoke("paxoskv health --without 1 --timeout 2", codes=(1, 2, 3), cluster=old)

        old.stop(1)
        command = [sys.executable, "-m", "paxoskv", "serve", "--data", "old/node-2"]
        again = subprocess.run(command, capture_output=True, text=True, timeout=EXIT_S, check=False)
        message = again.stderr.partition("has lost votes")[2].strip()
        assert again.returncode == 3
        assert "--replace" in message
        assert "paxoskv salvage" in message
        assert message in old.nodes[2].log_path.read_text()
    with pytest.raises(ConfigurationError, match="no majority"):
        launcher.replace(tmp_path / "old", [2, 3])

    [(command, shown)] = transcript(example(RECOVER, "old/node-1"))
    assert_shown(
        shown,
        re.sub(r"had \d+ commits and was started with \d+", "had 412 commits and was started with 9", invoke(command)),
    )
    with running_cluster(tmp_path / "new", mode=mode) as new:
        [(command, shown)] = transcript(example(RECOVER, "restore recovered.backup"))
        assert_shown(shown, invoke(command, cluster=new))
        with connect(new, 1, 2, 3) as kv:
            assert {entry.key: entry.value for entry in kv.scan()} == acknowledged


@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_salvage_prefers_the_intact_node_to_restored_ones_that_have_outvoted_it(tmp_path, mode):
    with running_cluster(tmp_path, mode=mode) as cluster:
        acknowledged = write_after_images(cluster, 2, 3)
        assert cluster.stop(1) == 0
        restore_images(cluster, 2, 3)
        with connect(cluster, 2, 3) as kv:
            versions = [kv.put(key, b"forked") for key in [b"deleted", *KEYS * 4]]
    assert lost_votes.read(tmp_path / "node-2") is None

    saved, highest, summary = salvage(tmp_path, 3, 2, 1)
    assert saved == acknowledged
    assert highest >= max(versions)
    outdated = [(each["directory"], each["used_slots"]) for each in summary["outdated_directories"]]
    assert outdated == [(str(tmp_path / f"node-{node}"), []) for node in (3, 2)]

    for node in (2, 3):
        lost_votes.mark(tmp_path / f"node-{node}", "a test")
    saved, _, summary = salvage(tmp_path, 2, 3)
    assert saved == dict.fromkeys([b"deleted", *KEYS], b"forked")
    assert summary["outdated_directories"][0]["evidence"] == "a test"


def test_a_marked_directory_supplies_only_the_slots_that_no_other_has(tmp_path):
    with running_cluster(tmp_path, 3, replicas=2) as cluster, connect(cluster, 1, 2, 3) as kv:
        kv.put_many(dict.fromkeys(KEYS, b"v"))
    for node in (2, 3):
        lost_votes.mark(tmp_path / f"node-{node}", "a test")
    only_intact = salvage(tmp_path, 1)[0]
    saved, _, summary = salvage(tmp_path, 1, 2, 3)
    used = summary["outdated_directories"][0]["used_slots"]
    from_marked = {key for key in KEYS if any(first <= key_slot(key) <= last for first, last in used)}
    assert saved == dict.fromkeys(KEYS, b"v")
    assert from_marked == set(KEYS) - set(only_intact) != set()


@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_salvage_leaves_out_a_node_that_has_joined_the_restored_ones(tmp_path, mode):
    with running_cluster(tmp_path, mode=mode, ports_for=4) as cluster:
        acknowledged = write_after_images(cluster, 2, 3)
        cluster.stop(1)
        restore_images(cluster, 2, 3)
        with connect(cluster, 2, 3) as kv:
            kv.get(KEYS[0])
            cluster.join(4, "--replace", "1")
            cluster.wait_ready(4)
            eventually(lambda: not any(each["membership"]["moving"] for each in kv.status() if each["up"]))
    assert salvage(tmp_path, 1, 2, 3, 4)[0] == acknowledged


def test_salvage_follows_the_newer_map_of_a_joining_node_if_no_disk_was_restored(tmp_path):
    async def mark_as_joining(data):
        storage = await open_storage(data)
        await storage.remember(lambda membership: replace(membership, joining=True))
        await storage.close()

    with running_cluster(tmp_path, ports_for=4) as cluster, connect(cluster, 2, 3) as kv:
        kv.put_many(dict.fromkeys(KEYS[:5], b"stale"))
        cluster.stop(1)
        kv.put_many(dict.fromkeys(KEYS, b"new"))
        cluster.join(4, "--replace", "1")
        cluster.wait_ready(4)
        eventually(lambda: not any(each["membership"]["moving"] for each in kv.status() if each["up"]))
    asyncio.run(mark_as_joining(tmp_path / "node-4"))
    assert salvage(tmp_path, 1, 4)[0] == dict.fromkeys(KEYS, b"new")


def test_salvage_keeps_a_node_that_has_only_accepted_the_handshake_of_a_restored_one(tmp_path):
    async def record_handshake():
        """Do what node 2 does if node 3 dials it first, and exits before it votes."""
        restored, peer = [await open_storage(tmp_path / f"node-{node}") for node in (3, 2)]
        seen = Sighting(restored.uuid, restored.incarnation, 1, restored.boundary(), restored.boundary())
        await peer.save_metadata(evidence.to_metadata((), {3: seen}))
        await restored.close()
        await peer.close()

    with running_cluster(tmp_path) as cluster:
        cluster.stop(2)
        write_after_images(cluster, 3)
    shutil.rmtree(tmp_path / "node-3")
    (tmp_path / "image-3").rename(tmp_path / "node-3")
    asyncio.run(record_handshake())
    [outdated] = salvage(tmp_path, 1, 2, 3)[2]["outdated_directories"]
    assert outdated["directory"].endswith("node-3")
