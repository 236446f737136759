"""A watcher's side of a watch: what it has read, and which changes a batch adds to that."""

import hashlib
from collections.abc import Callable

from paxoskv.core.scan import Item
from paxoskv.core.slots import is_in_slots, key_slot
from paxoskv.core.watch.messages import WatchBatch


class View:
    """The last version read of each existing key. It carries over when the watcher changes nodes."""

    def __init__(self, key: bytes, is_prefix: bool) -> None:
        # No key has version -1, so a single key's first state is a change even if the key is absent.
        self.versions: dict[bytes, int] = {} if is_prefix else {key: -1}
        self._is_prefix = is_prefix
        self._unlisted: set[bytes] = set()
        """The known keys that the current scan has not listed yet."""
        self._unread = 0
        """The slots that any page of the current scan has left out."""
        self._never_read = ~0
        """The slots that no finished scan has covered. At first all bits are set."""

    @property
    def is_complete(self) -> bool:
        """Whether every watched key has been read at least once."""
        return not self._never_read

    def postpone(self, key: bytes) -> None:
        """Record that the current scan has listed a key whose state will be applied later."""
        self._unlisted.discard(key)

    def give_up(self, key: bytes) -> None:
        """Record that a postponed key could not be read, so that it takes another scan."""
        self._unread |= 1 << key_slot(key)
        self._never_read |= 1 << key_slot(key)

    def apply(self, batch: WatchBatch, admits: Callable[[Item], bool] | None = None) -> list[Item]:
        """Return the changes in a batch. Those that `admits` refuses are left out, and are not recorded."""
        # Most items of a repeated scan are unchanged, and cost only these two lookups.
        versions = self.versions
        changes = [Item(*item) for item in batch.items if item[2] != versions.get(item[0], 0)]
        if batch.begins_scan:
            self._unlisted, self._unread = set(self.versions), 0
        self._unlisted.difference_update([item[0] for item in batch.items] if self._unlisted else ())
        self._unread |= int.from_bytes(batch.unread, "little")
        if batch.ends_scan:
            # A scan says nothing about the keys that it could not read (W6).
            changes += [Item(key, None, 0, 0) for key in sorted(self._unlisted) if not is_in_slots(key, self._unread)]
            self._unlisted = set()
            self._never_read &= self._unread
        elif batch.items and not self._is_prefix:
            self._never_read = 0
        if admits is not None:
            changes = list(filter(admits, changes))
        for item in changes:
            if item.version:
                self.versions[item.key] = item.version
            else:
                del self.versions[item.key]
        return changes


def digest_of(value: bytes) -> bytes:
    """Return what is kept of a value, to recognise a renewal."""
    return hashlib.blake2b(value, digest_size=16).digest()
