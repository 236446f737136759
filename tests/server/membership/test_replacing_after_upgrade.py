"""Edits of cluster.toml in clusters that a released version has run, where an edit could change the list at once.

The rules are the same in both modes, so the cases alternate between them.
"""

import asyncio
import sys
from types import SimpleNamespace

import pytest
from compat.clusters import client_process
from compat.release import (
    FIRST,
    SECOND,
    command,
    export_release,  # noqa: F401
)
from harness.members import edit_members, read_keys, settled, until_logged
from harness.waiting import eventually

import paxoskv
from paxoskv.tools.local.launcher import LocalCluster, free_base_port, prepare

# The first step of a member command in the latest release, and all that remains if the command is interrupted.
PIN = """
import asyncio, pathlib, sys
from paxoskv.server import config, first_map
from paxoskv.storage import datafile, sqlite

async def pin(file, node):
    data = file.node(node).data
    storage = await sqlite.SqliteStorage.open(data, datafile.read_identity(data / datafile.FILE))
    await storage.remember(lambda membership: membership.pin(first_map.first_map(file, membership).encode()))
    await storage.close()

asyncio.run(pin(config.load(pathlib.Path(sys.argv[1])), int(sys.argv[2])))
"""


@pytest.fixture
def release(export_release, request):  # noqa: F811
    return export_release(getattr(request, "param", SECOND))


@pytest.fixture
def cluster(tmp_path, mode, request):
    cluster = LocalCluster(prepare(tmp_path, getattr(request, "param", 3), free_base_port(9), mode))
    yield cluster
    cluster.stop_all()


def start_released(release, cluster, *nodes):
    for node in nodes:
        release.start_node(cluster, node)
    for node in nodes:
        cluster.wait_ready(node)


def evaluate(release, endpoints, expression):
    """Use the release's own client, because the current one refuses its nodes."""
    with client_process(SimpleNamespace(endpoints=endpoints), release.environment) as client:
        return client(expression)


def write_keys(release, endpoints, count=200):
    assert evaluate(release, endpoints, f"len([kv.put(b'kept/%d' % n, b'%d' % n) for n in range({count})])") == count
    return {b"kept/%d" % n: b"%d" % n for n in range(count)}


@pytest.fixture
def expected(release, cluster):
    """Write keys with the release, and stop it once every node has the cluster id."""
    with release.running(cluster):
        return write_keys(release, cluster.endpoints)


def interrupt_member_command(release, cluster, node):
    release.run([sys.executable, "-c", PIN, str(cluster.config.path), str(node)])


async def check_members(cluster, expected, without):
    """Require the members of the file, and all keys after stopping the nodes in `without`."""
    async with paxoskv.connect(cluster.endpoints) as kv:
        found = await settled(kv, *sorted(cluster.config.nodes))
        assert [member.id for member in found.members] == sorted(cluster.config.nodes)
        for node in without:
            cluster.kill(node)
        assert await read_keys(kv) == expected
        return found


@pytest.mark.parametrize("mode", ["paxos"])
async def test_a_dead_node_is_replaced_by_an_edit_after_an_interrupted_member_command(release, cluster, expected):
    interrupt_member_command(release, cluster, 1)
    edit_members(cluster, replacing=[3])
    cluster.start_all()
    await check_members(cluster, expected, without=[2])


@pytest.mark.parametrize(
    ("mode", "edit"), [("paxos", {"adding": 1}), ("raft", {"replacing": [3]})], ids=["paxos-add", "raft-replace"]
)
async def test_directories_that_the_release_has_stranded_come_back(release, cluster, expected, edit):
    interrupt_member_command(release, cluster, 1)
    edit_members(cluster, **edit)
    start_released(release, cluster, *cluster.config.nodes)
    await until_logged(cluster, 2, "give both the same")
    cluster.stop_all()
    cluster.start_all()
    # From node 1, or from node 3 if that has already restarted with node 1's list.
    await until_logged(cluster, 2, "has supplied the cluster's node list")
    await check_members(cluster, expected, without=[2])


@pytest.mark.parametrize(("mode", "release"), [("raft", FIRST)], indirect=["release"])
async def test_a_dead_node_is_replaced_in_the_restart_that_upgrades(release, cluster, expected):
    edit_members(cluster, replacing=[3])
    cluster.start_all()
    await check_members(cluster, expected, without=[1])


@pytest.mark.parametrize("cluster", [5], indirect=True)
@pytest.mark.parametrize(("mode", "is_pinned"), [("raft", False), ("paxos", True)], ids=["unpinned", "pinned"])
async def test_a_node_that_missed_a_change_by_restart_follows_it(release, cluster, expected, is_pinned):
    if is_pinned:
        interrupt_member_command(release, cluster, 1)
    edit_members(cluster, replacing=[5])
    start_released(release, cluster, 2, 3, 4, 6)
    await asyncio.to_thread(release.run, command("wait_until_ready", *cluster.endpoints[1:]))
    expected = write_keys(release, cluster.endpoints[1:], 2 * len(expected))
    cluster.stop_all()
    cluster.start_all()
    assert (await check_members(cluster, expected, without=[2, 3])).epoch == 0


@pytest.mark.parametrize("mode", ["paxos"])
async def test_a_node_that_was_copying_finishes_before_the_next_edit_is_applied(release, cluster, expected):
    edit_members(cluster, replacing=[3])
    start_released(release, cluster, 1, 4)  # One voter is no quorum to copy from.
    has_voter = "[node['peers']['1']['votes'] for node in kv.status() if node.get('node') == 4] == [True]"
    eventually(lambda: evaluate(release, cluster.endpoints[2:], has_voter) is True)
    cluster.stop_all()
    edit_members(cluster, adding=1)
    cluster.start_all()
    await until_logged(cluster, 4, "event=joined")
    await check_members(cluster, expected, without=[1])
