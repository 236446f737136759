"""The engines that a node can run, by the mode in cluster.toml."""

import random
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from paxoskv.core.cluster.reconfiguration import ClusterEngine
from paxoskv.paxos.engine import PaxosEngine
from paxoskv.paxos.records import Record as PaxosRecord
from paxoskv.raft.context import Timing
from paxoskv.raft.engine import RaftEngine
from paxoskv.raft.records import Record as RaftRecord
from paxoskv.server.config import ClusterConfig, Options
from paxoskv.server.membership.first_map import first_map
from paxoskv.storage.contract import Storage
from paxoskv.wire import paxos, peer, raft
from paxoskv.wire.net.machine import current_machine

# Four bytes, twice that after the Bloom filter has grown, and four more during a rebuild.
_FILTER_BYTES_PER_KEY: Final = 12


@dataclass(frozen=True, slots=True)
class Mode:
    """An engine and its message codec."""

    codec: peer.Codec[Any]
    build: Callable[[ClusterConfig, int, Options, Storage], ClusterEngine[Any]]
    record_type: type
    """The class of the records in its cache."""
    own_bytes: int
    """Measured memory use outside the record cache, with small values (docs/guides/tune.md)."""

    def memory_needed(self, cache_bytes: int, keys: int) -> int:
        """Estimate a node's peak memory use with a full cache and small values. `bench.memory` checks this.

        The cache's hash tables grow to several times their minimum size as keys come and go, and exist twice while
        they are resized.
        """
        return cache_bytes * 7 // 4 + _FILTER_BYTES_PER_KEY * keys + self.own_bytes

    def cache_within(self, memory_bytes: int) -> int:
        """Return the largest cache with which a node without keys needs no more than this. May be negative."""
        return (memory_bytes - self.own_bytes) * 4 // 7


def _seeded_rng() -> random.Random:
    return random.Random(current_machine().rng.getrandbits(128))


def _paxos(config: ClusterConfig, number: int, options: Options, storage: Storage) -> ClusterEngine[Any]:
    engine = PaxosEngine(
        number,
        storage.incarnation,
        first_map(config, storage.membership),
        _seeded_rng(),
        cache_bytes=options.cache_bytes,
        value_bytes_max=config.limits.value_bytes_max,
        capacity=options.capacity,
        stored=storage.record_count,
        sweeps=True,
        joining=storage.membership.joining,
    )
    engine.bootstrap.may_copy = storage.membership.joins_by_copy
    return engine


def _raft(config: ClusterConfig, number: int, options: Options, storage: Storage) -> ClusterEngine[Any]:
    options.check_against(config)
    engine = RaftEngine(
        number,
        storage.incarnation,
        first_map(config, storage.membership),
        _seeded_rng(),
        cache_bytes=options.cache_bytes,
        value_bytes_max=config.limits.value_bytes_max,
        capacity=options.capacity,
        timing=None if config.election_s is None else Timing.for_election_timeout(config.election_s),
        lease_reads=options.lease_reads,
        stored=storage.record_count,
        sweeps=True,
        joining=storage.membership.joining,
    )
    engine.follower.may_copy = storage.membership.joins_by_copy
    return engine


MODES: Final[Mapping[str, Mode]] = {
    "paxos": Mode(paxos.CODEC, _paxos, PaxosRecord, own_bytes=96 * 1024 * 1024),
    # Includes the log and the entries that a lagging follower has not applied.
    "raft": Mode(raft.CODEC, _raft, RaftRecord, own_bytes=352 * 1024 * 1024),
}
