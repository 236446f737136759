"""The events that a watch has read and not yet delivered."""

import math
from collections import OrderedDict
from collections.abc import Collection, Iterable, Iterator
from enum import Enum, auto
from itertools import chain, islice
from typing import Final

from paxoskv.client.store import Event
from paxoskv.core.scan import Item
from paxoskv.core.watch.messages import WatchBatch
from paxoskv.core.watch.view import View, digest_of

# Bounds the memory of a watch whose application takes no events. The watch's own polls find the other keys.
_MISSED_MAX: Final = 1024
BATCH_BYTES: Final = 256 * 1024
"""About the most in the values of one batch, and so in a backlog that is not full."""


class Values(Enum):
    """What becomes of the values in a batch. A changed key whose value is not kept is postponed (W8)."""

    KEPT = auto()
    REPLACING = auto()
    """Only those are kept that replace the value of an event."""
    MISSING = auto()
    """The batch has only keys and versions."""


class Backlog:
    """Holds at most one event for each key. A later state replaces it and keeps its place."""

    def __init__(self, key: bytes, is_prefix: bool, skips_renewals: bool) -> None:
        self._view = View(key, is_prefix)
        self._items: OrderedDict[bytes, Item] = OrderedDict()
        self._bytes = 0
        """The size of the events' values."""
        self._postponed: OrderedDict[bytes, int] = OrderedDict()
        """Changed keys that become events once they are read again, with the size that their values had."""
        self._missed: dict[bytes, tuple[bytes, int, int]] = {}
        """The standby's reports of versions that have not been read, by key (W10)."""
        self.being_read: Collection[bytes] = ()
        """The keys of the reads in flight. Such a read may still find a key that the standby reports as deleted."""
        self._fresh_until: dict[bytes, float] = {}
        self._created: set[bytes] = set()
        """The keys in the backlog that the application takes to be absent."""
        self._first_state: set[bytes] | None = None
        """The undelivered keys of the first state, once all of it has been read."""
        self._skips_renewals = skips_renewals
        self._delivered: dict[bytes, tuple[bytes, bool]] = {}
        """With `skips_renewals`: the digest of each delivered value, and whether its key has a TTL."""

    def __len__(self) -> int:
        return len(self._items)

    @property
    def has_first_state(self) -> bool:
        """Whether all of the first state has been read."""
        return self._first_state is not None

    @property
    def is_complete(self) -> bool:
        """Whether all of the first state has been taken."""
        return self._first_state is not None and not self._first_state

    @property
    def has_postponed(self) -> bool:
        """Whether some changed keys have yet to be read."""
        return bool(self._postponed)

    @property
    def is_full(self) -> bool:
        """Whether the events' values add up to a batch."""
        return self._bytes >= BATCH_BYTES

    def count_differing(self, batch: WatchBatch) -> int:
        """Return how many items of a batch have other versions than those that were read."""
        versions = self._view.versions
        return sum([version != versions.get(key, 0) for key, _, version, _ in batch.items])

    def postpone_differences(self, other: Backlog) -> None:
        """Postpone the keys whose states differ from another watch's. Neither may have any event left."""
        mine, theirs = [each._delivered if each._skips_renewals else each._view.versions for each in (self, other)]
        if mine != theirs:
            size = BATCH_BYTES // 16  # Unknown, so they are read a few at a time.
            self._postponed.update({key: size for key, _ in sorted(mine.items() ^ theirs.items())})

    def new_values(self, items: list[Item]) -> list[bytes]:
        """Return the keys of these reads that may have found another value than the polls last did (W13)."""

        def is_new(key: bytes, value: bytes | None) -> bool:
            if key in self._items:
                return value != self._items[key].value
            return (value if value is None else digest_of(value)) != self._delivered.get(key, [None])[0]

        return [key for key, value, _, _ in items if key in self._postponed or is_new(key, value)]

    def known_keys(self) -> Iterator[bytes]:
        """Iterate over the keys of the events, and then over all keys known to exist."""
        return chain(self._items, self._view.versions)

    def next_postponed(self, count: int, size: int) -> list[bytes]:
        """Return the oldest postponed keys, up to `count` and about `size` bytes of values."""
        keys = []
        for key, value_size in islice(self._postponed.items(), count):
            keys.append(key)
            if (size := size - value_size) < 0:
                break
        return keys

    def lacking(self, reports: Iterable[tuple[bytes, int, int]]) -> list[tuple[bytes, int, int]]:
        """Return those of a standby's reports that may be newer than what has been read."""
        versions = self._view.versions
        return [
            (key, version, size)
            for key, version, size in reports
            if (version > versions.get(key, 0) if version else key in versions or key in self.being_read)
        ]

    def add_missed(self, reports: list[tuple[bytes, int, int]]) -> None:
        """Remember a standby's reports for `take_missed`."""
        self._missed.update({each[0]: each for each in reports[: _MISSED_MAX - len(self._missed)]})

    @property
    def has_missed(self) -> bool:
        """Whether `take_missed` may return a key."""
        return bool(self._missed)

    def take_missed(self, count: int, size: int) -> list[bytes]:
        """Remove and return the keys that are still missed, up to `count` and about `size` bytes of values."""
        keys: list[bytes] = []
        while self._missed and len(keys) < count and size >= 0:
            for key, _, value_size in self.lacking([self._missed.pop(next(iter(self._missed)))]):
                keys.append(key)
                size -= value_size
        return keys

    def oldest_keys(self, count: int) -> list[bytes]:
        """Return the keys of the next events."""
        return list(islice(self._items, count))

    def is_fresh(self, now: float) -> bool:
        """Whether there is a next event that may be delivered without reading its key again."""
        for key in self._items:
            return now <= self._fresh_until[key]
        return False

    def keep_fresh(self, keys: list[bytes], until: float) -> None:
        """Let the events of these keys be delivered as they are until the given time."""
        self._fresh_until.update({key: until for key in keys if key in self._items})

    def add_postponed(self, keys: list[bytes], items: list[Item], fresh_until: float) -> None:
        """Add the results of reading these postponed keys. Those without one are left to the next scan."""
        for key in keys:
            del self._postponed[key]
        for key in set(keys).difference([item.key for item in items]):
            self._view.give_up(key)
        self.add(WatchBatch(items), fresh_until)

    def add(
        self,
        batch: WatchBatch,
        fresh_until: float,
        overtaken: Collection[bytes] = (),
        values: Values = Values.KEPT,
        may_be_older: bool = False,
    ) -> None:
        """Add the changes in a batch.

        The `overtaken` keys have been read while it was on its way. With `may_be_older`, any key may have been (W11).
        """
        items, versions = self._items, self._view.versions

        def admits(item: Item) -> bool:
            key, value, version, _ = item
            is_overtaken = may_be_older or key in overtaken
            if is_overtaken and 0 < version < versions.get(key, 0):
                if self._skips_renewals:
                    self._postponed[key] = len(value or b"")  # The node takes the watch to hold this value (W13).
                return False
            # An absent key has no version, so only another read shows which of two states is the later one.
            is_unordered = is_overtaken and not (version and key in versions)
            is_kept = value is None or values is Values.KEPT or (values is Values.REPLACING and key in items)
            if is_unordered or not is_kept:
                size = BATCH_BYTES // len(batch.items) if value == b"" and not is_kept else len(value or b"")
                self._postponed[key] = size
                return False
            if key not in versions and key not in items:
                self._created.add(key)
            return True

        for item in self._view.apply(batch, admits):
            key = item.key
            if (item.value is None and key in self._created) or (self._delivered and self._is_renewal(item)):
                self._remove(key)
            else:
                # A scan infers deletes at its end, which may be long after it has passed their keys. Such a key may
                # exist again by now, so its event is never fresh.
                is_inferred = batch.ends_scan and item.value is None
                self._bytes += len(item.value or b"") - (len(items[key].value or b"") if key in items else 0)
                items[key], self._fresh_until[key] = item, -math.inf if is_inferred else fresh_until
        if batch.begins_scan and not batch.ends_scan:
            # These keys may have been created after this page was read. The scan's end would take them to be deleted.
            for key in sorted(versions.keys() & overtaken):
                self._postponed.setdefault(key, 0)
                self._view.postpone(key)
        if self._postponed and not may_be_older:
            # Otherwise a watch that takes no events would keep the name of every key that comes and goes.
            for key, _, version, _ in batch.items:
                if not version and key not in versions and key not in overtaken:
                    self._postponed.pop(key, None)
        if self._missed:
            self._missed = {each[0]: each for each in self.lacking(self._missed.values())}
        if self._first_state is None and self._view.is_complete and not self._postponed:
            self._first_state = set(items)

    def take(self) -> Event:
        """Remove and return the next event."""
        key, value, version, expires_at = next(iter(self._items.values()))
        self._remove(key)
        if value is None:
            self._delivered.pop(key, None)
        elif self._skips_renewals:
            self._delivered[key] = digest_of(value), bool(expires_at)
        return Event(key, value, version)

    def take_first_state(self) -> list[Event]:
        """Remove and return the events up to the last one of the first state."""
        events = []
        while self._first_state:
            events.append(self.take())
        return events

    def _is_renewal(self, item: Item) -> bool:
        """Whether the item differs from the delivered state only in its TTL."""
        if item.value is None or item.key not in self._delivered:
            return False
        digest, had_ttl = self._delivered[item.key]
        if not (had_ttl or item.expires_at) or digest != digest_of(item.value):
            return False
        self._delivered[item.key] = digest, bool(item.expires_at)
        return True

    def _remove(self, key: bytes) -> None:
        if (item := self._items.pop(key, None)) is not None:
            self._bytes -= len(item.value or b"")
        self._fresh_until.pop(key, None)
        self._created.discard(key)
        if self._first_state is not None:
            self._first_state.discard(key)
