"""A cluster that purges its tombstones, and operations on one key."""

from functools import partial

from harness.raft import Cluster

from paxoskv.core import operations
from paxoskv.core.limits import Capacity
from paxoskv.core.operations import Operation
from paxoskv.raft.context import Timing
from paxoskv.raft.engine import RaftEngine

KEY = b"k"


def put(value: bytes, condition: int | None = None, key: bytes = KEY) -> Operation:
    return Operation(operations.PUT, key, value, condition, deadline=1e9)


def delete(condition: int | None = None, key: bytes = KEY) -> Operation:
    return Operation(operations.DELETE, key, None, condition, deadline=1e9)


def get(key: bytes = KEY) -> Operation:
    return Operation(operations.GET, key, deadline=1e9)


def purging(nodes: int = 3, log_bytes: int = 0, timer_wheel_bytes: int = 1 << 20) -> Cluster:
    """Create a cluster led by node 1 in which any lagging follower needs a snapshot."""
    build = partial(RaftEngine, sweeps=True, capacity=Capacity(timer_wheel_bytes=timer_wheel_bytes))
    cluster = Cluster(nodes, log_bytes=log_bytes, timing=Timing(purge_s=0.1), build=build)
    if nodes > 1:
        cluster.elect(1)
    else:
        cluster.settle(until=lambda: bool(cluster.leader()))
    return cluster


def idle_with_checkpoints(cluster: Cluster, rounds: int = 6) -> None:
    """Let the cluster idle and run the checkpoints that nodes request."""
    for _ in range(rounds):
        cluster.settle(0.3)
        for number in cluster.up:
            if cluster.engine(number).wants_checkpoint:
                cluster.checkpoint(number)
