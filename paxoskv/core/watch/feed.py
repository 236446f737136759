"""All watches of one key or prefix on one node. They share every read.

A hint only marks a key. While polls wait, the feed reads in *rounds*, one at a time. A round reads the hinted keys, and
the keys that its watchers have yet to be sent. Results that differ from the last ones enter the list of changes, and
each watcher gets the changes after its position. Every replica sends a hint for the same write, but only the first
read finds a change, so the others wake nobody. A slow watcher costs only its position.

A watcher that is new, or may have missed a change, scans the prefix instead. It takes the list's last position when
the scan begins, so it gets the changes that were made meanwhile afterwards.

Invariants (W4):

- A poll is answered only from reads that began after it arrived. Its client may have read a newer value itself. A late
  poll therefore waits for the next round or page, which it shares with the other late ones.
- A watcher's position passes a change only with the result of a read that found the change, or began after it.
"""

from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice
from math import inf
from typing import Final, NamedTuple

from paxoskv.core.interests import Interest
from paxoskv.core.operations import GET, OK, Operation
from paxoskv.core.records.timer_wheel import TimerWheel
from paxoskv.core.results import Result
from paxoskv.core.scan import Item, ScanOperation
from paxoskv.core.slots import SLOTS, is_in_slots
from paxoskv.core.system_keys import is_system_key
from paxoskv.core.watch.changes import Change, ChangeList
from paxoskv.core.watch.host import Host
from paxoskv.core.watch.messages import WatchBatch
from paxoskv.core.watch.pages import Pages
from paxoskv.core.watch.shards import READ_TIMEOUT_S, Shards

_BATCH_BYTES: Final = 256 * 1024
# Keys in one batch. Values may be large, so the number starts low and grows fourfold.
_WINDOW_MIN: Final = 4
_WINDOW_MAX: Final = 1024
# A round reads at most this many windows. Watchers at further positions wait for the next.
_WINDOWS_MAX: Final = 4
# A batch is current if it completes reads that began this recently, even if more hints have come since.
_RECENT_S: Final = 1.0

Reply = Callable[[WatchBatch | Result], None]
"""Receives a batch, which other watches may share, or the error of a read. After an error the watch must be closed."""


class Watch:
    """One watcher's place in its feed."""

    __slots__ = (
        "cursor",
        "feed",
        "is_current",
        "is_standby",
        "position",
        "reply",
        "scan_began_at",
        "skips_renewals",
        "slowest_page_s",
        "unread",
        "unsure_until",
        "waits",
    )

    def __init__(self, feed: Feed, cursor: bytes | None, is_standby: bool, skips_renewals: bool) -> None:
        self.feed = feed
        self.is_standby = is_standby
        """A standby loses changes where another watch would scan (W10)."""
        self.skips_renewals = skips_renewals
        self.position = feed.changes.last if is_standby and feed.is_prefix else -1
        self.unsure_until = 0
        """The watcher may hold another value than a change up to this number has, so it gets the next renewal (W13)."""
        self.cursor = cursor
        """Where the scan in progress continues."""
        self.unread = 0
        """The slots that the last scan has left out."""
        self.slowest_page_s = 0.0
        self.scan_began_at = -inf
        self.reply: Reply | None = None
        self.waits = True
        """Whether the poll may be held until something changes."""
        self.is_current = is_standby
        """What the last batch has told the watcher."""

    @property
    def place(self) -> tuple[int, int]:
        """Watches with the same place are owed the same changes."""
        return self.position, self.unsure_until if self.skips_renewals else self.position


class _Round(NamedTuple):
    """The reads that the waiting polls share."""

    watches: list[Watch]
    keys: dict[bytes, None]
    hinted: dict[bytes, bool]
    """The part of `Feed._hinted` that it reads."""
    last: int
    """The number of the last change when it began."""
    results: dict[bytes, Result]


