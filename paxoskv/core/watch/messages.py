"""The request and the reply of the watch call.

A node refuses a longer tuple than it knows. One of release 0.6.0 lacks the capability `WATCH_FEEDS`, and knows the
first `BASIC_FIELDS` fields of a poll.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

WATCH_CALL: Final = "watch"
BASIC_FIELDS: Final = 5
DOUBTED_MAX: Final = 256
"""The most keys in one `DOUBT`."""

# The actions of a poll.
WAIT: Final = 1
"""Answer when something may have changed."""
CONFIRM: Final = 2
"""Answer even if nothing has changed."""
CLOSE: Final = 3
"""Forget the watch."""
STAND_BY: Final = 4
"""Like `WAIT`, but never scan, and answer with `Versions`."""
DOUBT: Final = 5
"""The watcher has read new values of `keys` itself, so their next states count as changes and not as renewals."""
RESCAN: Final = 6
"""Like `WAIT`, but drop the scan in progress, and begin another."""


class Poll(NamedTuple):
    """Asks for a watch's next batch. A node that does not know the id starts with the current state."""

    watch_id: bytes
    key: bytes
    is_prefix: bool
    action: int = 0
    """The default lets a client that sends none learn that it is too old."""
    cursor: bytes = b""
    """From the last batch. A node that does not know the id first finishes that scan."""
    skips_renewals: bool = False
    """The node may leave out a change of only the TTL. The first poll decides."""
    has_state: bool = False
    """The watcher has read the prefix before, so the pages of a scan have empty values."""
    keys: Sequence[bytes] = ()


class Versions(NamedTuple):
    """The reply to a standby's poll: keys that may have changed."""

    keys: Sequence[tuple[bytes, int, int]]
    """Each key, its version and the size of its value."""
    has_more: bool = False
    """Further keys wait to be read."""


class WatchBatch(NamedTuple):
    """The reply to a poll, `Batch` in the wire format: results of reads that began after the poll arrived."""

    items: Sequence[tuple[bytes, bytes | None, int, int]]
    """`Item`s. An absent key has the value None and version 0.

    The field types are spelled out because the decoder needs them, and the compiled `Item` does not keep them.
    """
    begins_scan: bool = False
    ends_scan: bool = False
    """The batches since the last `begins_scan` list all keys of the prefix, except those in their `unread` slots."""
    cursor: bytes = b""
    """Where the scan continues, if one is in progress."""
    unread: bytes = b""
    """The slots that this node's scan has had to leave out, as a little-endian bit set."""
    is_current: bool = False
    """The watcher now has the state of all its keys, as of a moment ago."""
