"""The request and the reply of the watch call.

A node refuses a longer tuple than it knows. One without the capability `WATCH_FEEDS` knows the first `BASIC_FIELDS`
fields of a poll. Release e889a799 knows only the first `PLAIN_FIELDS` fields of a poll and of a batch.

Its client with a current node: the node keeps the cursors of recently forgotten watches, so W5 holds until the client
changes nodes. W8 does not hold. After five seconds with unread slots the node fails the poll, so that the client tries
another. A scan with unread slots is not marked as ended, so a delete that only a scan can find waits for the shard.

A current client with its node: the client sends plain polls on that connection, and W5 and W6 do not hold. The watch
counts as current after any batch that leaves no scan unfinished.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

WATCH_CALL: Final = "watch"
PLAIN_FIELDS: Final = 3
BASIC_FIELDS: Final = 5
DOUBTED_MAX: Final = 256
"""The most keys in one `DOUBT`."""

# The actions of a poll.
PLAIN: Final = 0
"""Like `WAIT`, from a client that knows only the plain fields."""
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
    action: int = PLAIN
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
