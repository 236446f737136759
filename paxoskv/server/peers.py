"""A node's peers: handshakes, heartbeats, reachability and joining.

Each node connects to every other node and sends on that connection (`peer_link`). It receives on the connections that
the others open (`peer_listener`). One connection per direction needs no rule about who dials.
"""

import random
from typing import Any

from msgspec.structs import replace

from paxoskv.server.clocks import Clocks
from paxoskv.server.cluster_state import ClusterState
from paxoskv.server.context import NodeContext
from paxoskv.server.driver import Driver
from paxoskv.server.peer_link import PeerLink
from paxoskv.server.peer_listener import PeerListener
from paxoskv.server.peer_registry import PeerRegistry
from paxoskv.storage.contract import Storage
from paxoskv.wire import framing, peer


class Peers:
    """Owns the peer connections and reports their events to the engine. Implements `PeerHost`."""

    def __init__(self, context: NodeContext, storage: Storage, driver: Driver, cluster: ClusterState) -> None:
        config = context.config
        self._context = context
        self._storage = storage
        self._driver = driver
        self._cluster = cluster
        self._first_map = context.cluster_map
        self._majority = len(config.nodes) // 2 + 1
        self._waiting_to_join = storage.membership.joining
        self._hello = peer.PeerHello(
            mode=config.mode,
            cluster=config.cluster,
            epoch=config.epoch,
            node=context.id,
            incarnation=storage.incarnation,
            process_nonce=random.getrandbits(63),
            storage_uuid=storage.uuid,
            commits=storage.boundary(),
            founding=storage.membership.founding,
            nodes=tuple(sorted(config.nodes)),
            key_bytes_max=config.limits.key_bytes_max,
            value_bytes_max=config.limits.value_bytes_max,
            capabilities=cluster.capabilities,
        )
        self.registry = PeerRegistry(self._hello, storage.peers, storage.membership.voters)
        self.clocks = Clocks(context.log)
        self.listener = PeerListener(context, self)
        self.links = {node.id: PeerLink(context, self, node) for node in config.nodes.values() if node.id != context.id}

    def start(self) -> None:
        """Start connecting to all peers."""
        for link in self.links.values():
            self._context.spawn(link.run())
        self._enable_features()

    def close(self) -> None:
        """Close all connections."""
        self.listener.close()
        for link in self.links.values():
            link.close()

    def send_heartbeats(self) -> None:
        """Send this node's current state to every connected peer."""
        membership, cluster = self._storage.membership, self._cluster
        for link in self.links.values():
            heartbeat = peer.Heartbeat(
                commits=self._storage.boundary(),
                votes=not membership.joining,
                founder=membership.founding and not membership.joining,
                wall_ms=self._context.wall_ms(),
                hears_recipient=link.up,
                cluster_id=cluster.id,
                id_vote=cluster.vote,
                features=cluster.features,
            )
            link.send_heartbeat(framing.pack(heartbeat))

    def _enable_features(self) -> None:
        self._cluster.enable_common_features([link.capabilities for link in self.links.values() if link.up])

    # Reachability.

    def is_isolated(self) -> bool:
        """Whether too few peers are connected to finish any operation."""
        return 1 + sum([link.up for link in self.links.values()]) < self._majority

    def missing_voters(self) -> list[int]:
        """List the peers that are unreachable or not known to vote."""
        return [node for node, link in self.links.items() if not (link.up and node in self.registry.voters)]

    def has_quorum(self) -> bool:
        """Whether this node reaches a majority of voters, or follows a leader that it reaches."""
        missing, leader = self.missing_voters(), self._driver.engine.leader_hint
        voters = len(self.links) - len(missing) + (0 if self._storage.membership.joining else 1)
        return voters >= self._majority or (leader in self.links and leader not in missing)

    def refusal(self) -> str:
        """If a peer refuses this node and the rest are no quorum, return the reason and remedy; else nothing."""
        for node, link in self.links.items():
            if link.refusal and not self.has_quorum():
                return f"refused by node {node}: {link.refusal}"
        return ""

    # Joining.

    def join_if_ready(self) -> None:
        """Become a voter once the membership rules allow it."""
        if not self._waiting_to_join:
            return
        # The cluster id is part of the state that a new member must copy; see `cluster.id_agreement`.
        caught_up = self._driver.engine.caught_up and self._cluster.has_stored_id
        if self.registry.may_vote(caught_up, self._context.uptime_s()):
            self._waiting_to_join = False
            self._context.spawn(self._join())

    async def _join(self) -> None:
        founding = self.registry.is_new_cluster
        # A sharded layout is stored before the first vote, so that nothing recomputes it under existing data.
        layout = self._first_map.encode() if self._first_map.replicas else b""
        await self._storage.remember(lambda membership: membership.joined(founding).pin(layout))
        self._driver.engine.joined(founding, self._context.now())
        self._driver.wake()
        self._cluster.wake()
        self.send_heartbeats()
        self._context.log.info("joined", seconds=self._context.uptime_s())

    # PeerHost.

    def hello(self) -> peer.PeerHello:
        """Return this node's current handshake."""
        return replace(self._hello, cluster_id=self._cluster.id, features=self._cluster.features)

    def check_hello(self, hello: peer.PeerHello, expected: int | None = None) -> None:
        """Check a peer's cluster id, features, configuration and disk. Raises ProtocolError."""
        self._cluster.check_peer(hello, hello.cluster_id, hello.features)
        self.registry.check(hello, expected)

    def incarnation_of(self, node: int) -> int:
        """Return a peer's latest known incarnation, or 0."""
        return self.registry.incarnations.get(node, 0)

    def can_skip(self, node: int) -> bool:
        """Paxos can skip a peer while a majority keeps up. A Raft log cannot have gaps."""
        others = sum([link.is_writable for number, link in self.links.items() if number != node])
        return self._context.config.mode == "paxos" and 1 + others >= self._majority

    def on_connected(self, hello: peer.PeerHello) -> None:
        """Record that a peer has accepted this node."""
        self.registry.record_connection(hello)
        self._record_hello(hello)
        if self.links[hello.node].up:
            self.on_reachable(hello.node)
        self.send_heartbeats()
        self._driver.wake()

    def on_accepted(self, hello: peer.PeerHello) -> None:
        """Record that this node has accepted a peer."""
        if not self._context.stopped:
            self._record_hello(hello)
            self.on_data(hello.node)

    def _record_hello(self, hello: peer.PeerHello) -> None:
        is_new_disk, is_new_incarnation = self.registry.record_hello(hello)
        if is_new_disk:
            self._context.spawn(self._storage.remember_peer(hello.node, hello.storage_uuid))
        link = self.links[hello.node]
        if is_new_incarnation:
            link.record_restart(hello.incarnation)
            self._driver.discard_messages(hello.node)
            self.on_reachable(hello.node)
            if not link.up:
                self.on_unreachable(hello.node)
        link.wake()

    def on_reachable(self, node: int) -> None:
        """Tell the engine that a peer is up."""
        self._driver.engine.peer_up(node, self.registry.incarnations[node], self._context.now())
        self._driver.wake()

    def on_unreachable(self, node: int) -> None:
        """Tell the engine that a peer is down."""
        self._driver.engine.peer_lost(node, self._context.now())
        self._driver.wake()

    def on_data(self, node: int) -> None:
        """Reset a peer's failure detector."""
        link = self.links[node]
        if link.silent_checks:
            link.record_activity()

    def on_partial_frame(self, node: int) -> None:
        """Tell the engine that a peer is alive although no message has arrived."""
        self._driver.engine.record_peer_activity(node, self._context.now())
        self._driver.wake()

    def on_heartbeat(self, hello: peer.PeerHello, heartbeat: peer.Heartbeat) -> None:
        """Record a peer's state. Raises ProtocolError if the peer is incompatible."""
        if self._context.stopped:
            return
        node = hello.node
        self._cluster.record_heartbeat(hello, heartbeat)
        self._enable_features()
        self.links[node].record_heartbeat(heartbeat.hears_recipient)
        self.clocks.record_peer_clock(node, heartbeat.wall_ms, self._context.wall_ms())
        if self.registry.record_heartbeat(node, heartbeat.commits, heartbeat.votes, heartbeat.founder):
            self._context.spawn(self._storage.remember(lambda membership: membership.with_voter(node)))

    def on_messages(self, node: int, messages: list[Any]) -> None:
        """Queue a peer's messages for the engine."""
        self._driver.receive(node, messages)
