"""The systems that are compared, one file each."""

from typing import Final

from comparison.systems.etcd import Etcd, KeepaliveEtcd, LeaderEtcd, PythonEtcd, TunedEtcd
from comparison.systems.gryadka import Gryadka
from comparison.systems.paxoskv import (
    CompiledFollowerRaft,
    CompiledGateway,
    CompiledLeaderless,
    CompiledRaft,
    CompiledSpread,
    CompiledSpreadRaft,
    SpreadLeaderless,
    SpreadRaft,
    ThreadedLeaderless,
)
from comparison.systems.pysyncobj import PySyncObj
from comparison.systems.redis import PythonRedis, Redis
from comparison.systems.zookeeper import ZooKeeper
from paxoskv.tools.compare.modes import Leaderless, Raft
from paxoskv.tools.compare.system import System

ELECTION_TIMEOUTS_MS: Final = (50, 100, 200, 400, 1000)
RAFT_BY_TIMEOUT: Final = {
    ms: CompiledRaft
    if ms / 1000 == CompiledRaft.election_s[0]
    else CompiledRaft.with_election_timeout(ms / 1000, f"raft-{ms}ms-compiled", f"Raft mode, {ms:,} ms, compiled")
    for ms in ELECTION_TIMEOUTS_MS
}
ETCD_BY_TIMEOUT: Final = {ms: TunedEtcd.with_election_timeout(ms / 1000) for ms in ELECTION_TIMEOUTS_MS}
_KINDS: Final[tuple[type[System], ...]] = (
    Leaderless,
    Raft,
    Etcd,
    LeaderEtcd,
    PythonEtcd,
    KeepaliveEtcd,
    TunedEtcd,
    ZooKeeper,
    Gryadka,
    PySyncObj,
    Redis,
    PythonRedis,
    ThreadedLeaderless,
    CompiledLeaderless,
    CompiledRaft,
    SpreadLeaderless,
    CompiledSpread,
    SpreadRaft,
    CompiledSpreadRaft,
    CompiledFollowerRaft,
    CompiledGateway,
    *RAFT_BY_TIMEOUT.values(),
    *ETCD_BY_TIMEOUT.values(),
)
ALL: Final = {kind.name: kind for kind in _KINDS}
