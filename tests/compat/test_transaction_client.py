"""A current client refuses transactions on a released node, and uses them once that is upgraded."""

import pytest
from harness.waiting import eventually

import paxoskv.sync
from compat.clusters import new_cluster
from compat.release import SECOND


@pytest.mark.parametrize("commit", [SECOND])
def test_transactions_begin_to_work_when_the_node_is_upgraded(release, tmp_path):
    with (
        release.running(new_cluster(tmp_path, "paxos", nodes=1)) as cluster,
        paxoskv.sync.connect(cluster.endpoints, timeout=60) as kv,
    ):
        kv.put("a", "1")
        link, builder = kv._client._router.links[0], kv.atomic().incr("a").incr("b")
        connection = link.connection
        with pytest.raises(paxoskv.Unavailable, match="release without transactions"):
            builder.commit()
        assert (kv.get("a").value, link.connection) == (b"1", connection)
        cluster.stop(1)
        eventually(lambda: link.connection is None)
        cluster.start(1)
        assert [result.value for result in builder.commit()] == [2, 1]
