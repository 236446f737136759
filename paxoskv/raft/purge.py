"""Tombstone garbage collection.

A tombstone holds the version of a deletion. Log replay (L12) and incremental snapshots both need it.

A tombstone from entry i is purged only when every node's stored base is at least i (L13). Bases never move backward, so
from then on recovery replays only entries after i, every snapshot receiver has applied i, and every snapshot reflects i
or later. To later operations, a tombstone and a missing record are equivalent.

Each node therefore purges independently of the log and the leader. Nodes report their stored bases to each other. A
peer that is down, or has not reported since this process started, holds back all tombstones after its last known base.

Tombstones from before a node joined may be gone, so it must never hold the values that they deleted (L14). It starts
from a snapshot whose base lists it, not from the first log entry. A removed node gets no snapshots. See `leader`.

New tombstones are tracked in a bounded queue. The others, including those from before startup or from a snapshot, are
found by scanning storage. A scanned page may be stale, so each record is loaded and checked before it is purged.
"""

from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Final

from paxoskv.core.records.timer_wheel import ENTRY_BYTES
from paxoskv.core.scan import LocalPages
from paxoskv.raft.context import Context
from paxoskv.raft.machine import StateMachine
from paxoskv.raft.messages import Checkpointed
from paxoskv.raft.records import tombstone_version

# Purged keys occupy memory until a checkpoint deletes them from storage.
_PURGED_MAX: Final = 32_768
# After a page with this many tombstones, request the next one without waiting for a tick.
_BUSY_KEYS: Final = 32
_BATCH_KEYS_MAX: Final = 16_384


