"""Records that hold a promise and nothing else; protocol.md section 6.

A write of a new key that ends between its two rounds leaves them. No acceptor may just drop one, so the key is taken
and proposed as it is. That makes a tombstone, which `forgetting` sees to.
"""

from collections.abc import Callable, Iterable
from typing import Final

from paxoskv.paxos import ballot as ballots
from paxoskv.paxos.context import Context
from paxoskv.paxos.records import Records
from paxoskv.records.timer_wheel import TimerWheel

# So long after the sweep has found one its write has ended. Other nodes' are left to those for a while.
_OWN_S: Final = 5.0
_OTHERS_S: Final = 15.0
# So many are taken in so long.
_WAVE: Final = 128
_WAVE_S: Final = 0.1
# The first floor costs every new key a round trip from then on, and one short outage leaves thousands of promises. So
# there have to be so many times as many as of tombstones, which show that keys come and go.
_FLOOR_SHARE: Final = 64


class OrphanPromises:
    """One node's."""

    def __init__(
        self,
        context: Context,
        records: Records,
        load: Callable[[Iterable[bytes]], None],
        take: Callable[[bytes], None],
        pace: float,
    ) -> None:
        """`load` asks storage for records, `take` has a key proposed as it is. All pauses are `pace` times as long."""
        self._context = context
        self._records = records
        self._load = load
        self._take = take
        self._pace = pace
        self._agenda = TimerWheel(_WAVE_S * pace, context.capacity.timer_wheel_bytes)
        self._sweep = 0
        self._found = 0
        """In that sweep."""
        self._are_many = False
        """Some sweep has found enough to be worth a floor. The next takes those that it passed before it knew."""
        self._next_wave_at = 0.0
        self._unread: set[bytes] = set()
        """Keys of the last wave that storage was asked for. The next one waits for them."""

    def found(self, key: bytes, ballot: int, sweep: int) -> bool:
        """The sweep of that number has found a key of which nothing is accepted. Whether that sets anything going."""
        context = self._context
        if not ballot or key in self._agenda or not self._reaches_all(key):
            return False
        self._sweep, self._found = sweep, self._found + 1 if sweep == self._sweep else 1
        self._are_many = self._are_many or self._found > _FLOOR_SHARE * context.capacity.tombstones
        if not (context.floor_ballot or self._are_many):
            return False
        rest_s = _OWN_S if ballots.node_of(ballot) == context.node else _OTHERS_S
        self._agenda.add(key, context.now + rest_s * self._pace)
        return key in self._agenda

    def _reaches_all(self, key: bytes) -> bool:
        """Else nothing could be forgotten."""
        context = self._context
        nodes = context.placement.replicas(key).nodes
        return not context.joining and all([node == context.node or node in context.up for node in nodes])

    def tick(self) -> None:
        """Take a wave of those that are due, unless much else is under way in the background."""
        context = self._context
        if context.now < self.deadline():
            return
        self._next_wave_at = context.now + _WAVE_S * self._pace
        self._unread &= self._records.loading  # Where too much is asked of storage, some never were.
        if context.background < _WAVE and not self._unread:
            keys = self._agenda.take(context.now, _WAVE)
            unread = [key for key in keys if self._records.get(key) is None]
            self._unread = set(unread)
            self._load(unread)
            self._take_unused(keys)

    def loaded(self, keys: Iterable[bytes]) -> None:
        """Storage has brought these records."""
        if self._unread:
            wanted = [key for key in keys if key in self._unread]
            self._unread.difference_update(wanted)
            self._take_unused(wanted)

    def _take_unused(self, keys: list[bytes]) -> None:
        for key in keys:
            record = self._records.resident.get(key)
            if record is not None and record.promised and not record.accepted and self._reaches_all(key):
                self._take(key)

    def deadline(self) -> float:
        """When the next tick is of use."""
        return max(self._agenda.deadline(), self._next_wave_at)
