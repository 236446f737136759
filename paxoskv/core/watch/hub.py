"""A node's side of its watches: one feed for each interest, and what the feeds have in common."""

from collections.abc import Iterable
from math import inf
from typing import Final

from paxoskv.core.interests import Interest, Interests
from paxoskv.core.operations import GET, OK, Operation
from paxoskv.core.records.timer_wheel import TimerWheel
from paxoskv.core.results import Result
from paxoskv.core.system_keys import MAP_KEY, is_system_key
from paxoskv.core.watch.feed import Feed, Reply, Watch
from paxoskv.core.watch.host import Host
from paxoskv.core.watch.pages import Pages
from paxoskv.core.watch.shards import PROBE_S

TICK_S: Final = 0.05
# Beyond this many hinted keys, a feed lists them as changed without reading them first.
_HINTED_MAX: Final = 4096
# The limit on the lists of changes of all prefixes together.
_CHANGES_BYTES: Final = 64 * 1024 * 1024
_EXPIRIES_BYTES: Final = 16 * 1024 * 1024
_EXPIRIES_PER_TICK: Final = 1024


class Hub:
    """Serves polls. `probes` is for an engine whose hints stop silently when its node is cut off."""

    def __init__(
        self, host: Host, probes: bool, hinted_max: int = _HINTED_MAX, changes_bytes: int = _CHANGES_BYTES
    ) -> None:
        self.feeds: dict[Interest, Feed] = {}
        self._host = host
        self._hinted_max, self._changes_bytes = hinted_max, changes_bytes
        self._interests = Interests()
        self._pages = Pages(host)
        self._expiries = TimerWheel(TICK_S, _EXPIRIES_BYTES)
        """Reading a key when it expires deletes it, even if the node that should do so has failed."""
        self._probe_at = 0.0 if probes else inf
        self._sizes: dict[Feed, int] = {}
        """The bytes of each prefix's list of changes, when the feed was last active."""
        self._size = 0
        self._active: dict[Feed, None] = {}
        """The feeds of prefixes that have been hinted or polled since the last tick, or that have unread slots."""

    def open(
        self,
        interest: Interest,
        cursor: bytes | None = None,
        is_standby: bool = False,
        skips_renewals: bool = False,
    ) -> Watch:
        """Start a watch. Its first batches are the current state.

        With `cursor`, they first finish the watcher's earlier scan (W5).
        """
        if (feed := self.feeds.get(interest)) is None:
            feed = self.feeds[interest] = Feed(self._host, interest, self._pages, self._expiries, self._hinted_max)
            self._interests.update(interest, True)
            self._host.follow(interest, True)
        watch = Watch(feed, cursor, is_standby, skips_renewals)
        feed.watches[watch] = None
        return watch

    def close(self, watch: Watch) -> None:
        """End a watch, without answering its poll."""
        feed = watch.feed
        feed.close(watch)
        if not feed.watches:
            interest = feed.key, feed.is_prefix
            del self.feeds[interest]
            self._size -= self._sizes.pop(feed, 0)
            self._active.pop(feed, None)
            self._interests.update(interest, False)
            self._host.follow(interest, False)

    def poll(self, watch: Watch, reply: Reply, waits: bool = True) -> None:
        """Call `reply` once, when something may have changed. Without `waits`, call it in any case."""
        if watch.feed.is_prefix:
            self._active[watch.feed] = None
        watch.feed.poll(watch, reply, waits)
        self._pages.advance()

    def doubt(self, interest: Interest, keys: Iterable[bytes]) -> None:
        """Send these keys' states even to watchers that skip renewals. One of them has read the keys itself (W13)."""
        if (feed := self.feeds.get(interest)) is not None:
            for key in keys:
                feed.hint(key, is_doubted=True)
            self._advance([feed])

    def on_hints(self, hints: Iterable[Interest]) -> None:
        """Handle `Effects.hints`."""
        touched: dict[Feed, None] = {}
        for key, is_prefix in hints:
            if is_system_key(key):
                continue
            if not is_prefix:
                for interest in self._interests.covering(key):
                    touched[feed := self.feeds[interest]] = None
                    feed.hint(key)
            elif (key, True) in self.feeds:
                self.feeds[key, True].scan_again()
        self._advance(touched)

    def _advance(self, feeds: Iterable[Feed]) -> None:
        for feed in feeds:
            if feed.is_prefix and feed.watches:
                self._active[feed] = None
            feed.advance()
        self._pages.advance()

    def tick(self) -> None:
        """Handle expiries, probe the cluster and bound the memory. Call this every `TICK_S` while there are watches."""
        now = self._host.now()
        self.on_hints([(key, False) for key in self._expiries.take(now, _EXPIRIES_PER_TICK)])
        active, self._active = self._active, {}
        for feed in active:
            self._measure(feed)
            if feed.shards.unread:
                self._active[feed] = None
                feed.shards.probe_if_due(feed.scan_again)
        if self._size > self._changes_bytes:
            self._trim()
        if self._probe_at <= now and self.feeds:
            self._probe_at = now + PROBE_S
            self._host.read(Operation(GET, MAP_KEY, deadline=now + PROBE_S), self._on_probe)

    def _measure(self, feed: Feed) -> None:
        self._size += feed.changes.size - self._sizes.get(feed, 0)
        self._sizes[feed] = feed.changes.size

    def _trim(self) -> None:
        """Halve the lists that are at least as large as the average."""
        average = self._size / len(self._sizes)
        trimmed = [feed for feed, size in self._sizes.items() if size >= average]
        for feed in trimmed:
            feed.changes.trim()
            self._measure(feed)
        for feed in trimmed:
            feed.reroute()

    def _on_probe(self, result: Result) -> None:
        if result.status != OK:
            self.on_hints(self._interests.all())  # These reads fail too, and their watchers move to another node.
