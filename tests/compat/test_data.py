"""Data directories that the released version wrote open with nothing lost."""

import math
import os
import re
import subprocess
import time
import zlib

import pytest
from harness import power_cut
from harness.backups import run
from harness.processes import compiled_shim
from harness.storage_life import NeverSynced

import paxoskv.sync
from compat.release import ENDINGS, MODES, command, unpack_data
from paxoskv.cluster.membership import Identity
from paxoskv.local.launcher import LocalCluster, free_base_port
from paxoskv.server import config
from paxoskv.storage import (
    datafile,
    formats,
    integrity,
    sqlite,
)


def cluster_on_free_ports(directory):
    path = directory / "cluster.toml"
    ports = iter(range(free_base_port(6) + 1, 65536))
    path.write_text(re.sub(r"127\.0\.0\.1:\d+", lambda _: f"127.0.0.1:{next(ports)}", path.read_text()))
    return LocalCluster(config.load(path))


@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize("mode", MODES)
def test_released_data_keeps_its_values_versions_expiry_and_deletes(tmp_path, mode, ending):
    expected = unpack_data(mode, ending, tmp_path)
    entries = {key: (bytes.fromhex(value), version) for key, (value, version) in expected["entries"].items()}
    cluster = cluster_on_free_ports(tmp_path)
    try:
        # Node 3 is stale, so every correct answer has to come from node 1's disk.
        cluster.start(1)
        cluster.start(3)
        cluster.wait_ready(3)
        if ending == "killed":
            run(cluster, "compact", "--node", 1)
        with paxoskv.sync.connect(cluster.endpoints[2:], timeout=60, discover=False) as kv:
            for key, entry in entries.items():
                assert kv.get(key) == entry
                assert kv.ttl(key) + time.time() == pytest.approx(expected["expires_at"].get(key, math.inf), abs=60)
            assert {found.key.decode(): (found.value, found.version) for found in kv.scan()} == entries
            for key, last_version in expected["absent"].items():
                assert kv.get(key) == (None, 0)
                assert kv.put(key, "again") > last_version
            assert kv.incr("journaled/counter").value == 42
    finally:
        cluster.stop_all()


def test_the_release_refuses_a_migrated_directory_untouched(release, tmp_path):
    expected = unpack_data("paxos", "killed", tmp_path)
    subprocess.run(command("open_storage", tmp_path / "node-1", expected["cluster"], "paxos"), check=True)
    before = {path: path.read_bytes() for path in tmp_path.glob("node-1/paxoskv.*")}
    cluster = cluster_on_free_ports(tmp_path)
    try:
        release.start_node(cluster, 1)
        assert cluster.nodes[1].process.wait(120) == 3
    finally:
        cluster.stop_all()
    assert f"has format {formats.current()}, newer" in cluster.nodes[1].log_tail
    assert {path: path.read_bytes() for path in before} == before


async def read_everything(directory, identity):
    storage = await NeverSynced.open(directory, identity)
    try:
        rows = [row async for chunk in storage.replay() for row in chunk]
        records = await storage.load([key async for chunk in storage.list_keys() for key in chunk])
        return (rows, records, storage.uuid, storage.peers, storage.membership), storage.metadata
    finally:
        await storage.close()


@pytest.mark.slow
@pytest.mark.parametrize(("mode", "ending"), [("paxos", "killed"), ("raft", "clean")])
async def test_a_power_cut_after_any_file_operation_of_a_migration_loses_nothing(tmp_path, monkeypatch, mode, ending):
    identity = Identity(unpack_data(mode, ending, tmp_path)["cluster"], 1, mode, (1, 2, 3))
    disk = power_cut.Disk(tmp_path / "node-1")
    shim = compiled_shim(power_cut.SOURCE.read_text(), tmp_path)
    assert disk.run(shim, command("open_storage", disk.root, identity.cluster, mode)) == 0
    # From here on, files are only inspected and need not be durable.
    monkeypatch.setattr(sqlite, "WAL_EXTENT_BYTES", 0)
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)
    expected, _ = await read_everything(disk.root, identity)
    assert all(expected)

    after = tmp_path / "after"
    states, images = set(), set()
    for cut in range(len(disk.log) + 1):
        disk.follow(cut)
        disk.cut(after)
        image = frozenset((path.name, zlib.crc32(path.read_bytes())) for path in after.iterdir())
        if image in images:
            continue
        images.add(image)
        header_format = integrity.read_header_format(after / datafile.FILE)
        found, metadata = await read_everything(after, identity)
        assert found == expected, f"cut after operation {cut}"
        assert integrity.read_header_format(after / datafile.FILE) == formats.current()
        states.add((header_format, len(metadata)))
    # Metadata appears atomically, and never in a file that the release would open.
    assert states == {(each, 0) for each in range(formats.OLDEST, formats.current() + 1)} | {(formats.current(), 2)}
