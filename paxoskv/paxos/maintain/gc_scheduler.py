"""Decides which expired and deleted keys this node cleans up, and when (protocol.md sections 6 and 8).

Candidates come from the local acceptor's writes and from a storage sweep. `core.records.expiry` and `orphan_promises`
turn them into tombstones, and `tombstone_gc` removes those.
"""

from collections.abc import Callable, Iterable
from typing import Final

from paxoskv.core.blanks import promise_of
from paxoskv.core.operations import Operation
from paxoskv.core.records.expiry import ExpiryScheduler
from paxoskv.core.records.sweep import Findings, Sweep
from paxoskv.core.records.timer_wheel import TimerWheel
from paxoskv.core.scan import LocalPages
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos.acceptor import Acceptor
from paxoskv.paxos.component import Component
from paxoskv.paxos.context import Context
from paxoskv.paxos.maintain.orphan_promises import OrphanPromises
from paxoskv.paxos.maintain.tombstone_gc import TombstoneCollector
from paxoskv.paxos.records import Record, head
from paxoskv.paxos.register import expiry, has_guard, is_tombstone

# Time past its expiry after which any node deletes a value, if its writer is unreachable or reachable. A reachable
# writer may just be busy, and competing nodes would preempt each other.
_ORPHANED_MS: Final = 60_000
_OVERLOOKED_MS: Final = 3_600_000
# Minimum tombstone age, so that a key which is soon rewritten, such as a lock, keeps its owner.
_REST_S: Final = 5.0
# Age at which a tombstone's writer checks that the key's home has it.
_AUTHOR_S: Final = 15.0
_SLOT_S: Final = 0.1
_TOMBSTONES_AT_ONCE: Final = 1024


class GcScheduler(Component):
    """Schedules expiry and tombstone collection."""

    def __init__(
        self,
        context: Context,
        acceptor: Acceptor,
        pages: LocalPages,
        tombstone_gc: TombstoneCollector,
        promises: OrphanPromises,
        get: Callable[[Operation], None],
        pace: float,
    ) -> None:
        """`get` reads an expired key, which deletes it. `pace` scales all intervals."""
        self._context = context
        self._acceptor = acceptor
        self._resident = acceptor.records.resident
        self._tombstone_gc = tombstone_gc
        self._pace = pace
        self._expiry = ExpiryScheduler(context, acceptor.records, self._expiry_of, get, pace)
        self._tombstones = TimerWheel(_SLOT_S * pace, context.capacity.timer_wheel_bytes)
        self._promises = promises
        self._sweep = Sweep(pages, self.inspect_page, context.scan_budget, pace)

    def accepted(self, records: Iterable[Record]) -> None:
        """Schedule records that were deleted or given an expiry in this iteration."""
        context = self._context
        node, home = context.node, context.placement.home
        for record in records:
            is_author = self._cleaner(record.key, record.accepted) == node
            if not is_tombstone(record.register):
                if is_author and (expires_at := expiry(record.register)):
                    self._expiry.written(record.key, expires_at)
            elif home(record.key) == node:
                self._tombstones.add(record.key, context.now + _REST_S * self._pace)
            elif is_author:
                self._tombstones.add(record.key, context.now + _AUTHOR_S * self._pace)

    def inspect_page(self, keys: list[bytes], blobs: dict[bytes, bytes]) -> Findings:
        """Schedule the cleanup that one page of the sweep needs."""
        expired = tombstone_count = 0
        expiring = False
        tombstones: dict[bytes, int] = {}
        for key in filter(self._context.is_local, keys):
            if (record := self._resident.get(key)) is not None:
                promised, version, register = record.promised, record.accepted, record.register
            elif key in blobs:
                promised, (version, register) = promise_of(blobs[key]), head(blobs[key])
            else:
                continue
            if not version:
                expired += self._promises.found(key, promised, self._sweep.counters["sweeps"])
            elif has_guard(register):
                self._context.guarded.append(key)
            elif expires_at := expiry(register):
                expiring = True
                expired += self._is_responsible(key, version, expires_at) and self._expiry.found(key, expires_at)
            elif is_tombstone(register):
                tombstone_count += 1
                if key not in self._tombstones:
                    tombstones[key] = version
        return Findings(expired + self._offer(tombstones), expiring, tombstone_count)

    def _expiry_of(self, key: bytes) -> int | None:
        if not self._context.is_local(key):
            return 0
        record = self._resident.get(key)
        if record is None:
            return None
        expires_at = expiry(record.register)
        return expires_at if self._is_responsible(key, record.accepted, expires_at) else 0

    def _cleaner(self, key: bytes, version: int) -> int:
        """Return the version's writer or, if that is not a replica, the key's home."""
        placement, author = self._context.placement, _author(version)
        return author if author in placement.replicas(key).nodes else placement.home(key)

    def _is_responsible(self, key: bytes, version: int, expires_at: int) -> bool:
        """Whether this node should expire the value. Its writer goes first, since it may still own the key."""
        context, author = self._context, self._cleaner(key, version)
        if author == context.node:
            return True
        return expires_at + (_OVERLOOKED_MS if author in context.up else _ORPHANED_MS) <= context.wall_ms

    def _offer(self, tombstones: dict[bytes, int]) -> int:
        """Offer this node's share of the tombstones for collection. Returns their number, or 0 if none is running."""
        context, tombstone_gc = self._context, self._tombstone_gc
        keys = [key for key, version in tombstones.items() if self._should_collect(key, version)]
        if not keys:
            return 0
        for key in keys:
            tombstone_gc.offer(key, tombstones[key])
        tombstone_gc.tick()
        if not tombstone_gc.is_busy:
            return 0
        # Schedule a retry, which also keeps the sweep from offering them again.
        for key in keys:
            self._tombstones.add(key, context.now + _REST_S * self._pace)
        return len(keys)

    def _should_collect(self, key: bytes, version: int) -> bool:
        """Whether this replica is the tombstone's home or writer. All are responsible if the writer is no replica."""
        node, placement = self._context.node, self._context.placement
        nodes, author = placement.replicas(key).nodes, _author(version)
        return node in nodes and (node in (placement.home(key), author) or author not in nodes)

    def tick(self) -> None:
        """Run the cleanup that is due."""
        now = self._context.now
        self._expiry.tick()
        if not self._tombstone_gc.is_behind and (keys := self._tombstones.take(now, _TOMBSTONES_AT_ONCE)):
            # Evicted records are left to the sweep.
            records = [record for key in keys if (record := self._resident.get(key)) is not None]
            self._offer({record.key: record.accepted for record in records if is_tombstone(record.register)})
        self._promises.tick()
        is_behind = self._expiry.is_behind or self._tombstone_gc.is_behind
        store = self._acceptor.store
        # A returning peer makes tombstones collectable, and a floor promises. A new map changes whose keys they are.
        state = (store.sweepable, len(self._context.up), bool(self._context.floor_ballot), self._context.epoch)
        self._sweep.tick(now, store.expiry_seen, is_behind, self._acceptor.records.estimated_count, state)

    def deadline(self) -> float:
        """Return when the next tick is needed."""
        soonest = min(self._expiry.deadline(), self._sweep.deadline(), self._promises.deadline())
        return soonest if self._tombstone_gc.is_behind else min(soonest, self._tombstones.deadline())

    @property
    def tombstone_count(self) -> int:
        """The number of tombstones that the sweep has last found."""
        return self._sweep.tombstones

    def status(self) -> dict[str, int]:
        """Counters."""
        return self._expiry.counters | self._sweep.counters


def _author(version: int) -> int:
    return version >> ballots.STEP_BITS & ballots.NODE_MAX
