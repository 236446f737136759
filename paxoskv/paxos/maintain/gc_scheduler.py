"""Which keys this node sees to when they expire or are deleted, and when; protocol.md sections 6 and 8.

It learns of most from its own acceptor, as they are written, and of the rest from the sweep. `core.reaper` makes a
tombstone of what has expired, `forgetting` nothing of a tombstone. `promises` makes a tombstone of a key that was
promised and never proposed.
"""

from collections.abc import Callable, Iterable
from typing import Final

from paxoskv.core.operations import Operation
from paxoskv.core.scan import LocalPages
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos.acceptor import Acceptor
from paxoskv.paxos.context import Context
from paxoskv.paxos.maintain.orphan_promises import OrphanPromises
from paxoskv.paxos.maintain.tombstone_gc import TombstoneCollector
from paxoskv.paxos.records import Record, head, promise
from paxoskv.paxos.register import expiry, is_tombstone
from paxoskv.records.expiry import ExpiryScheduler
from paxoskv.records.sweep import Findings, Sweep
from paxoskv.records.timer_wheel import TimerWheel

# So long past its time, a value is seen to by whoever finds it: if its author cannot be reached, and if it can. That
# one may have much to do, and nodes that saw to the same keys would take them from each other.
_ORPHANED_MS: Final = 60_000
_OVERLOOKED_MS: Final = 3_600_000
# So long a tombstone stands before its home has it forgotten: a lock that is taken again meanwhile stays held.
_REST_S: Final = 5.0
# And before its author asks whether the home knows of it.
_AUTHOR_S: Final = 15.0
_SLOT_S: Final = 0.1
_TOMBSTONES_AT_ONCE: Final = 1024


class GcScheduler:
    """One node's."""

    def __init__(
        self,
        context: Context,
        acceptor: Acceptor,
        pages: LocalPages,
        forgetting: TombstoneCollector,
        promises: OrphanPromises,
        get: Callable[[Operation], None],
        pace: float,
    ) -> None:
        """`get` takes a get of what has expired. All pauses are `pace` times as long."""
        self._context = context
        self._acceptor = acceptor
        self._resident = acceptor.records.resident
        self._forgetting = forgetting
        self._pace = pace
        self._reaper = ExpiryScheduler(context, acceptor.records, self._expiry_of, get, pace)
        self._tombstones = TimerWheel(_SLOT_S * pace, context.capacity.timer_wheel_bytes)
        self._promises = promises
        self._sweep = Sweep(pages, self.look, pace)

    def accepted(self, records: Iterable[Record]) -> None:
        """These were deleted in this turn, or given an expiry."""
        context = self._context
        node, home = context.node, context.placement.home
        for record in records:
            is_author = _author(record.accepted) == node
            if not is_tombstone(record.register):
                if is_author and (expires_at := expiry(record.register)):
                    self._reaper.written(record.key, expires_at)
            elif home(record.key) == node:
                self._tombstones.add(record.key, context.now + _REST_S * self._pace)
            elif is_author:
                self._tombstones.add(record.key, context.now + _AUTHOR_S * self._pace)

    def look(self, keys: list[bytes], blobs: dict[bytes, bytes]) -> Findings:
        """See to a page of the sweep."""
        expired = 0
        expiring = False
        tombstones: dict[bytes, int] = {}
        for key in keys:
            if (record := self._resident.get(key)) is not None:
                promised, version, register = record.promised, record.accepted, record.register
            elif key in blobs:
                promised, (version, register) = promise(blobs[key]), head(blobs[key])
            else:
                continue
            if not version:
                expired += self._promises.found(key, promised, self._sweep.counters["sweeps"])
            elif expires_at := expiry(register):
                expiring = True
                expired += self._sees_to(version, expires_at) and self._reaper.found(key, expires_at)
            elif is_tombstone(register) and key not in self._tombstones:
                tombstones[key] = version
        return Findings(expired + self._offer(tombstones), expiring)

    def _expiry_of(self, key: bytes) -> int | None:
        record = self._resident.get(key)
        if record is None:
            return None
        expires_at = expiry(record.register)
        return expires_at if self._sees_to(record.accepted, expires_at) else 0

    def _sees_to(self, version: int, expires_at: int) -> bool:
        """Who proposed a value does, and may still hold its key."""
        context, author = self._context, _author(version)
        if author == context.node:
            return True
        return expires_at + (_OVERLOOKED_MS if author in context.up else _ORPHANED_MS) <= context.wall_ms

    def _offer(self, tombstones: dict[bytes, int]) -> int:
        """Have them forgotten, as far as that is for this node to see to. Answers how many, if it comes to anything
        now: else there is no hurry to look for more."""
        context, forgetting = self._context, self._forgetting
        home = context.placement.home
        # What a node wrote that was replaced since is everybody's.
        others = set(context.placement.replicas(b"").nodes) - {context.node}
        keys = [
            key for key, version in tombstones.items() if home(key) == context.node or _author(version) not in others
        ]
        if not keys:
            return 0
        for key in keys:
            forgetting.offer(key, tombstones[key])
        forgetting.tick()
        if not forgetting.is_busy:
            return 0
        # In case that it fails; and so that the sweep does not offer them, too.
        for key in keys:
            self._tombstones.add(key, context.now + _REST_S * self._pace)
        return len(keys)

    def tick(self) -> None:
        """Go on with what is due."""
        now = self._context.now
        self._reaper.tick()
        if not self._forgetting.is_behind and (keys := self._tombstones.take(now, _TOMBSTONES_AT_ONCE)):
            # What has left memory, the sweep finds.
            records = [record for key in keys if (record := self._resident.get(key)) is not None]
            self._offer({record.key: record.accepted for record in records if is_tombstone(record.register)})
        self._promises.tick()
        self._sweep.tick(now, self._acceptor.expiry_seen, self._reaper.is_behind or self._forgetting.is_behind)

    def deadline(self) -> float:
        """When the next tick is of use."""
        soonest = min(self._reaper.deadline(), self._sweep.deadline(), self._promises.deadline())
        return soonest if self._forgetting.is_behind else min(soonest, self._tombstones.deadline())

    def status(self) -> dict[str, int]:
        """Counters."""
        return self._reaper.counters | self._sweep.counters


def _author(version: int) -> int:
    return version >> ballots.STEP_BITS & ballots.NODE_MAX
