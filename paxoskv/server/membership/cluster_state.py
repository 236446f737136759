"""Durable cluster-wide state outside the engine: the cluster id and the enabled features.

Both spread through heartbeats and never revert. The id needs a majority (`core.cluster.id_agreement`). A feature is
enabled once a node is connected to all members and all support it. From then on, a release without that feature is
refused by its peers, is not admitted, and does not start on this data directory.
"""

import asyncio
import contextlib
from collections.abc import Callable, Collection, Sequence
from typing import Final

import msgspec

from paxoskv.core.cluster.id_agreement import IdAgreement, Vote
from paxoskv.core.errors import BadRequest, StorageError
from paxoskv.core.features import BASELINE, LOGIN, OLDEST_PEER_FEATURE
from paxoskv.server.context import NodeContext
from paxoskv.storage.contract import Storage
from paxoskv.storage.directory import datafile
from paxoskv.storage.errors import PROBABLY_A_BUG
from paxoskv.wire import peer, peer_refusal
from paxoskv.wire.members import Candidate
from paxoskv.wire.peer_refusal import Incompatible

# Names in the storage metadata.
_ID: Final = "cluster_id"
_VOTE: Final = "cluster_id_vote"
_FEATURES: Final = "features"

# Time without progress before a node starts a higher ballot. It doubles, so that slow disks can finish a ballot.
_RETRY_S_MIN: Final = 0.5
_RETRY_S_MAX: Final = 8.0


async def enable_founding_features(storage: Storage) -> None:
    """Enable the features that every possible peer supports, on a node that may be founding a cluster.

    The others must wait for its peers: they may run an earlier release, or be a half-upgraded cluster.
    """
    if storage.membership.joining and storage.membership.file_epoch == 1 and _FEATURES not in storage.metadata:
        await storage.save_metadata({_FEATURES: " ".join(sorted(BASELINE))})


async def store_cluster_state(storage: Storage, cluster_id: str, features: Collection[str]) -> None:
    """Give a new member the state of the cluster that admitted it."""
    await storage.save_metadata({_ID: cluster_id, _FEATURES: " ".join(sorted(features))})


def stored_cluster_id(storage: Storage) -> str:
    """Return the id of the node's cluster, or "" if the node has not stored one yet."""
    return storage.metadata.get(_ID, "")


