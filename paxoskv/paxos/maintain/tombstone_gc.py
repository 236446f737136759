"""Forgetting tombstones, in the background; protocol.md section 6.

A tombstone keeps what was before it from coming back, so nobody may drop one while any replica still has something
older. The key's home sees to that, for many keys at a time: it asks whether they stand on every replica's disk, and a
while after all of them have said so, it has them dropped, its own last. If anything goes wrong in between, it still has
the tombstone, finds it in its next sweep, and begins again. A replica that is down delays this, no more.

Who wrote a tombstone asks, too, since the home may have been down and know nothing of it, but leaves the rest to the
home: of two nodes that each have a tombstone dropped, neither is the last to have it.
"""

from collections.abc import Callable
from typing import Final

from paxoskv.cluster.placement import ReplicaSet
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos.acceptor import Acceptor
from paxoskv.paxos.context import Context
from paxoskv.paxos.messages import Forgets, Forgotten

_KEYS_MAX: Final = 2048
"""In one round. Dropping so many takes some milliseconds."""
_KEY_BYTES_MAX: Final = 256 * 1024
_AGREED_MAX: Final = 32
_OFFERS_MAX: Final = 8192
_PATIENCE_S: Final = 1.0
# The floor is every new key's. One whose rounds are nearly used up must not take them along, and stays.
_ROUND_MAX: Final = ballots.ROUND_MAX // 2
# A checkpoint for deleted keys' sake writes all other changed records, too, most of which may be gone in a moment. It
# waits once more for each so many of them, up to so many times.
_OTHERS: Final = 8192
_WAITS_MAX: Final = 6


class _Round:
    """Some tombstones, on their way out: all replicas are asked whether they have them, or to drop them."""

    __slots__ = ("exceptions", "group", "is_home", "message", "missing", "wake")

    def __init__(self, message: Forgets, group: ReplicaSet, is_home: bool, wake: float) -> None:
        self.message = message
        self.group = group
        self.is_home = is_home
        """This node is the home of all these keys; or else of none, and only asks."""
        self.missing = set(group.nodes)
        """Who has not answered."""
        self.exceptions: set[int] = set()
        self.wake = wake

    def rest(self) -> tuple[tuple[bytes, ...], tuple[int, ...]]:
        """Keys and versions of those that nobody has excepted."""
        asked = self.message
        left = [index for index in range(len(asked.keys)) if index not in self.exceptions]
        return tuple([asked.keys[index] for index in left]), tuple([asked.versions[index] for index in left])


class TombstoneCollector:
    """What this node has the cluster forget. One question at a time, while what was agreed on waits for its turn."""

    def __init__(
        self,
        context: Context,
        acceptor: Acceptor,
        own: Callable[[Forgets], None],
        renew: Callable[[bytes, int], None],
    ) -> None:
        """`own` asks the own acceptor. `renew` has a tombstone that some replica lacks, or cannot take, proposed again
        at a higher ballot."""
        self._context = context
        self._acceptor = acceptor
        self._own = own
        self._renew = renew
        self._offers: dict[bytes, int] = {}
        self._round: _Round | None = None
        self._agreed: list[_Round] = []
        """All have said yes to these, and are to be told later."""
        self._checkpoint_at = 0.0
        self._checkpoint_due = False

    def offer(self, key: bytes, version: int) -> None:
        """Take note of a tombstone that this node is to see to."""
        if ballots.round_of(ballots.ballot_of(version)) > _ROUND_MAX:
            return
        if len(self._offers) < _OFFERS_MAX or key in self._offers:
            self._offers[key] = version

    @property
    def _offers_min(self) -> int:
        # From the first on new keys have to be asked for, in place of begun at their homes: not for the sake of a few.
        return 1 if self._context.floor_ballot else max(1, self._context.capacity.tombstones)

    def tick(self) -> None:
        """Begin a round, if there is something to do and everybody can be reached; give up one that takes too long."""
        context = self._context
        self._look_for_checkpoint()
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
        if all([node == context.node or node in context.up for node in group.nodes]):
            self._ask(group, is_home, False, tuple(keys), tuple(versions))

    def _ask(
        self, group: ReplicaSet, is_home: bool, sure: bool, keys: tuple[bytes, ...], versions: tuple[int, ...]
    ) -> None:
        context = self._context
        message = Forgets(context.next_batch(), sure, keys, versions)
        self._round = _Round(message, group, is_home, context.now + context.patience(_PATIENCE_S))
        for node in group.nodes:
            if node != context.node:
                context.send(node, message)
        if not sure or len(group.nodes) == 1:
            self._own(message)

    def on_forgotten(self, sender: int, message: Forgotten) -> None:
        """A replica's answer."""
        current = self._round
        if current is None or message.number != current.message.number or sender not in current.missing:
            return
        current.missing.discard(sender)
        asked = current.message
        if asked.sure and sender == self._context.node:
            self._round = None
            self.tick()
            return
        current.exceptions.update(message.exceptions)
        keys, versions = current.rest()
        if asked.sure:
            if current.missing != {self._context.node}:
                return
            # Gone from all the others' disks. Who kept one has promised the key to somebody since.
            if keys:
                self._own(Forgets(asked.number, True, keys, versions))
            else:
                self._round = None
                self.tick()
        elif not current.missing:
            self._round = None
            for index in sorted(current.exceptions):
                if index < len(asked.keys):
                    self._renew(asked.keys[index], asked.versions[index])
            if keys and current.is_home:
                self._agreed.append(current)
                current.wake = self._context.now + self._context.timing.forget_s
            self.tick()

    def _look_for_checkpoint(self) -> None:
        """Sweeps find tombstones in storage, where checkpoints put them, and which they leave by another one. Where
        little is written, no other reason for one may come for days."""
        acceptor = self._acceptor
        if acceptor.dropped or acceptor.tombstones >= self._offers_min:
            waits = min(1 + max(len(acceptor.records.dirty) - acceptor.dropped, 0) // _OTHERS, _WAITS_MAX)
            due = self._checkpoint_at + waits * self._context.timing.checkpoint_s
            self._checkpoint_due = due <= self._context.now
            if not self._checkpoint_due:
                self._context.wake_by(due)

    def checkpoint_begins(self) -> None:
        """It saves what was deleted by now, and removes what was dropped."""
        self._acceptor.dropped = self._acceptor.tombstones = 0
        self._checkpoint_at = self._context.now
        self._checkpoint_due = False

    @property
    def wants_checkpoint(self) -> bool:
        """For deleted keys' sake."""
        return self._checkpoint_due

    def peer_lost(self) -> None:
        """An answer may never come. The next sweep finds what is left."""
        self._round, self._agreed = None, []

    @property
    def is_busy(self) -> bool:
        """Something is under way."""
        return self._round is not None or bool(self._agreed)

    @property
    def is_behind(self) -> bool:
        """More has been offered than the next round takes."""
        return len(self._offers) > _KEYS_MAX and self.is_busy

    @property
    def waiting(self) -> bool:
        """Answers are to come."""
        return self._round is not None
