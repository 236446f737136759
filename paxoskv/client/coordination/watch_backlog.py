"""The events that a watch has read and not yet delivered."""

import hashlib
from collections import OrderedDict
from itertools import islice

from paxoskv.client.coordination.store import Event
from paxoskv.core.scan import Item
from paxoskv.core.watch.messages import Batch
from paxoskv.core.watch.view import View


class Backlog:
    """Holds at most one event for each key. A later state replaces it and keeps its place."""

    def __init__(self, key: bytes, is_prefix: bool, skips_renewals: bool) -> None:
        self._view = View(key, is_prefix)
        self._items: OrderedDict[bytes, Item] = OrderedDict()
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

    def oldest_keys(self, count: int) -> list[bytes]:
        """Return the keys of the next events."""
        return list(islice(self._items, count))

    def is_fresh(self, now: float) -> bool:
        """Whether the next event may be delivered without reading its key again."""
        return now <= self._fresh_until[next(iter(self._items))]

    def keep_fresh(self, keys: list[bytes], until: float) -> None:
        """Let the events of these keys be delivered as they are until the given time."""
        self._fresh_until.update({key: until for key in keys if key in self._items})

    def add(self, batch: Batch, fresh_until: float) -> None:
        """Add the changes in a batch."""
        absent = {fields[0] for fields in batch.items if fields[0] not in self._view.versions}
        for item in self._view.apply(batch):
            key = item.key
            if key in absent and key not in self._items:
                self._created.add(key)
            if (item.value is None and key in self._created) or self._is_renewal(item):
                self._remove(key)
            else:
                self._items[key], self._fresh_until[key] = item, fresh_until
        if self._first_state is None and self._view.is_complete:
            self._first_state = set(self._items)

    def take(self) -> Event:
        """Remove and return the next event."""
        key, value, version, expires_at = next(iter(self._items.values()))
        self._remove(key)
        if value is None:
            self._delivered.pop(key, None)
        elif self._skips_renewals:
            self._delivered[key] = _digest(value), bool(expires_at)
        return Event(key, value, version)

    def _is_renewal(self, item: Item) -> bool:
        """Whether the item differs from the delivered state only in its TTL."""
        if item.value is None or item.key not in self._delivered:
            return False
        digest, had_ttl = self._delivered[item.key]
        if not (had_ttl or item.expires_at) or digest != _digest(item.value):
            return False
        self._delivered[item.key] = digest, bool(item.expires_at)
        return True

    def _remove(self, key: bytes) -> None:
        self._items.pop(key, None)
        self._fresh_until.pop(key, None)
        self._created.discard(key)
        if self._first_state is not None:
            self._first_state.discard(key)


def _digest(value: bytes) -> bytes:
    return hashlib.blake2b(value, digest_size=16).digest()
