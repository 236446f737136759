"""An upgraded node catches up from peers of the previous release, and then lets the upgrade go on."""

import pytest
from harness.waiting import eventually

import paxoskv.sync
from compat.clusters import new_cluster, wait_until_connected
from compat.release import PREVIOUS
from paxoskv.server.monitoring.health import check_stop
from paxoskv.server.monitoring.survey import view_of

KEYS = 3000


@pytest.mark.parametrize("commit", [PREVIOUS])
def test_the_next_node_is_safe_to_stop_once_the_upgraded_one_has_its_keys(release, tmp_path):
    with release.running(new_cluster(tmp_path, "paxos")) as cluster, paxoskv.sync.connect(cluster.endpoints) as kv:
        for node in (1, 2, 3):
            assert cluster.stop(node) == 0
            kv.put_many((f"{node}/{number}", "v") for number in range(KEYS))
            cluster.start(node)
            cluster.wait_ready(node)
            wait_until_connected(cluster)
            eventually(lambda node=node: check_stop(view_of(kv.status()), [node % 3 + 1]).safe)
            assert kv.status()[node - 1]["keys"] >= node * KEYS
