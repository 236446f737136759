"""The records of one node: those in memory, which of them storage does not have yet, and which may leave.

Memory holds changed and recently used records. A record is dirty from its first change until a checkpoint has
written it; only clean ones are evicted, by second chance: a record that was used since the clock's hand last came by
stays for another round. Both engines keep theirs so; what a record is, each knows for itself.
"""

from collections import Counter, deque
from collections.abc import Iterator, Sequence
from heapq import merge
from typing import Final, Generic, Protocol, TypeVar

from paxoskv.core.limits import SLICE_BYTES
from paxoskv.core.scan import KeyOrder
from paxoskv.records.bloom import StoredKeys
from paxoskv.records.sizes import LARGE_RECORD_BYTES, StoredSizes

# States of a record, in the order of how much would be lost with it.
BLANK: Final = 0
CLEAN: Final = 1
DIRTY: Final = 2
FOLDING: Final = 3
BLANK_MAX: Final = 16_384
"""More records that say nothing are not kept, though there is room, if they are a quarter of all."""
# The filter of stored keys has room for as many new ones as memory has: before that it is hardly needed.
_SMALL_RECORD_BYTES: Final = 360
_SPARE_KEYS_MAX: Final = 4_000_000
# How far the clock's hand moves in a turn.
_HAND_RECORDS: Final = 1024
_HAND_RECORDS_MAX: Final = 65_536
_CROWDED_BYTES: Final = 2 * 1024 * 1024
ORDER_KEYS: Final = 4096
"""So many keys are sorted at a time, in about a millisecond; all at once, 300,000 held the node up for 0.2 s."""


class CachedRecord(Protocol):
    """What the cache asks of a record."""

    key: bytes
    state: int
    """BLANK while it only says that the key has no record; CLEAN, DIRTY, or FOLDING while a checkpoint writes it."""
    used: bool

    @property
    def busy(self) -> bool:
        """It must not be evicted now."""

    @property
    def is_void(self) -> bool:
        """There is nothing to say of the key, so that storage need not have a record."""

    @property
    def cached_bytes(self) -> int:
        """What it costs in memory, its key and all."""

    def to_blob(self) -> bytes:
        """The record as storage keeps it."""


RecordT = TypeVar("RecordT", bound=CachedRecord)