class Feed:
    """Serves the polls of one interest. `poll` and `advance` leave it to their caller to advance the queue of pages."""

    def __init__(self, host: Host, interest: Interest, pages: Pages, expiries: TimerWheel, hinted_max: int) -> None:
        self.key, self.is_prefix = interest
        self.watches: dict[Watch, None] = {}
        self.changes = ChangeList()
        self.shards = Shards(host, self.key)
        self._host, self._pages, self._expiries, self._hinted_max = host, pages, expiries, hinted_max
        self._hinted: dict[bytes, bool] = {}
        """The keys to read, and whether a watcher doubts each (W13)."""
        self._hinted_since = inf
        """No hint that is waiting or being read is older than this."""
        self._waiting: dict[Watch, None] = {}
        """The polls for the next round that reads a hinted key."""
        self._due: dict[Watch, None] = {}
        """Those of them that need a round even without hints. It leaves out the others, who may be thousands."""
        self._scanning: dict[bytes | None, dict[Watch, None]] = {}
        """The polls for each queued page, by cursor. That of a scan's first page is None."""
        self._is_reading = False
        self._window = _WINDOW_MIN
        if not self.is_prefix:
            self.changes.add_unread(self.key)  # Such a list is never trimmed, so it gives a new watch its first state.

    def close(self, watch: Watch) -> None:
        """End a watch, without answering its poll."""
        watch.reply = None
        del self.watches[watch]
        self._waiting.pop(watch, None)
        self._due.pop(watch, None)
        self._scanning.get(watch.cursor, {}).pop(watch, None)

    def poll(self, watch: Watch, reply: Reply, waits: bool) -> None:
        """Call `reply` once, when something may have changed. Without `waits`, call it in any case."""
        assert watch.reply is None
        watch.reply, watch.waits = reply, waits
        if watch.is_current and self._is_reading and self._is_slow:
            _answer(watch, _batch(watch, [], False))  # It would count as current until that round ends (W7).
        self._route(watch)
        self.advance()

    def hint(self, key: bytes, is_doubted: bool = False) -> None:
        """Mark a key for the next round. Call `advance` after the last hint."""
        if is_in_slots(key, self.shards.unread):
            return  # Its read would hold up the others. The next scan covers it.
        self._hinted_since = min(self._hinted_since, self._host.now())
        self._hinted[key] = is_doubted or self._hinted.get(key, False)
        if len(self._hinted) > self._hinted_max:
            for each in self._hinted:
                self.changes.add_unread(each)
            self._hinted, self._due = {}, dict(self._waiting)
            self._compact()

    def scan_again(self) -> None:
        """Make all watchers of a prefix scan, because changes may have gone unnoticed."""
        self.changes.lose()
        self.reroute()

    def reroute(self) -> None:
        """Let the waiting watchers scan if they must."""
        for watch in self._take_waiting():
            self._route(watch)
        self._pages.advance()

    def _take_waiting(self) -> list[Watch]:
        waiting, self._waiting, self._due = self._waiting, {}, {}
        return list(waiting)

    def _must_scan(self, watch: Watch) -> bool:
        if watch.is_standby or not self.is_prefix:
            return False
        return watch.position < self.changes.lost or watch.unread != self.shards.unread

    def _route(self, watch: Watch) -> None:
        """Queue a poll for a page or a round, or answer it with a change of status."""
        if watch.reply is None:
            return
        # A scan always runs to its end. Restarting it whenever hints are lost could starve the last keys (W5).
        if watch.cursor is not None:
            self._request_page(watch)
        elif watch.unread & ~self.shards.unread:
            # Report the progress now. The watcher might leave before a slow shard's first page arrives (W6).
            watch.unread, watch.position = self.shards.unread, -1
            _answer(watch, _batch(watch, [], False))
        elif not self._must_scan(watch):
            self._waiting[watch] = None
            is_behind = watch.position < self.changes.last or not (watch.is_current or watch.unread)
            if is_behind or not watch.waits:
                self._due[watch] = None
        elif watch.is_current and (self._is_slow or self._pages.must_wait(self, None)):
            _answer(watch, _batch(watch, [], False))  # It would count as current for as long as that takes (W7).
        else:
            self._request_page(watch)

    @property
    def _is_slow(self) -> bool:
        return self.shards.timeout_s > READ_TIMEOUT_S

    # Rounds.

    def advance(self) -> None:
        """Begin a round, if polls wait and there is something to read or to tell them."""
        while self._waiting and not self._is_reading and (self._hinted or self._due):
            self._is_reading = True
            self._begin_round()

    def _owed(self, watch: Watch) -> Iterator[Change]:
        """Iterate over the changes that the watcher must be sent."""
        position, unsure_until = watch.place
        for change in self.changes.after(position):
            if not unsure_until < change.renews <= position and not is_in_slots(change.key, self.shards.unread):
                yield change

    def _begin_round(self) -> None:
        keys: dict[bytes, None] = {}
        places: dict[tuple[int, int], None] = {}
        watches: list[Watch] = []
        room = 0  # For hinted keys. A watcher that is a window behind has no use for them yet.
        for watch in self._waiting if self._hinted or self._is_slow else self._due:
            if (place := watch.place) not in places:
                if len(keys) >= _WINDOWS_MAX * self._window:
                    continue
                places[place] = None
                owed = [change.key for change in islice(self._owed(watch), self._window)]
                keys.update(dict.fromkeys(owed))
                room = max(room, self._window - len(owed))
            watches.append(watch)
        for watch in watches:
            del self._waiting[watch]
            self._due.pop(watch, None)
        if self._is_slow and (keys or self._hinted) and any(watch.is_current for watch in watches):
            self._announce_slow_round(watches)
            return
        keys.update(dict.fromkeys(islice(self._hinted, room)))
        # Removed before the read, so that a hint that arrives during it causes another (W4).
        hinted = {key: self._hinted.pop(key) for key in keys if key in self._hinted}
        round_ = _Round(watches, keys, hinted, self.changes.last, {})
        began_at = -inf if self._hinted else self._host.now()
        for key in keys:
            read = Operation(GET, key, deadline=self._host.now() + self.shards.timeout_s)
            self._host.read(read, partial(self._on_read, round_, began_at, key))
        if not keys:
            self._end_round(round_, began_at)

    def _announce_slow_round(self, watches: list[Watch]) -> None:
        """These watchers would count as current for as long as the reads may take (W7)."""
        for watch in watches:
            if watch.is_current:
                _answer(watch, _batch(watch, [], False))
            else:
                self._route(watch)
        self._is_reading = False

    def _on_read(self, round_: _Round, began_at: float, key: bytes, result: Result) -> None:
        round_.results[key] = result
        if len(round_.results) == len(round_.keys):
            self._end_round(round_, began_at)
            self.advance()
            self._pages.advance()

    def _end_round(self, round_: _Round, began_at: float) -> None:
        """`began_at` is when the round began, if it has read all keys that were hinted by then."""
        items, error = self._record(round_)
        now = self._host.now()
        self._hinted_since = max(self._hinted_since, began_at) if self._hinted else inf
        is_recent = not self._hinted or now < began_at + _RECENT_S
        is_late = now > self._hinted_since + _RECENT_S
        watches = self._take_waiting() if error is not None or self.changes.last != round_.last else []
        if error is not None:
            self._fail(error, [*round_.watches, *watches])
        collected: dict[tuple[int, int], tuple[tuple[bytes, ...], int]] = {}
        batches: dict[tuple[tuple[bytes, ...], bool, int], WatchBatch] = {}
        for watch in round_.watches:
            if watch.reply is None:
                continue
            if (place := watch.place) not in collected:
                collected[place] = self._collect(watch, items)
            keys, position = collected[place]
            must_scan = self._must_scan(watch)
            is_complete = position == self.changes.last and not must_scan
            is_current = is_complete and is_recent and not watch.unread
            if not must_scan:
                watch.position = position
            if not is_complete and not watch.is_standby:
                watch.unsure_until = self.changes.last  # It may have passed changes that later ones have replaced.
            has_news = is_current > watch.is_current or (is_current < watch.is_current and (is_late or not is_complete))
            if keys or has_news or not watch.waits:
                if (name := (keys, is_current, watch.unread)) not in batches:
                    batches[name] = _batch(watch, [items[key] for key in keys], is_current)
                _answer(watch, batches[name])
            else:
                self._route(watch)
        for watch in watches:
            self._route(watch)
        self._compact()
        self._is_reading = False

    def _record(self, round_: _Round) -> tuple[dict[bytes, Item], Result | None]:
        """Add the results to the list. Returns those that watchers may be sent, and the error of a failed read."""
        items: dict[bytes, Item] = {}
        error = None
        for key in round_.keys:
            result = round_.results[key]
            if result.status != OK or isinstance(result.value, int):
                error = result
            elif self.changes.number_of(key) <= round_.last:  # Otherwise a later hint has been listed unread.
                item = items[key] = Item(key, result.value, result.version, result.expires_at)
                self.changes.record(item, key in round_.hinted, round_.hinted.get(key, False))
        self._schedule_expiries(list(items.values()))
        if items:
            fitting = _BATCH_BYTES * len(items) // sum([_size(item) for item in items.values()])
            self._window = max(1, min(_WINDOW_MIN * len(items), fitting, _WINDOW_MAX))
        return items, error

    def _fail(self, error: Result, watches: list[Watch]) -> None:
        if self.is_prefix:
            self.changes.lose()  # The scans find out which shards still answer.
        else:
            self.changes.add_unread(self.key)
        for watch in watches:
            if watch.is_standby or not self.is_prefix:
                _answer(watch, error)

    def _collect(self, watch: Watch, items: dict[bytes, Item]) -> tuple[tuple[bytes, ...], int]:
        """Return the keys of the watcher's batch, and its position after that."""
        keys: list[bytes] = []
        room = _BATCH_BYTES
        for change in self._owed(watch):
            if change.key not in items or room < 0:
                return tuple(keys), change.number - 1
            keys.append(change.key)
            room -= _size(items[change.key])
        return tuple(keys), self.changes.last

    def _compact(self) -> None:
        if self.changes.needs_compaction:
            self.changes.compact(min([each.position for each in self.watches], default=0) if self.is_prefix else 0)

    def _schedule_expiries(self, items: list[Item]) -> None:
        for key, _, _, expires_at in items:
            if expires_at:
                self._expiries.add(key, self._host.now() + (expires_at - self._host.wall_ms()) / 1000)

    # Scans.

    def _request_page(self, watch: Watch) -> None:
        self._scanning.setdefault(watch.cursor, {})[watch] = None
        self._pages.request(self, watch.cursor)

    def begin_page(self, cursor: bytes | None) -> tuple[ScanOperation, Callable[[Result], None]] | None:
        """Implement `PageSource`."""
        if not (watches := list(self._scanning.pop(cursor))):
            return None
        began_at = self._host.now()
        if cursor is None:
            for watch in watches:
                watch.position, watch.unread = self.changes.last, 0
                watch.scan_began_at, watch.slowest_page_s = began_at, 0.0
        page = self.shards.new_page(self.key if cursor is None else cursor)
        return page, partial(self._on_page, watches, page, self.shards.unread, began_at)

    def _on_page(self, watches: list[Watch], page: ScanOperation, unread: int, began_at: float, result: Result) -> None:
        if result.status != OK:
            for watch in watches:
                _answer(watch, result)
            return
        now, unread = self._host.now(), self.shards.record_page(page, unread)
        items = [item for item in page.items if not is_system_key(item.key)]
        self._schedule_expiries(items)
        batches: dict[tuple[bool, int], WatchBatch] = {}
        for watch in watches:
            begins_scan, watch.cursor = watch.cursor is None, page.following
            watch.unread |= unread
            watch.slowest_page_s = max(watch.slowest_page_s, now - began_at)
            is_current = watch.cursor is None and self._end_scan(watch)
            if (name := (is_current, watch.unread)) not in batches:
                batches[name] = _batch(watch, items, is_current, begins_scan, page.following is None)
            _answer(watch, batches[name])
        if unread:
            self.reroute()

    def _end_scan(self, watch: Watch) -> bool:
        """Return whether the scan leaves the watcher current."""
        now = self._host.now()
        watch.unsure_until = self.changes.last
        must_scan = self._must_scan(watch)
        if not must_scan:
            self.shards.record_scan(watch.slowest_page_s)
        has_all = not (must_scan or self._hinted or self._is_reading) and watch.position == self.changes.last
        return not watch.unread and (has_all or now < watch.scan_began_at + _RECENT_S)


def _size(item: Item) -> int:
    return len(item.key) + len(item.value or b"")


def _batch(
    watch: Watch, items: list[Item], is_current: bool, begins_scan: bool = False, ends_scan: bool = False
) -> WatchBatch:
    unread = watch.unread.to_bytes(SLOTS // 8, "little") if watch.unread else b""
    return WatchBatch(items, begins_scan, ends_scan, watch.cursor or b"", unread, is_current)


def _answer(watch: Watch, outcome: WatchBatch | Result) -> None:
    reply, watch.reply = watch.reply, None
    if isinstance(outcome, WatchBatch):
        watch.is_current = outcome.is_current
    if reply is not None:
        reply(outcome)
