"""Tombstone garbage collection (protocol.md section 6).

A tombstone must stay while any replica has an older value. The key's home confirms that every replica has it on disk,
waits for a grace period, and tells them to drop it. It drops its own copy last, so after a failure its next sweep
starts over. An unreachable replica only delays collection.

A tombstone's writer also runs the confirmation, in case the home missed the delete. Only the home orders the drop: with
two collectors, neither would be sure to hold the last copy.
"""

from collections.abc import Callable
from typing import Final

from paxoskv.core.cluster.quorum import ReplicaSet
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos.acceptor import Acceptor
from paxoskv.paxos.component import Component
from paxoskv.paxos.context import Context
from paxoskv.paxos.messages import GcReply, GcRequest, Versions
from paxoskv.paxos.propose.proposer import Proposer

_KEYS_MAX: Final = 2048
"""Tombstones per round. Dropping this many takes a few milliseconds."""
_KEY_BYTES_MAX: Final = 256 * 1024
_AGREED_MAX: Final = 32
_OFFERS_MAX: Final = 8192
_TIMEOUT_S: Final = 1.0
# New keys start above the floor, so a key that has used most of its rounds is never collected.
_ROUND_MAX: Final = ballots.ROUND_MAX // 2
# A checkpoint also writes all other dirty records, which may be short-lived. It is delayed by one interval per _OTHERS
# of them, up to _WAITS_MAX intervals.
_OTHERS: Final = 8192
_WAITS_MAX: Final = 6


class _Round:
    """A request to all replicas to confirm, or to drop, a set of tombstones."""

    __slots__ = ("exceptions", "group", "is_home", "message", "missing", "too_recent", "wake")

    def __init__(self, message: GcRequest, group: ReplicaSet, is_home: bool, wake: float) -> None:
        self.message = message
        self.group = group
        self.is_home = is_home
        """This node is the home of all the keys. Otherwise it is the home of none, and only confirms."""
        self.missing = set(group.nodes)
        """Replicas that have not replied."""
        self.exceptions: set[int] = set()
        self.too_recent: set[int] = set()
        self.wake = wake

    def rest(self) -> tuple[tuple[bytes, ...], tuple[int, ...]]:
        """Return the keys and versions that no replica has objected to."""
        asked = self.message
        excluded = self.exceptions | self.too_recent
        left = [index for index in range(len(asked.keys)) if index not in excluded]
        return tuple([asked.keys[index] for index in left]), tuple([asked.versions[index] for index in left])


