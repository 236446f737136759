"""A subscription's sequence of long polls. It changes nodes after a failure, or if another may reach more shards."""

import asyncio
import contextlib
import math
from typing import Final, NamedTuple

from paxoskv.client.nodes.link import Link
from paxoskv.client.nodes.routing import Router
from paxoskv.client.requests.failover import BACKOFF_S_MAX, Failover
from paxoskv.client.store import is_transient
from paxoskv.core.errors import PaxosKVError
from paxoskv.core.scan import ALL_SLOTS
from paxoskv.core.watch.messages import (
    BASIC_FIELDS,
    CLOSE,
    CONFIRM,
    DOUBT,
    RESCAN,
    WAIT,
    WATCH_CALL,
    Poll,
    WatchBatch,
)
from paxoskv.wire.client import WATCH_FEEDS
from paxoskv.wire.net.machine import current_machine

# How long a watch stays on a node that cannot read all shards: if another node may read more, and if all have been
# tried. Each change of node costs a scan.
_STAY_S: Final = 4.0
_STAY_S_MAX: Final = 60.0


class Topic(NamedTuple):
    """What a watch follows."""

    key: bytes
    is_prefix: bool
    skips_renewals: bool

    def new_poll(self, action: int) -> Poll:
        """Return the first poll under a new id."""
        watch_id = current_machine().rng.randbytes(16)
        return Poll(watch_id, self.key, self.is_prefix, action, skips_renewals=self.skips_renewals)


def has_feeds(link: Link) -> bool:
    """Whether the connected node knows all fields and actions of a poll."""
    connection = link.connection
    return connection is not None and connection.hello is not None and WATCH_FEEDS in connection.hello.capabilities


def known_fields(link: Link, poll: Poll) -> tuple[object, ...]:
    """Return the part of a poll that the connected node accepts."""
    return poll if has_feeds(link) else poll[:BASIC_FIELDS]


class Polls:
    """Polls one node at a time."""

    def __init__(self, router: Router, topic: Topic) -> None:
        self.link: Link | None = None
        """The node that has the watch, if any."""
        self.topic = topic
        self.is_scanning = False
        self.has_state = False
        """Whether the next page may lack its values."""
        self.lacks_values = False
        """Whether the last batch was such a page."""
        self._router = router
        self._failover = Failover(router)
        self._poll = Poll(b"", topic.key, topic.is_prefix, WAIT)
        self._unread: dict[Link, int] = {}
        """The slots that each node has left out since the watch was last whole. A failed poll counts as all slots."""
        self._partial_since = math.inf
        """When a scan on `link` first ended with unread slots, since the node last made progress."""
        self._stalled = 0
        """The slots that `link` has left out ever since its first partial scan. Reading one of them is progress."""
        self._failure: PaxosKVError | None = None

    async def next_batch(self, waits: bool) -> WatchBatch:
        """Poll once. Without `waits`, the node answers at once. After an error, the next call tries another node."""
        if self.link is None or self.is_scanning or self._partial_since == math.inf:
            return await self._next_batch(waits)
        link, unread = self.link, self._unread[self.link]
        stay_s = _STAY_S if self._pick(unread) else _STAY_S_MAX
        if (seconds := self._partial_since + stay_s - current_machine().monotonic()) > 0:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    return await self._next_batch(waits)
        self.close()
        if stay_s == _STAY_S_MAX:
            self._unread = {link: unread}
        return await self._next_batch(waits, unread)

    async def _next_batch(self, waits: bool, wanted: int = ALL_SLOTS) -> WatchBatch:
        link = self.link = self.link or self._choose(wanted)
        if link is None:
            await self._failover.start_over(BACKOFF_S_MAX)
            raise (self._failure or self._router.unreachable(BACKOFF_S_MAX)).with_traceback(None)
        action = self._poll.action if waits or self._poll.action == RESCAN else CONFIRM
        poll = self._poll._replace(action=action, has_state=self.has_state and has_feeds(link))
        try:
            batch = await link.call(WATCH_CALL, known_fields(link, poll), WatchBatch, fails_over=True)
        except PaxosKVError as error:
            if is_transient(error):
                self._unread[link], self._failure = ALL_SLOTS, error
                self._failover.tried.add(link)
                self.close()
            raise
        self.is_scanning = bool(batch.cursor)
        self._poll = poll._replace(action=WAIT, cursor=batch.cursor)  # Starting over could starve the last keys (W5).
        self.lacks_values = poll.has_state and bool(batch.cursor or batch.ends_scan)
        if batch.unread:
            unread = self._unread[link] = int.from_bytes(batch.unread, "little")
            if self._stalled & ~unread:
                # A shard that comes and goes counts only once, or it could keep the watch from one that is cut off.
                self._partial_since, self._stalled = math.inf, self._stalled & unread
            if batch.ends_scan:
                self._stalled = self._stalled or unread
                self._partial_since = min(self._partial_since, current_machine().monotonic())
        else:
            self._partial_since, self._stalled = math.inf, 0
            if batch.is_current:
                self._unread.clear()
        return batch

    def begin_scan_again(self) -> None:
        """Make the next poll begin a new scan."""
        self._poll = self._poll._replace(action=RESCAN, cursor=b"")

    async def doubt(self, keys: list[bytes]) -> None:
        """Make the node send these keys' next states, even if it takes them for renewals (W13)."""
        if (link := self.link) is None:
            return  # A node that takes over the watch scans.
        # Without a connection the call must fail, because the node may still have the watch.
        if link.connection is not None and link.connection.verified and not has_feeds(link):
            return  # A node of 0.6.0 sends every renewal.
        watch_id = self._poll.watch_id
        try:
            await link.call(WATCH_CALL, self._poll._replace(action=DOUBT, keys=keys), type(None), fails_over=True)
        except PaxosKVError:
            if self.link is link and self._poll.watch_id == watch_id:
                raise

    def close(self) -> None:
        """Make the node forget the watch.

        Cancelling the poll is not enough. If the node has already replied, it keeps the watch for the next poll.
        """
        link, self.link, self._partial_since, self._stalled = self.link, None, math.inf, 0
        if link is not None:
            link.notify(WATCH_CALL, known_fields(link, self._poll._replace(action=CLOSE)))

    def _pick(self, wanted: int) -> Link | None:
        """Return a node that may be able to read some of the `wanted` slots."""
        useless = [link for link, unread in self._unread.items() if not wanted & ~unread]
        # Routed like a write, to the Raft leader. A follower may learn of a commit only with the next heartbeat, which
        # would delay the event.
        link = self._router.pick(self._poll.key, useless, False)
        return link if link is not None and link.usable else None

    def _choose(self, wanted: int) -> Link | None:
        router, key = self._router, self._poll.key
        router.check_open()
        link = self._pick(wanted) or self._pick(ALL_SLOTS)
        if link is None:
            router.check_reachable()
            self._unread.clear()
            if self._pick(ALL_SLOTS) is None:  # Otherwise nodes answer, and their error is the cause.
                self._failure = None
            return None
        if key or not self._poll.is_prefix:
            link.check(key, None, None)
        router.has_sent = True
        # Under the old id, a node that still has the watch would go on after its last batch. If that reply was lost,
        # its changes would never arrive. A new id makes the node start with the current state.
        self._poll = self.topic.new_poll(WAIT)._replace(cursor=self._poll.cursor)
        return link
