"""Prefetching the records that an entry needs."""

from harness.raft import Cluster

from paxoskv.core import operations
from paxoskv.core.operations import Operation


def test_keys_absent_from_the_stored_key_filter_are_not_loaded() -> None:
    cluster = Cluster()
    cluster.elect(1)
    cluster.run(1, Operation(operations.INCR, b"old", 1, deadline=1e9))
    cluster.settle(1.0)
    cluster.checkpoint(2)
    cluster.crash(2)
    cluster.restart(2)
    engine = cluster.engine(2)
    engine.key_filter.listed([b"old"], True)
    cluster.settle(1.0)
    for key, value, loads in ((b"new", 1, 0), (b"old", 2, 1)):
        assert cluster.run(2, Operation(operations.INCR, key, 1, deadline=1e9)).value == value
        assert engine.records.loads == loads
