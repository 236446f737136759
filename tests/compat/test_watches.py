"""A current watch works on released nodes, and through their upgrade."""

import pytest
from harness.waiting import eventually

import paxoskv.sync
from compat.clusters import new_cluster
from compat.release import PREVIOUS


@pytest.mark.parametrize("commit", [PREVIOUS])
def test_a_watch_outlasts_the_upgrade_of_its_node(release, tmp_path):
    with (
        release.running(new_cluster(tmp_path, "paxos", nodes=1)) as cluster,
        paxoskv.sync.connect(cluster.endpoints, timeout=30) as kv,
    ):
        keys = [b"p/%04d" % number for number in range(2500)]
        kv.put_many(dict.fromkeys(keys, "v"))
        watch = kv.watch(prefix="p/")
        assert [event.key for event in watch.first_state(30)] == keys
        for key, is_released in (keys[0], True), (keys[1], False):
            if not is_released:
                cluster.stop(1)
                cluster.start(1)
                cluster.wait_ready(1)
            kv.delete(key)
            assert watch.next(30) == (key, None, 0)
            eventually(lambda: watch.is_current)
