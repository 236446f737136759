"""Backup and restore through one reachable node and over thin links, in virtual time."""

import asyncio
import random

import pytest
from harness.backups import read_backup, read_header, write_backup
from sim.system.scripted import run

from paxoskv import OutcomeUnknown
from paxoskv.backup import export
from paxoskv.backup.restore import Restore
from paxoskv.sim.system.world import new_client

pytestmark = pytest.mark.interpreted


def connect_through_node_1(stage):
    """Return a client for which all other nodes are unreachable."""
    stage.world.network.filtered.update((stage.here.address, each.host.address) for each in stage.cluster.servers[1:])
    return new_client([stage.cluster.servers[0].client_address])


async def restore(kv, path, on_block=lambda: None):
    with path.open("rb") as stream:
        await Restore(stream, path.name, lambda text: text.startswith("restored") and on_block()).run(kv)


def write_values(path, values):
    return write_backup(path, [(key, value, 1, 0) for key, value in values.items()])


def read_values(path):
    return {key: value for key, (value, _, _) in read_backup(path)[0].items()}


@pytest.mark.parametrize(("mode", "nodes", "replicas"), [("paxos", 3, 0), ("paxos", 5, 3), ("raft", 3, 0)])
def test_restore_and_backup_work_through_one_node(mode, nodes, replicas, tmp_path):
    values = {b"%02d" % number: b"v" for number in range(30)}
    events = []

    async def script(stage, _):
        async with connect_through_node_1(stage) as kv:
            await restore(kv, write_values(tmp_path / "old", values))
            await export.export(kv, tmp_path / "new", events.append, on_doubt=events.append)

    run(script, mode, nodes, replicas)
    assert read_values(tmp_path / "new") == values
    header = read_header(tmp_path / "new")
    assert header.atomic is False
    assert events[0] == header.not_atomic_reason, "the warning comes before the scan"


def test_a_backup_through_one_node_covers_the_tombstones_that_only_other_nodes_have_collected(tmp_path):
    async def script(stage, _):
        for server in stage.cluster.servers[1:]:
            server.node.driver.engine.acceptor.raise_floor(1 << 40)
        async with connect_through_node_1(stage) as kv:
            await export.export(kv, tmp_path / "backup", print)

    run(script, nodes=5, replicas=3)
    assert read_backup(tmp_path / "backup")[1] >= 1 << 40


def large_values(count, size):
    return {b"%03d" % number: random.Random(number).randbytes(size) for number in range(count)}


@pytest.mark.parametrize(
    ("mode", "bits_per_s", "count", "size"),
    [("raft", 2e6, 5, 1_000_000), ("paxos", 4e5, 1, 1_000_000), ("paxos", 4e5, 60, 20_000)],
)
def test_restore_and_backup_send_each_value_once_over_a_thin_link(mode, bits_per_s, count, size, tmp_path):
    values = large_values(count, size)

    async def script(stage, kv):
        stage.limit_bandwidth(bits_per_s)
        await restore(kv, write_values(tmp_path / "old", values))
        assert stage.sent_bytes() < 1.1 * count * size
        before = stage.received_bytes()
        await export.export(kv, tmp_path / "new", print, on_doubt=pytest.fail)
        assert stage.received_bytes() - before < 1.1 * count * size

    run(script, mode)
    assert read_values(tmp_path / "new") == values


def test_a_backup_without_reports_receives_each_value_once_over_a_thin_link(tmp_path):
    values = large_values(2, 1_000_000)

    async def script(stage, kv):
        await kv.put_many(values)
        stage.limit_bandwidth(1e6)
        with stage.killed(3):
            await export.export(kv, tmp_path / "backup", print)
        assert stage.received_bytes() < 2_200_000

    run(script)
    assert read_values(tmp_path / "backup") == values


def test_a_backup_reads_the_keys_of_a_transaction_again_over_a_thin_link(tmp_path, monkeypatch):
    values, read = large_values(2, 500_000), export.read_checked_page

    async def script(stage, kv):
        async def read_then_commit(*arguments, **options):
            page = await read(*arguments, **options)
            await stage.remote(
                lambda other: other.atomic().put("000", values[b"000"]).put("001", values[b"001"]).commit()
            )
            return page

        monkeypatch.setattr(export, "read_checked_page", read_then_commit)
        stage.limit_bandwidth(1e6)
        await export.export(kv, tmp_path / "backup", print, on_doubt=pytest.fail)
        assert stage.received_bytes() < 1_100_000

    run(script)
    assert read_values(tmp_path / "backup") == values


@pytest.mark.parametrize("bits_per_s", [None, 2e6])
def test_a_restore_leaves_a_node_that_goes_silent_after_one_timeout(bits_per_s, tmp_path):
    values = large_values(300, 10_000)
    transfer_s = 2 * 8 * 3_000_000 / bits_per_s if bits_per_s else 0

    async def script(stage, kv):
        def cut_node_3():
            stage.world.network.blocked[stage.host(3).address, stage.here.address] = 1

        stage.limit_bandwidth(bits_per_s)
        # One timeout of a block, and one of the probe that finds the node down.
        async with asyncio.timeout(15 + 5 + 3 + transfer_s):
            await restore(kv, write_values(tmp_path / "backup", values), cut_node_3)
        assert await stage.read(b"299") == values[b"299"]

    run(script)


def test_a_restore_that_loses_the_quorum_gives_up_and_names_the_node(tmp_path):
    async def script(stage, kv):
        def kill_two_nodes():
            for server in stage.cluster.servers[1:]:
                if server.is_running:
                    server.kill()

        path = write_values(tmp_path / "backup", large_values(100, 20_000))
        with pytest.raises(OutcomeUnknown, match=stage.cluster.servers[0].client_address):
            async with asyncio.timeout(3 * 15 + 10):
                await restore(kv, path, kill_two_nodes)

    run(script)
