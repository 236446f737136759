"""The systems that are compared, one file each."""

from typing import Final

from comparison.systems.etcd import Etcd, KeepaliveEtcd, TunedEtcd
from comparison.systems.gryadka import Gryadka
from comparison.systems.paxoskv import (
    CompiledFollowerRaft,
    CompiledLeaderless,
    CompiledRaft,
    CompiledSpread,
    CompiledSpreadRaft,
    SpreadLeaderless,
    SpreadRaft,
    ThreadedLeaderless,
)
from comparison.systems.pysyncobj import PySyncObj
from comparison.systems.redis import Redis
from comparison.systems.zookeeper import ZooKeeper
from paxoskv.tools.compare.modes import Leaderless, Raft
from paxoskv.tools.compare.system import System

ALL: Final[dict[str, type[System]]] = {
    kind.name: kind
    for kind in (
        Leaderless,
        Raft,
        Etcd,
        KeepaliveEtcd,
        TunedEtcd,
        ZooKeeper,
        Gryadka,
        PySyncObj,
        Redis,
        ThreadedLeaderless,
        CompiledLeaderless,
        CompiledRaft,
        SpreadLeaderless,
        CompiledSpread,
        SpreadRaft,
        CompiledSpreadRaft,
        CompiledFollowerRaft,
    )
}
