"""Data directories and backups that released versions wrote open with nothing lost."""

import contextlib
import dataclasses
import math
import os
import re
import subprocess
import time
import zlib

import pytest
from harness import power_cut
from harness.backups import run
from harness.native import node_in_thread
from harness.processes import compiled_shim, running_cluster
from harness.storage_life import NeverSynced
from harness.waiting import eventually

import paxoskv.sync
from compat.release import FIFTH, FIRST, FOURTH, MODES, SCENARIOS, SECOND, SEVENTH, SIXTH, THIRD, command, unpack_data
from paxoskv.backup.file import MAGIC
from paxoskv.core.address import Address
from paxoskv.core.cluster.membership import Identity
from paxoskv.server import config
from paxoskv.storage import sqlite
from paxoskv.storage.directory import datafile, formats, integrity
from paxoskv.tools.local.launcher import PEER_PORT_OFFSET, LocalCluster, free_base_port


def cluster_on_free_ports(directory):
    path = directory / "cluster.toml"
    ports = iter(range(free_base_port(6) + 1, 65536))
    path.write_text(re.sub(r"127\.0\.0\.1:\d+", lambda _: f"127.0.0.1:{next(ports)}", path.read_text()))
    return LocalCluster(config.load(path))


class RelocatedCluster(LocalCluster):
    """Runs on free ports, while the nodes keep the addresses in their cluster map. New ones would start moves."""

    def __init__(self, directory, joined):
        file = config.load(directory / "cluster.toml")
        self._advertised = dict(file.nodes)
        self._listed = set(file.nodes)
        if joined:
            client, peer = (config.flag_address(port, joined[port]) for port in ("client", "peer"))
            data = config.DataSetting(f"node-{joined['id']}", directory, "--data")
            self._advertised[joined["id"]] = config.NodeConfig(joined["id"], client, peer, client, peer, data)
        base, nodes = free_base_port(max(self._advertised)), {}
        for number, node in self._advertised.items():
            client, peer = (Address("127.0.0.1", base + offset + number) for offset in (0, PEER_PORT_OFFSET))
            nodes[number] = dataclasses.replace(node, client=client, peer=peer, listen_client=client, listen_peer=peer)
        super().__init__(dataclasses.replace(file, nodes=nodes))

    def options_for(self, number, node):
        old = self._advertised[number]
        options = ["--listen-client", node.client, "--listen-peer", node.peer]
        options += ["--advertise-client", old.client, "--advertise-peer", old.peer]
        for other in self._advertised.values():
            options += ["--peer-route", other.peer, self.config.node(other.id).peer]
        return [str(each) for each in options]

    def start(self, number, arguments=()):
        return super().start(number, () if number in self._listed else ["--data", str(self.config.node(number).data)])


def entries_of(expected):
    return {key: (bytes.fromhex(value), version) for key, (value, version) in expected["entries"].items()}


def assert_expiry(kv, expected, key):
    assert kv.ttl(key) + time.time() == pytest.approx(expected["expires_at"].get(key, math.inf), abs=60)


def assert_contents(kv, expected):
    entries = entries_of(expected)
    for key, entry in entries.items():
        assert kv.get(key) == entry
        assert_expiry(kv, expected, key)
    assert {found.key.decode(): (found.value, found.version) for found in kv.scan()} == entries
    for key in expected["absent"]:
        assert kv.get(key) == (None, 0)


def assert_writes_continue(kv, expected):
    for key, last_version in expected["absent"].items():
        assert kv.put(key, "again") > last_version
    assert kv.incr("journaled/counter").value == 42


@contextlib.contextmanager
def nodes_1_and_3(cluster):
    """Node 3 is stale, so every correct answer has to come from node 1's disk."""
    try:
        cluster.start(1)
        cluster.start(3)
        cluster.wait_ready(1)
        cluster.wait_ready(3)
        yield
    finally:
        cluster.stop_all()


def scenarios(commit, *names):
    return [(commit, mode, name) for mode, name in SCENARIOS[commit] if name in names]


@pytest.mark.parametrize(
    ("commit", "mode", "scenario"),
    [
        *scenarios(FIRST, "clean", "killed"),
        *scenarios(SECOND, "killed"),
    ],
)
def test_released_data_keeps_its_values_versions_expiry_and_deletes(tmp_path, commit, mode, scenario):
    expected = unpack_data(mode, scenario, tmp_path, commit)
    cluster = cluster_on_free_ports(tmp_path)
    with nodes_1_and_3(cluster):
        if scenario == "killed":
            run(cluster, "compact", "--node", 1)
        with paxoskv.sync.connect(cluster.endpoints[2:], timeout=60, discover=False) as kv:
            assert_contents(kv, expected)
            assert_writes_continue(kv, expected)


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("commit", [THIRD, FOURTH, FIFTH, SIXTH, SEVENTH])
def test_released_transactions_that_left_locks_end_wholly_or_not_at_all(tmp_path, commit, mode):
    expected = unpack_data(mode, "locked", tmp_path, commit)
    cluster = cluster_on_free_ports(tmp_path)
    with nodes_1_and_3(cluster), paxoskv.sync.connect(cluster.endpoints[::2], timeout=60, discover=False) as kv:
        assert_contents(kv, expected)
        assert_writes_continue(kv, expected)
        kv.atomic().delete("unfinished/a").delete("unfinished/b").delete("journaled/overwritten").commit()
        assert sum(node["transactions"]["recoveries"] for node in kv.status() if node["up"]) >= 2


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("commit", [SECOND, SEVENTH])
def test_released_users_keep_their_passwords_and_rights(tmp_path, commit, mode):
    def connect(user, password=""):
        ca = tmp_path / "certs" / "ca.crt"
        return paxoskv.sync.connect(
            cluster.endpoints[2:], timeout=60, discover=False, tls=ca, user=user, password=password
        )

    expected = unpack_data(mode, "secure", tmp_path, commit)
    cluster = cluster_on_free_ports(tmp_path)
    run(None, "certs", "--config", cluster.config.path)
    with nodes_1_and_3(cluster):
        with pytest.raises(paxoskv.AuthenticationFailed), connect("") as kv:
            kv.get("journaled/counter")
        with connect("root", "root-password") as kv:
            assert_contents(kv, expected)
            assert_writes_continue(kv, expected)
        with connect("reader", "reader-password") as kv:
            assert kv.get("journaled/counter").value == b"42"
            with pytest.raises(paxoskv.PermissionDenied):
                kv.get("checkpointed/counter")