class RecordCache(Generic[RecordT]):
    """All records of one node, as far as they are in memory. Who changes one's size tells `bytes`.

    `complete` says that a key which is not resident has no record at all, so that nothing need be loaded; it holds
    from an empty store until a record is evicted that says something. Those of forgotten keys, which do not, go first.
    """

    def __init__(self, cache_bytes: int, stored: int | None = None) -> None:
        """`stored`: how many records storage has, if that is known."""
        self.cache_bytes = cache_bytes
        self.complete = stored == 0
        self.stored = StoredKeys(stored or 0, min(cache_bytes // _SMALL_RECORD_BYTES, _SPARE_KEYS_MAX))
        if self.complete:
            self.stored.listed((), True)
        self.resident: dict[bytes, RecordT] = {}
        self.bytes = 0
        self.blank = 0
        """How many of the resident ones are BLANK."""
        self.evictions = 0
        self.loads = 0
        self.sizes = StoredSizes(self.complete)
        self.awaited: Counter[bytes] = Counter()
        """Keys whose records must not be evicted, since something waits until more of them are here: how many do."""
        self.dirty: dict[bytes, RecordT] = {}
        self.writing: set[bytes] = set()
        """Keys in slices that are on their way to storage."""
        self.order: KeyOrder | None = None
        """The keys of dirty records, while somebody scans."""
        self._clock: deque[RecordT] = deque()
        self._off_clock: set[bytes] = set()
        """Keys of changed records that the hand has met. They cannot leave until they are written, and where nearly all
        are such, each turn would look at them in vain."""
        # A checkpoint's keys: not sorted yet; in sorted runs; merged from these.
        self._unordered: list[bytes] = []
        self._runs: list[list[bytes]] = []
        self._folding: Iterator[bytes] = iter(())

    def decode(self, key: bytes, blob: bytes | None) -> RecordT:
        """The record in a blob, or that of a key which has none. Raises ValueError when the bytes are no record."""
        raise NotImplementedError

    @property
    def unsaved_count(self) -> int:
        """How many keys there are of which storage has nothing, or something old, or may have."""
        return len(self.dirty) + len(self.writing)

    def unsaved(self) -> list[bytes]:
        """Those keys."""
        return [*self.dirty, *sorted(self.writing)]

    def missing(self, keys: Sequence[bytes]) -> list[bytes]:
        """Which of the keys must be loaded before their records can be used."""
        resident = self.resident
        if self.complete or all(map(resident.__contains__, keys)):
            return []
        return [key for key in keys if key not in resident]

    def has(self, keys: Sequence[bytes]) -> bool:
        """Whether every key is in memory, or known to have no record."""
        return self.complete or all(map(self.resident.__contains__, keys))

    @property
    def mean_bytes(self) -> int:
        """What a resident record costs in the mean."""
        return self.bytes // max(1, len(self.resident))

    @property
    def stored_bytes(self) -> int:
        """What to expect of one that has to be loaded. Many small ones that are in use say little of those."""
        return max(self.sizes.mean, self.mean_bytes)

    def stored_bytes_of(self, key: bytes) -> int:
        """The same of a certain one."""
        size = self.sizes.of(key)
        return self.stored_bytes if size is None else size

    def admit(self, key: bytes, blob: bytes | None) -> RecordT:
        """Make a record that storage brought resident. A resident one is newer and stays."""
        record = self.resident.get(key)
        if record is None:
            self.loads += 1
            record = self.add(self.decode(key, blob))
            if blob is not None:
                self.sizes.loaded(key, record.cached_bytes)
        return record

    def add(self, record: RecordT) -> RecordT:
        """Make a record resident."""
        self.resident[record.key] = record
        self._clock.append(record)
        self.bytes += record.cached_bytes
        if record.state == BLANK:
            self.blank += 1
        return record

    def mark_dirty(self, record: RecordT) -> None:
        """The record differs from what storage has."""
        if record.state != DIRTY:
            if record.state == BLANK:
                self.blank -= 1
            record.state = DIRTY
            self.dirty[record.key] = record
            if self.order is not None:
                self.order.add(record.key)

    def evict(self) -> None:
        """While memory is over its bound, or much of it is blank: move the clock's hand, a turn's worth."""
        clock = self._clock
        # One turn can bring thousands of records, and a hand with a pace of its own would never catch up.
        too_many = max(0, self.bytes - self.cache_bytes) // (self.mean_bytes or 1)
        # Within bounds, records that say something are spared while there are others.
        spares = self.complete and self.bytes * 8 < self.cache_bytes * 9
        for _ in range(min(_HAND_RECORDS + too_many // 2, _HAND_RECORDS_MAX, len(clock))):
            if self.bytes <= self.cache_bytes:
                if self.blank <= BLANK_MAX or self.blank * 4 <= len(self.resident):
                    return
                spares = True
            record = clock.popleft()
            if record.state > CLEAN:
                record.used = False
                self._off_clock.add(record.key)
                continue
            is_blank = record.state == BLANK
            if record.used or record.busy or record.key in self.awaited or (spares and self.blank and not is_blank):
                record.used = False
                clock.append(record)
                continue
            if is_blank:
                self.blank -= 1
            else:
                self.complete = False
            del self.resident[record.key]
            size = record.cached_bytes
            if size > LARGE_RECORD_BYTES:
                self.sizes.evicted(record.key, size)
            self.bytes -= size
            self.evictions += 1

    @property
    def wants_checkpoint(self) -> bool:
        """Memory is over its bound, and changed records take a good part of it."""
        return self.bytes > self.cache_bytes and len(self.dirty) * 4 > len(self.resident)

    @property
    def is_under_memory_pressure(self) -> bool:
        """They keep it well over its bound: checkpoints fall behind."""
        return self.exceeds(_CROWDED_BYTES)

    def exceeds(self, margin_bytes: int) -> bool:
        """They keep it over its bound by more than an eighth and so much."""
        return self.bytes > self.cache_bytes * 9 // 8 + margin_bytes and self.unsaved_count * 4 > len(self.resident)

    def begin_checkpoint(self) -> int:
        """Fix the records that this checkpoint writes. Changes from now on belong to the next one, too."""
        if not self.writing:
            self.stored.renew_if_stale()
        self._unordered, self._runs, self._folding = list(self.dirty), [], iter(())
        return len(self._unordered)

    def order_checkpoint(self) -> bool:
        """Bring some of those records into the order of their keys, so that neighbours share pages.

        False when there is no more to order. `checkpoint_slice` does what is left.
        """
        if not self._unordered:
            return False
        run = self._unordered[-ORDER_KEYS:]
        del self._unordered[-ORDER_KEYS:]
        run.sort()
        self._runs.append(run)
        if self._unordered:
            return True
        runs, self._runs = self._runs, []
        self._folding = merge(*runs)
        return False

    def checkpoint_slice(self, limit: int, bytes_max: int = SLICE_BYTES) -> list[tuple[bytes, bytes | None]]:
        """The next records, at most `limit`, and fewer of large ones; None for one that storage need not have any more.

        A record is written as it is now, though part of that may not be journaled durably yet. A disk that is ahead
        of what was acknowledged is that of a node whose answer got lost, and no more.
        """
        while self.order_checkpoint():
            pass
        blobs: list[tuple[bytes, bytes | None]] = []
        size = 0
        while len(blobs) < limit and size < bytes_max and (key := next(self._folding, None)) is not None:
            record = self.dirty.pop(key, None)
            if record is not None:
                record.state = FOLDING
                self.writing.add(key)
                blob = None if record.is_void else record.to_blob()
                size += len(blob or b"")
                blobs.append((key, blob))
        kept = [key for key, blob in blobs if blob is not None]
        self.stored.saving(kept, len(blobs) - len(kept))
        return blobs

    def folded(self, keys: Sequence[bytes]) -> None:
        """A slice is on disk: what has not changed since is clean."""
        self.writing.difference_update(keys)
        if self.order is not None:
            self.order.save(keys)
        for key in keys:
            record = self.resident.get(key)
            if record is not None and record.state == FOLDING:
                self._clean(record)

    def discard(self, record: RecordT) -> bool:
        """Spare storage a record that has become void before it was ever written: it is as if a checkpoint had removed
        it, so the same has to be allowed. False if it is no such record."""
        if record.state != DIRTY or not record.is_void or not self.stored.lacks(record.key):
            return False
        del self.dirty[record.key]
        record.used = False
        self._clean(record)
        return True

    def _clean(self, record: RecordT) -> None:
        record.state = CLEAN
        if record.key in self._off_clock:
            self._off_clock.remove(record.key)
            self._clock.appendleft(record)
        if record.is_void:
            record.state = BLANK
            self.blank += 1