class ClusterState:
    """One node's copy of the state. `on_change` is called when there is news for peers or clients."""

    def __init__(self, context: NodeContext, storage: Storage, on_change: Callable[[], None]) -> None:
        """Raises StorageError if the stored state is damaged or needs a newer release."""
        self.id = stored_cluster_id(storage)
        """Empty until known. A chosen id is durable on a majority, so it is usable before this node has stored it."""
        self.capabilities = peer.CAPABILITIES
        self._context = context
        self._storage = storage
        self._on_change = on_change
        self._agreed_features = set(self.features)
        self._peer_features: dict[int, Collection[str]] = {}
        self._wakeup = asyncio.Event()
        self._storing = asyncio.Lock()
        if unsupported := self._unsupported_by(self.capabilities):
            raise StorageError(
                f"{context.data_path} belongs to a cluster that uses features which this release does not support "
                f"({', '.join(sorted(unsupported))}); upgrade paxoskv on this node"
            )
        try:
            vote = msgspec.json.decode(storage.metadata.get(_VOTE, "[]"), type=Vote)
        except msgspec.DecodeError as error:
            problem = f"is damaged ({_VOTE}: {error})"
            raise datafile.refusal(context.data_path / datafile.FILE, problem, PROBABLY_A_BUG) from error
        candidate = context.machine.rng.randbytes(16).hex()
        self._agreement = IdAgreement(context.id, len(storage.membership.nodes), vote, candidate)

    @property
    def features(self) -> tuple[str, ...]:
        """The durably enabled features. Check here before using a new message or record format."""
        return tuple(self._storage.metadata.get(_FEATURES, "").split())

    @property
    def vote(self) -> Vote:
        """This node's durable vote on the id."""
        return self._agreement.vote

    @property
    def has_stored_id(self) -> bool:
        """Whether the id is on this node's disk."""
        return _ID in self._storage.metadata

    def awaits(self, feature: str) -> bool:
        """Whether a feature is off only until it is stored, or until this new node has met its cluster."""
        is_new = self._storage.membership.joining and not self.id
        return (is_new or feature in self._agreed_features) and feature not in self.features

    def check_peer(self, hello: peer.PeerHello, cluster_id: str, features: Collection[str]) -> None:
        """Raise ProtocolError unless a peer that reports this id and these enabled features is compatible."""
        own = self._context.id
        if cluster_id and self.id and cluster_id != self.id:
            raise Incompatible(
                f"node {hello.node} has cluster id {cluster_id} and node {own} has {self.id}, so they belong to "
                "different clusters; check the addresses and data directories in cluster.toml",
                peer_refusal.OTHER_CLUSTER,
            )
        # Once a feature is on that the peer lacks, the cluster's upgrade is over, and only the peer needs one.
        for node, capabilities in ((hello.node, hello.capabilities), (own, self.capabilities)):
            if missing := self._unsupported_by(capabilities, features):
                current = self._context.cluster_map
                # Its handshake ends here, so a removed node would never learn of its removal.
                is_removed = current.epoch and node <= current.last_id and node not in current.ids
                remedy = "it was removed from the cluster, so stop" if is_removed else "upgrade paxoskv on"
                raise Incompatible(
                    f"the cluster uses the feature {min(missing)}, which node {node} does not support; "
                    f"{remedy} node {node}",
                    peer_refusal.REMOVED if is_removed else peer_refusal.OLD_RELEASE,
                    node,
                )
        peer.check_release(hello)

    def check_candidate(self, candidate: Candidate) -> None:
        """Raise BadRequest if a node could not start as a member. Once admitted, it would count in quorums."""
        if missing := self._unsupported_by(candidate.capabilities, [OLDEST_PEER_FEATURE]):
            raise BadRequest(
                f"the cluster needs the feature {min(missing)}, which the node at {candidate.peer} does not support; "
                "upgrade paxoskv on that node"
            )

    def _unsupported_by(self, capabilities: Collection[str], reported: Collection[str] = ()) -> set[str]:
        return self._agreed_features.union(reported).difference(capabilities, [LOGIN])

    def record_heartbeat(self, hello: peer.PeerHello, heartbeat: peer.Heartbeat) -> None:
        """Learn from a peer. Unlike a handshake, a heartbeat proves that the peer has accepted this node."""
        self.check_peer(hello, heartbeat.cluster_id, heartbeat.features)
        self._agreed_features.update(heartbeat.features)
        self._peer_features[hello.node] = heartbeat.features
        self._agreement.record_vote(hello.node, Vote(*heartbeat.id_vote))
        self._learn_id(heartbeat.cluster_id or self._agreement.chosen())
        self.wake()

    def enable_common_features(self, peer_capabilities: Sequence[Collection[str]]) -> None:
        """Start enabling what this node and these peers support. They must include all other members."""
        self._agreed_features.update(set(self.capabilities).intersection(*peer_capabilities))
        self.wake()

    def enable(self, feature: str) -> None:
        """Start enabling a feature that all members are known to support."""
        self._agreed_features.add(feature)
        self.wake()

    def members_without(self, feature: str) -> set[int]:
        """Return the members that are not known to have stored a feature."""
        stored = {**self._peer_features, self._context.id: self.features}
        return {node for node in self._context.cluster_map.ids if feature not in stored.get(node, ())}

    def wake(self) -> None:
        """Make `run` check whether there is something to vote on or to store."""
        self._wakeup.set()

    async def run(self) -> None:
        """Agree on the id, then store it and every newly enabled feature."""
        await self._agree_on_id()
        while True:
            self._wakeup.clear()
            await self.store()
            await self._wakeup.wait()

    async def store(self) -> None:
        """Make the features durable, and the id if it is known."""
        async with self._storing:
            state = ({_ID: self.id} if self.id else {}) | {_FEATURES: " ".join(sorted(self._agreed_features))}
            if any(self._storage.metadata.get(name) != value for name, value in state.items()):
                await self._storage.save_metadata(state)
                self._context.log.info("cluster state stored", **state)
                self._on_change()

    async def _agree_on_id(self) -> None:
        context, agreement = self._context, self._agreement
        retry_s = _RETRY_S_MIN
        retry_at = context.now() + retry_s
        self._learn_id(agreement.chosen())
        while not self.id:
            self._wakeup.clear()
            timed_out = context.now() >= retry_at
            vote = agreement.next_vote(timed_out)
            if self._storage.membership.joining or vote == agreement.vote:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(_RETRY_S_MIN):
                        await self._wakeup.wait()
                continue
            await self._storage.save_metadata({_VOTE: msgspec.json.encode(vote).decode()})
            agreement.record_vote(context.id, vote)
            self._on_change()
            self._learn_id(agreement.chosen())
            if timed_out:
                retry_s = min(2 * retry_s, _RETRY_S_MAX)
            retry_at = context.now() + retry_s * context.machine.rng.uniform(1, 2)

    def _learn_id(self, cluster_id: str) -> None:
        if cluster_id and not self.id:
            self.id = cluster_id
            self._on_change()