@pytest.mark.parametrize(
    ("commit", "mode", "scenario"),
    [
        *scenarios(SECOND, "sharded", "moving", "replacing"),
        *scenarios(THIRD, "moving"),
        *scenarios(FOURTH, "moving"),
        *scenarios(FIFTH, "moving"),
        *scenarios(SIXTH, "moving"),
        *scenarios(SEVENTH, "moving"),
    ],
)
def test_a_released_change_of_members_completes_with_all_data(tmp_path, commit, mode, scenario):
    def is_settled():
        [node] = kv.status()
        members = node["membership"]
        active = [each["id"] for each in members["members"] if each["up"] and each["state"] == "active"]
        return not node["joining"] and not members["moving"] and active == list(cluster.config.nodes)

    expected = unpack_data(mode, scenario, tmp_path, commit)
    cluster = RelocatedCluster(tmp_path, expected.get("joined"))
    cluster.start_all()
    try:
        with paxoskv.sync.connect(cluster.endpoints[0], timeout=60, discover=False) as kv:
            assert_contents(kv, expected)
        with paxoskv.sync.connect(cluster.endpoints[-1], timeout=60, discover=False) as kv:
            eventually(is_settled)
            cluster.stop(1)  # Some quorums now need the new member.
            assert_contents(kv, expected)
            assert_writes_continue(kv, expected)
    finally:
        cluster.stop_all()


@pytest.mark.parametrize(
    ("commit", "mode", "scenario"),
    [
        *scenarios(SECOND, "killed"),
        *scenarios(THIRD, "locked"),
        *scenarios(FOURTH, "locked"),
        *scenarios(FIFTH, "locked"),
        *scenarios(SIXTH, "locked"),
        *scenarios(SEVENTH, "locked"),
    ],
)
def test_a_released_backup_restores_with_higher_versions(tmp_path, commit, mode, scenario):
    expected = unpack_data(mode, scenario, tmp_path, commit)
    entries = {key: entry for key, entry in entries_of(expected).items() if key not in expected.get("after_backup", ())}
    assert (tmp_path / "backup").read_bytes()[len(MAGIC)] == (1 if commit == SECOND else 2)
    (tmp_path / "new").mkdir()
    with node_in_thread(tmp_path / "new") as (_, address):
        endpoint = str(Address(*address))
        run(
            None,
            "restore",
            tmp_path / "backup",
            "--allow-non-atomic",
            "--without-users",
            "--endpoints",
            endpoint,
            "--timeout",
            60,
        )
        with paxoskv.sync.connect(endpoint, timeout=60, discover=False) as kv:
            restored = {found.key.decode(): found for found in kv.scan()}
            assert restored.keys() == entries.keys()
            for key, (value, version) in entries.items():
                assert restored[key].value == value
                assert restored[key].version > version
                assert_expiry(kv, expected, key)
            assert_writes_continue(kv, expected)


@pytest.mark.parametrize("mode", MODES)
def test_a_released_backup_restores_its_users(tmp_path, mode):
    def connect(user):
        return paxoskv.sync.connect(cluster.endpoints, timeout=60, user=user, password=user and f"{user}-password")

    expected = unpack_data(mode, "secure", tmp_path, SEVENTH)
    login = {"PAXOSKV_USER": "root", "PAXOSKV_PASSWORD": "root-password"}
    with running_cluster(tmp_path / "new", nodes=1, mode=mode) as cluster:
        run(cluster, "restore", tmp_path / "backup", "--allow-non-atomic", **login)
        with pytest.raises(paxoskv.AuthenticationFailed), connect("") as kv:
            kv.get("journaled/counter")
        with connect("root") as kv:
            values = {key: value for key, (value, _) in entries_of(expected).items()}
            assert {found.key.decode(): found.value for found in kv.scan()} == values
        with connect("reader") as kv:
            assert kv.get("journaled/counter").value == b"41"
            with pytest.raises(paxoskv.PermissionDenied):
                kv.get("checkpointed/counter")


def test_a_released_export_imports_with_its_values_and_ttls(tmp_path):
    expected = unpack_data("paxos", "locked", tmp_path, FOURTH)
    values = {key: value for key, (value, _) in entries_of(expected).items() if key not in expected["after_backup"]}
    (tmp_path / "new").mkdir()
    with node_in_thread(tmp_path / "new") as (_, address):
        endpoint = str(Address(*address))
        run(None, "import", tmp_path / "export", "--endpoints", endpoint, "--timeout", 60)
        with paxoskv.sync.connect(endpoint, timeout=60, discover=False) as kv:
            # A key with a short TTL may have been exported just before it expired.
            found = {each.key.decode(): each.value for each in kv.scan() if not each.key.endswith(b"/expired")}
            assert found == values
            assert {key for key in values if kv.ttl(key) < math.inf} == expected["expires_at"].keys()


@pytest.mark.parametrize("commit", [FIRST])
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