class Purge:
    """Purges one batch or page at a time. Under memory pressure, it limits the number purged between checkpoints."""

    def __init__(
        self, context: Context, machine: StateMachine, pages: LocalPages, load: Callable[[Iterable[bytes]], None]
    ) -> None:
        """`load` requests uncached records. The engine calls `loaded` when they arrive."""
        self.base = 0
        """Index of the last durable checkpoint."""
        self.wants_checkpoint = False
        self.counters = {"forgotten_tombstones": 0}
        self._context = context
        self._machine = machine
        self._records = machine.records
        self._pages = pages
        self._load = load
        self._bases = dict.fromkeys(context.peers, 0)
        """Highest base reported by each peer."""
        self._announced_at = float("-inf")
        self._announced = 0
        """Base last announced to peers."""
        self._watermark = 0
        """Tombstones up to this index may be purged (L13)."""
        self._remembered: OrderedDict[bytes, int] = OrderedDict()
        """Maps keys, oldest first, to an upper bound on their tombstone's index. A `TimerWheel` would keep a slot per
        index while a node is down, even for a single key."""
        self._bytes_left = context.capacity.timer_wheel_bytes
        self._created = 0
        """Tombstones created since the last batch."""
        self._missed_at = 0
        """Last index at which the queue overflowed."""
        self._scanned_watermark = 0
        """Watermark at the start of the last storage scan."""
        self._start: bytes | None = None
        """Next key of the storage scan, or None between scans."""
        self._paging = False
        """Whether a page request is in flight."""
        self._loading: set[bytes] = set()
        """Tombstones whose records are not in memory yet."""
        self._found = 0
        """Number of purgeable tombstones in the last page."""
        self._purged = 0
        """Number purged since the last checkpoint began."""

    def on_checkpointed(self, sender: int, message: Checkpointed) -> None:
        """Record a peer's stored base. Reports may arrive out of order."""
        if sender in self._bases:
            self._bases[sender] = max(self._bases[sender], message.index)

    def peers_changed(self) -> None:
        """Wait for the bases of new members, and no longer for those of removed ones."""
        self._bases = {peer: self._bases.get(peer, 0) for peer in self._context.peers}

    def announce_base(self, peer: int, term: int) -> None:
        """Report this node's stored base to a peer."""
        self._context.send(peer, Checkpointed(term, self.base))

    def remember(self, keys: list[bytes]) -> None:
        """Queue newly created tombstones."""
        remembered, index = self._remembered, self._machine.absent_at
        self._created += len(keys)
        for key in keys:
            if remembered.pop(key, None) is None:
                if self._bytes_left <= 0:
                    self._missed_at = index
                    continue
                self._bytes_left -= ENTRY_BYTES + len(key)
            remembered[key] = index

    def checkpoint_begins(self) -> None:
        """Reset the purge count: this checkpoint deletes everything purged so far."""
        self._purged = 0
        self.wants_checkpoint = False

    def tick(self, term: int) -> None:
        """Announce the base when due, advance the watermark and continue purging."""
        context = self._context
        is_due = self._announced_at + context.timing.purge_s <= context.now
        if is_due or self._announced < self.base:
            self._announced = self.base
            for peer in context.peers:
                if peer in context.up:
                    self.announce_base(peer, term)
        if is_due:
            self._announced_at = context.now
            # With few writes, nothing else may trigger a checkpoint for days.
            if self._purged or self._machine.absent_at > self.base:
                self.wants_checkpoint = True
        self._watermark = max(self._watermark, min([self.base, *self._bases.values()]))
        if (
            self._start is None
            and min(self._watermark, max(self._missed_at, self._machine.rebased_at)) > self._scanned_watermark
        ):
            self._scanned_watermark = self._watermark
            self._start = b""
        if not self._loading:
            self._continue_scan()
            self._purge_batch()

    @property
    def _has_room(self) -> bool:
        return self._purged < _PURGED_MAX or self._records.bytes <= self._records.cache_bytes

    def _purge_batch(self) -> None:
        """Purge the oldest queued tombstones."""
        # Two more for each tombstone created since the last tick, so that purging outpaces writers.
        most = min((self._context.capacity.purge_keys if self._has_room else 0) + 2 * self._created, _BATCH_KEYS_MAX)
        self._created = 0
        keys: list[bytes] = []
        for key, index in self._remembered.items():
            if index > self._watermark or len(keys) == most:
                break
            keys.append(key)
        for key in keys:
            del self._remembered[key]
            self._bytes_left += ENTRY_BYTES + len(key)
        self._load_and_purge(keys)

    def _continue_scan(self) -> None:
        """Request the next page of the storage scan, if possible."""
        if self._start is not None and not self._paging and not self._loading and self._has_room:
            self._paging = True
            self._pages.saved(self._start, self._take)

    def _take(self, keys: list[bytes], blobs: Mapping[bytes, bytes], following: bytes | None) -> None:
        self._paging = False
        self._start = following
        found = [key for key in keys if self._is_old(tombstone_version(blobs[key]))]
        self._found = len(found)
        self._load_and_purge(found)

    def _load_and_purge(self, keys: list[bytes]) -> None:
        missing = self._records.missing(keys)
        self._loading.update(missing)
        self._load(missing)
        self._purge(keys)

    def loaded(self, keys: Collection[bytes]) -> None:
        """Purge tombstones that were waiting for these loads."""
        if self._loading:
            found = self._loading.intersection(keys)
            self._loading -= found
            self._purge(found)

    def _purge(self, keys: Iterable[bytes]) -> None:
        """Mark records for deletion if they are still tombstones at or below the watermark."""
        records = self._records
        for key in keys:
            record = records.resident.get(key)
            if record is not None and record.value is None and record.guarded is None and self._is_old(record.version):
                self._machine.forgotten.add(key, self._machine.past_of(key, record))
                record.version = 0
                records.mark_dirty(record)
                self._purged += 1
                self.counters["forgotten_tombstones"] += 1
        if self._purged >= _PURGED_MAX:
            self.wants_checkpoint = True
        if self._found >= _BUSY_KEYS:
            self._continue_scan()

    def _is_old(self, version: int) -> bool:
        """Whether a tombstone with this version may be purged (L13). Version 0 is not a tombstone."""
        return 0 < self._machine.index_of(version) <= self._watermark
