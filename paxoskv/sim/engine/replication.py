"""Healthy runs, in which every replica must have every acknowledged write within a second.

A write needs only a majority, so a replica that misses writes changes no answer, and under faults it may lag for any
time. These runs therefore have no faults. They have no anti-entropy either, which would hide a missed repair. One node
is distant, so that its replies arrive after the others have chosen a write.
"""

from dataclasses import replace
from typing import Final

from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.cluster.quorum import majority
from paxoskv.core.limits import Capacity
from paxoskv.core.slots import key_slot
from paxoskv.sim.engine.members import Members
from paxoskv.sim.engine.mode import Mode
from paxoskv.sim.engine.network import Network
from paxoskv.sim.engine.parameters import Configuration, Wire
from paxoskv.sim.engine.timeline import Timeline

DELAY_S_MAX: Final = 1.0
_SAMPLE_S: Final = 0.1
# Several rounds of tombstone collection.
_RUN_S: Final = 3.0


def make_healthy(drawn: Configuration, nodes: int | None = None) -> Configuration:
    """Remove the faults and the limits that drop work, and make one node distant. `nodes` fixes their number."""
    rng, usual = drawn.new_rng("healthy"), Capacity()
    nodes = nodes or rng.choice((3, 4, 5, 5, 5))
    clients, operations = rng.choice((2, 4, 8)), (drawn.operations + 1) // 2
    is_paxos = drawn.mode == "paxos"
    return replace(
        drawn,
        nodes=nodes,
        operations=operations,
        replicas=rng.choice((0, 3, 3, 3)) if is_paxos and nodes > 3 else 0,
        distant_s=rng.choice((0.005, 0.02, 0.04)),
        faults=(),
        wire=Wire(0.0002, rng.choice((0.0003, 0.002)), 0.0, 1.0, 0.0, 0.0, in_order=True),
        slow_s_max=0.0,
        commit_s_min=0.0002,
        commit_s_max=rng.choice((0.0003, 0.005)),
        timeout_s_min=10.0,
        timeout_s_max=10.0,
        election_s=0.0 if is_paxos else 0.4,
        log_bytes=0 if is_paxos else usual.log_bytes,
        append_bytes=0 if is_paxos else usual.flow.append_bytes,
        window_messages=0 if is_paxos else usual.flow.window_messages,
        in_flight=usual.operations,
        backlog_bytes=usual.backlog_bytes,
        parked_messages=usual.parked_messages,
        repairs=usual.repairs,
        unapplied_bytes=usual.unapplied_bytes,
        take_over=float(rng.random() < 0.9) if is_paxos else 0.0,
        # A later write or a read would repair a key, so most keys are idle while their tombstones are collected.
        workload=rng.choice(("churn", "churn", "mixed")),
        expiring=0.0,
        keys=rng.choice((3, 30, 100, 100)),
        hot=0.0,
        reads=0.1,
        scanners=0,
        clients=clients,
        think_s=_RUN_S * clients / operations,
        sweeps=True,
        sweep_pace=0.03,
        cache_bytes=rng.choice((4000, 1 << 28, 1 << 28)),
        journal_bytes=20_000,
        tombstones=1,
    )


def most_shared_node(cluster_map: ClusterMap) -> int:
    """Return the node that is in most replica sets. Collection in one set gives it floors that the others lack."""
    return max(cluster_map.ids, key=lambda node: (sum([node in each for each in cluster_map.replica_sets()]), node))


class ReplicationCheck:
    """Samples what a majority of each key's replicas has, and requires the others to have that a little later."""

    def __init__(
        self, timeline: Timeline, members: Members, configuration: Configuration, mode: Mode, keys: list[bytes]
    ) -> None:
        self._timeline = timeline
        self._members = members
        self._configuration = configuration
        self._mode = mode
        self._replicas = {key: members.cluster_map.range_of(key_slot(key)).nodes for key in keys}
        self._sampled = dict.fromkeys(keys, 0)
        self._is_running = False

    def start(self, network: Network) -> None:
        """In a healthy run, slow down the links of the node that is in most replica sets, and begin to sample."""
        configuration, cluster_map = self._configuration, self._members.cluster_map
        if not configuration.distant_s:
            return
        distant = most_shared_node(cluster_map)
        for node in set(cluster_map.ids) - {distant}:
            network.link(node, distant).slow_s = network.link(distant, node).slow_s = configuration.distant_s
        self._is_running = not configuration.wire.loss  # An override may have added loss, which is a fault.
        self._sample()

    def finish(self) -> None:
        """Check the last writes, before the reads of the liveness checks can repair them."""
        if self._is_running:
            self._sample()
            self._is_running = False
            self._timeline.run(self._timeline.now + DELAY_S_MAX)

    def _sample(self) -> None:
        if not self._is_running:
            return
        for key, nodes in self._replicas.items():
            reached = sorted([self._progress(node, key) for node in nodes])[-majority(nodes)]
            if reached > self._sampled[key]:
                self._sampled[key] = reached
                self._timeline.after(DELAY_S_MAX - _SAMPLE_S, self._require, key, reached)
        self._timeline.after(_SAMPLE_S, self._sample)

    def _require(self, key: bytes, reached: int) -> None:
        for node in self._replicas[key]:
            assert self._progress(node, key) >= reached, (
                f"without faults, node {node} lacks a write of {key!r} that a majority has had for about a second"
            )

    def _progress(self, node: int, key: bytes) -> int:
        replica = self._members.present[node]
        return 0 if replica.engine is None else self._mode.progress(replica.engine, replica.disk.records.get(key), key)
