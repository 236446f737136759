"""The first start on a released directory removes its journal, also after the node has gone back to that release."""

import pytest
from harness.waiting import eventually

import paxoskv.sync
from compat.release import MODES, SEVENTH, SIXTH, unpack_data
from compat.test_data import assert_contents, cluster_on_free_ports
from paxoskv.core.cluster.membership import Identity
from paxoskv.storage.sqlite import SqliteStorage
from paxoskv.tools.local.launcher import LocalCluster, free_base_port, prepare

REMOVING = "removing the old journal"


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("commit", [SIXTH, SEVENTH])
async def test_the_journal_of_a_released_directory_is_gone_after_one_start(tmp_path, commit, mode):
    async def read_journal():
        storage = await SqliteStorage.open(tmp_path / "node-1", Identity(expected["cluster"], 1, mode, (1, 2, 3)))
        try:
            return storage.has_old_journal, {row async for rows in storage.replay() for row in rows}
        finally:
            await storage.close()

    expected = unpack_data(mode, "locked", tmp_path, commit)
    is_old, old_rows = await read_journal()
    assert is_old
    cluster = cluster_on_free_ports(tmp_path)
    try:
        cluster.start(1)
        eventually(lambda: REMOVING in (tmp_path / "node-1.log").read_text())
        cluster.start(3)
        cluster.wait_ready(1)
        cluster.kill(1)
        is_old, rows = await read_journal()
        assert not is_old
        assert old_rows.isdisjoint(rows)
        # Node 3 is stale, so every correct answer has to come from node 1's checkpoint.
        cluster.start(1)
        with paxoskv.sync.connect(cluster.endpoints[::2], timeout=60, discover=False) as kv:
            assert_contents(kv, expected)
    finally:
        cluster.stop_all()


@pytest.mark.parametrize(("commit", "mode"), [(SEVENTH, "paxos"), (SEVENTH, "raft")])
def test_a_node_can_go_back_and_then_removes_what_that_release_has_journaled(release, mode, tmp_path):
    cluster = LocalCluster(prepare(tmp_path, 2, free_base_port(2), mode))
    current, earlier = cluster.start, lambda node: release.start_node(cluster, node)
    starts = [(earlier, 0), (current, 1), (earlier, 1), (current, 2), (current, 2)]
    try:
        earlier(2)  # It keeps the new features off, which would prevent the way back.
        for count, (start, removals) in enumerate(starts, 1):
            start(1)
            cluster.wait_ready(1)
            with paxoskv.sync.connect(cluster.endpoints, timeout=30) as kv:
                assert kv.incr("starts").value == count
            cluster.kill(1)
            assert (tmp_path / "node-1.log").read_text().count(REMOVING) == removals
    finally:
        cluster.stop_all()
