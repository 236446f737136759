"""A feed's list of changed keys, with each key once, in the order of their last changes.

Changes are numbered, and a watcher holds only a position: the number up to which it has been sent them. The list has
no values. A watcher that is behind gets those from a new read, so it never needs more than one batch for each key.
"""

from bisect import bisect_right
from collections.abc import Iterator
from typing import Final, NamedTuple

from paxoskv.core.scan import Item
from paxoskv.core.watch.view import digest_of

_UNREAD: Final = -1
# The memory of a change apart from its key, including that of one replaced change that awaits compaction.
_CHANGE_BYTES: Final = 400
_COMPACTED_MIN: Final = 64


class Change(NamedTuple):
    """A key's last change."""

    number: int
    key: bytes
    version: int
    """What the feed's last read has found: 0 for an absent key, or `_UNREAD`."""
    digest: bytes
    """Of the value, if the key has a TTL."""
    renews: int
    """The number of the key's previous change, if only the TTL differs from that. Otherwise 0."""


class ChangeList:
    """Appending takes constant time. Replaced changes stay in the log until `compact`."""

    def __init__(self) -> None:
        self.last = 0
        """The position of a watcher that has been sent everything."""
        self.lost = 0
        """A watcher at a lower position may lack changes that are not in the list, and so must scan."""
        self.size = 0
        """Bytes of memory."""
        self._latest: dict[bytes, Change] = {}
        self._log: list[Change] = []
        self._compacted = _COMPACTED_MIN
        """The length of the log after the last compaction."""

    def after(self, position: int) -> Iterator[Change]:
        """Iterate over the changes that a watcher at this position has not been sent."""
        log, latest = self._log, self._latest
        for index in range(bisect_right(log, position, key=lambda change: change.number), len(log)):
            if latest[log[index].key] is log[index]:
                yield log[index]

    def number_of(self, key: bytes) -> int:
        """Return the number of the key's last change, or 0."""
        return self._latest[key].number if key in self._latest else 0

    def add_unread(self, key: bytes) -> None:
        """Record that a key may have changed."""
        self._append(key, _UNREAD, b"", 0)

    def record(self, item: Item, is_hinted: bool, is_doubted: bool) -> None:
        """Record the result of a read, unless the list has that state already.

        With `is_doubted`, a watcher may hold a value that the feed has never seen, so the result is no renewal (W13).
        """
        key, value, version, expires_at = item
        before = self._latest.get(key)
        # An absent key has no version, and a watcher may have read a value between two absences (W4).
        may_differ = (is_hinted and not version) or (is_doubted and before is not None and before.renews)
        if before is None or before.version != version or may_differ:
            digest = digest_of(value) if value is not None and expires_at else b""
            renews = before.number if before is not None and digest and before.digest == digest else 0
            self._append(key, version, digest, 0 if is_doubted else renews)

    def _append(self, key: bytes, version: int, digest: bytes, renews: int) -> None:
        self.last += 1
        if key not in self._latest:
            self.size += _CHANGE_BYTES + 2 * len(key)
        change = self._latest[key] = Change(self.last, key, version, digest, renews)
        self._log.append(change)

    def lose(self) -> None:
        """Make every watcher scan."""
        self.last = self.lost = self.last + 1

    @property
    def needs_compaction(self) -> bool:
        """Whether the log has doubled since it was last compacted."""
        return len(self._log) > 2 * self._compacted

    def compact(self, passed: int) -> None:
        """Drop the replaced changes, and the deletes up to the position that all watchers have `passed`."""
        self._keep([change for change in self.after(0) if change.version > 0 or change.number > passed])

    def trim(self) -> None:
        """Drop the older half of the list. The watchers that have not been sent it must scan."""
        changes = list(self.after(0))
        if count := (len(changes) + 1) // 2:
            self.lost = max(self.lost, changes[count - 1].number)
            self._keep(changes[count:])

    def _keep(self, changes: list[Change]) -> None:
        self._log, self._latest = changes, {change.key: change for change in changes}
        self._compacted = max(len(changes), _COMPACTED_MIN)
        self.size = _CHANGE_BYTES * len(changes) + 2 * sum(map(len, self._latest))
