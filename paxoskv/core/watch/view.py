"""A watcher's side of a watch: what it has seen, and which events a batch of reads adds to that."""

from collections.abc import Sequence
from typing import Final, NamedTuple

from paxoskv.core.scan import Item

WATCH_CALL: Final = "watch"


class Poll(NamedTuple):
    """Asks for a watch's next batch. A node that does not know the id starts with the current state."""

    watch_id: bytes
    key: bytes
    is_prefix: bool


class Batch(NamedTuple):
    """The reply to a poll: results of reads that began after the poll arrived."""

    items: Sequence[tuple[bytes, bytes | None, int, int]]
    """`Item`s. An absent key has the value None and version 0.

    The field types are spelled out because the decoder needs them, and the compiled `Item` does not keep them.
    """
    begins_scan: bool = False
    ends_scan: bool = False
    """The batches since the last `begins_scan` list all keys of the prefix."""


class View:
    """The last delivered version of each existing key. It carries over when the watcher changes nodes."""

    def __init__(self, key: bytes, is_prefix: bool) -> None:
        # No key has version -1, so a single key's first state is an event even if the key is absent.
        self.versions: dict[bytes, int] = {} if is_prefix else {key: -1}
        self._unlisted: set[bytes] = set()
        """The known keys that the current scan has not listed yet."""

    def apply(self, batch: Batch) -> list[Item]:
        """Return the changes in a batch."""
        items = [Item(*fields) for fields in batch.items]
        if batch.begins_scan:
            self._unlisted = set(self.versions)
        self._unlisted.difference_update([item.key for item in items])
        if batch.ends_scan:
            items += [Item(key, None, 0, 0) for key in sorted(self._unlisted)]
            self._unlisted = set()
        changes = [item for item in items if item.version != self.versions.get(item.key, 0)]
        for item in changes:
            if item.version:
                self.versions[item.key] = item.version
            else:
                del self.versions[item.key]
        return changes