class TombstoneCollector(Component):
    """Runs collection rounds, one at a time."""

    def __init__(
        self,
        context: Context,
        acceptor: Acceptor,
        own: Callable[[GcRequest], None],
        proposer: Proposer,
    ) -> None:
        """`own` sends to the local acceptor. `proposer` proposes a tombstone again for replicas that lack it."""
        self._context = context
        self._acceptor = acceptor
        self._own = own
        self._proposer = proposer
        self._offers: dict[bytes, int] = {}
        self._round: _Round | None = None
        self._agreed: list[_Round] = []
        """Confirmed rounds in their grace period."""
        self._checkpoint_at = 0.0
        self.wants_checkpoint = False

    def offer(self, key: bytes, version: int) -> None:
        """Add a candidate for collection."""
        if ballots.round_of(ballots.ballot_of(version)) > _ROUND_MAX:
            return
        if len(self._offers) < _OFFERS_MAX or key in self._offers:
            self._offers[key] = version

    @property
    def _offers_min(self) -> int:
        # Once there is a floor, a retried first write can have an unknown outcome (B6). A few tombstones are cheaper.
        return 1 if self._context.floor_ballot else max(1, self._context.capacity.tombstones)

    def tick(self) -> None:
        """Time out the current round, or start one if there is work and all replicas are reachable."""
        context = self._context
        self._check_checkpoint_due()
        if self._round is not None and self._round.wake <= context.now:
            self._round = None
        if self._round is not None:
            return
        if self._agreed:
            if self._agreed[0].wake <= context.now:
                agreed = self._agreed.pop(0)
                self._ask(agreed.group, True, True, *agreed.rest())
                return
            context.wake_by(self._agreed[0].wake)
        if len(self._agreed) >= _AGREED_MAX or context.joining or len(self._offers) < self._offers_min:
            return
        placement = context.placement
        first = next(iter(self._offers))
        group = placement.replicas(first)
        is_home = placement.home(first) == context.node
        keys = []
        size = 0
        for key in self._offers:
            if placement.replicas(key) is group and (placement.home(key) == context.node) == is_home:
                keys.append(key)
                size += len(key)
                if len(keys) == _KEYS_MAX or size > _KEY_BYTES_MAX:
                    break
        versions = [self._offers.pop(key) for key in keys]
        # During a move, a page in flight could restore the value that a dropped tombstone had replaced (M7).
        if not group.is_joint and all([node == context.node or node in context.up for node in group.nodes]):
            self._ask(group, is_home, False, tuple(keys), tuple(versions))

    def _ask(
        self, group: ReplicaSet, is_home: bool, drop: bool, keys: tuple[bytes, ...], versions: tuple[int, ...]
    ) -> None:
        context = self._context
        message = GcRequest(context.next_batch(), drop, keys, versions, context.epoch)
        self._round = _Round(message, group, is_home, context.now + context.timeout(_TIMEOUT_S))
        for node in group.nodes:
            if node != context.node:
                context.send(node, message)
        if not drop:
            self._announce_floor(group, max(versions))
        if not drop or len(group.nodes) == 1:
            self._own(message)

    def _announce_floor(self, group: ReplicaSet, floor: int) -> None:
        """Tell the other nodes to prepare new keys above the coming floor, which covers all of a replica's slots."""
        for node in self._context.placement.map.ids:
            if node not in group.nodes:
                self._context.send(node, Versions(0, (), floor))

    def on_gc_reply(self, sender: int, message: GcReply) -> None:
        """Handle a replica's reply."""
        current = self._round
        if current is None or message.number != current.message.number or sender not in current.missing:
            return
        current.missing.discard(sender)
        asked = current.message
        if asked.drop and sender == self._context.node:
            self._round = None
            self.tick()
            return
        current.exceptions.update(message.exceptions)
        current.too_recent.update(message.too_recent)
        keys, versions = current.rest()
        if asked.drop:
            if current.missing != {self._context.node}:
                return
            # All peers have dropped them durably, except for keys that they have promised since.
            if keys:
                self._own(GcRequest(asked.number, True, keys, versions, asked.epoch))
            else:
                self._round = None
                self.tick()
        elif not current.missing:
            self._round = None
            for index in sorted(current.exceptions):
                if index < len(asked.keys):
                    self._proposer.renew(asked.keys[index], asked.versions[index])
            if keys and current.is_home:
                self._agreed.append(current)
                current.wake = self._context.now + self._context.timing.forget_s
            self.tick()

    def _check_checkpoint_due(self) -> None:
        """Request a checkpoint if tombstones need one to enter or leave storage. An idle node takes none itself."""
        acceptor = self._acceptor
        if acceptor.store.dropped or acceptor.store.tombstones >= self._offers_min:
            waits = min(1 + max(len(acceptor.records.dirty) - acceptor.store.dropped, 0) // _OTHERS, _WAITS_MAX)
            due = self._checkpoint_at + waits * self._context.timing.checkpoint_s
            self.wants_checkpoint = due <= self._context.now
            if not self.wants_checkpoint:
                self._context.wake_by(due)

    def checkpoint_begins(self) -> None:
        """Reset the counts that this checkpoint covers."""
        self._acceptor.store.checkpoint_begins()
        self._checkpoint_at = self._context.now
        self.wants_checkpoint = False

    def peer_lost(self, peer: int) -> None:
        """Cancel all rounds. The next sweep finds the remaining tombstones."""
        self._round, self._agreed = None, []

    def map_changed(self) -> None:
        """Cancel all rounds and candidates after a change of map (M3)."""
        self._round, self._agreed, self._offers = None, [], {}

    @property
    def is_busy(self) -> bool:
        """Whether a round is in flight or in its grace period."""
        return self._round is not None or bool(self._agreed)

    @property
    def is_behind(self) -> bool:
        """Whether there are more candidates than fit in the next round."""
        return len(self._offers) > _KEYS_MAX and self.is_busy

    @property
    def waiting(self) -> bool:
        """Whether replies are outstanding."""
        return self._round is not None
