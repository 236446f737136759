"""A node's side of its watches.

A hint only marks a key as dirty. Dirty keys are read when the watcher polls, and it polls once it has consumed the last
batch. Its reads therefore follow each other, which keeps events in order, and a slow watcher costs only its dirty set.

These reads do not wait for a shard that has failed one. Probes beside them, which produce no events, find out when it
answers again.
"""

from collections.abc import Callable, Iterable
from itertools import islice
from typing import Final, Protocol

from paxoskv.core.interests import Interest, Interests
from paxoskv.core.operations import GET, OK, Operation
from paxoskv.core.records.timer_wheel import TimerWheel
from paxoskv.core.results import Result
from paxoskv.core.scan import ALL_SLOTS, Item, ScanOperation, after, prefix_end
from paxoskv.core.slots import SLOTS, hash_tag, is_in_slots, key_slot
from paxoskv.core.system_keys import MAP_KEY, is_system_key
from paxoskv.core.watch.messages import WatchBatch

TICK_S: Final = 0.05
DIRTY_KEYS_MAX: Final = 1024
"""With more dirty keys than this, a watch forgets them and scans its prefix again."""
_READ_TIMEOUT_S: Final = 2.0
# The timeout of a shard's probe, and the most to which a slow shard raises that of a watch's reads.
_READ_TIMEOUT_S_MAX: Final = 8.0
_PROBE_S: Final = 1.0
_BATCH_BYTES: Final = 256 * 1024
# Concurrent reads of one watch. Values may be large, so the number starts low and grows fourfold.
_READS_MIN: Final = 4
_READS_MAX: Final = 256
_EXPIRIES_BYTES: Final = 16 * 1024 * 1024
# A batch is current if it completes a round of reads that began this recently, even if more hints have come since.
_ROUND_S_MAX: Final = 1.0
_NEVER: Final = float("inf")

Reply = Callable[[WatchBatch | Result], None]
"""Receives a batch, or the error of a read. After an error the watch must be closed."""


class Host(Protocol):
    """The node on which a hub runs."""

    def now(self) -> float:
        """Monotonic seconds."""

    def wall_ms(self) -> int:
        """Wall-clock milliseconds."""

    def follow(self, interest: Interest, is_watched: bool) -> None:
        """Pass a change of interest to the engine."""

    def read(self, operation: Operation, then: Callable[[Result], None]) -> None:
        """Run a get or a `ScanOperation` through this node's engine. `then` is called later."""


class Watch:
    """One watcher's pending work."""

    __slots__ = (
        "cursor",
        "dirty",
        "interest",
        "is_current",
        "is_reading",
        "is_standby",
        "needs_scan",
        "partial_since",
        "probe_s",
        "recovered",
        "reply",
        "scan_began_at",
        "slowest_page_s",
        "stuck",
        "timeout_s",
        "unread",
        "window",
    )

    def __init__(self, interest: Interest, cursor: bytes | None, unread: int, is_standby: bool) -> None:
        self.interest = interest
        self.is_standby = is_standby
        """A standby loses changes where another watch would scan (W10)."""
        self.needs_scan = interest[1] and not is_standby
        self.dirty: dict[bytes, None] = {} if interest[1] else {interest[0]: None}
        self.cursor = cursor
        """Where the scan in progress continues."""
        self.unread = unread
        """The slots that reads leave out. It only grows during a scan."""
        self.stuck: list[bytes] = []
        """The keys whose failed reads have added to `unread`."""
        self.recovered = 0
        """The unread slots that have answered a probe. The next scan includes them."""
        self.probe_s = 0.0
        """How long the latest probe took."""
        self.partial_since = _NEVER
        """When a scan first ended with unread slots, if it still has some."""
        self.timeout_s = _READ_TIMEOUT_S
        self.slowest_page_s = 0.0
        self.scan_began_at = -_NEVER
        self.reply: Reply | None = None
        self.is_current = False
        """What the last batch has told the watcher."""
        self.is_reading = False
        self.window = _READS_MIN


class Hub:
    """Serves polls. `probes` is for an engine whose hints stop silently when its node is cut off."""

    def __init__(self, host: Host, probes: bool, dirty_keys_max: int = DIRTY_KEYS_MAX) -> None:
        self._host = host
        self._dirty_keys_max = dirty_keys_max
        self._interests = Interests()
        self._watches: dict[Interest, dict[Watch, None]] = {}
        self._expiries = TimerWheel(TICK_S, _EXPIRIES_BYTES)
        """Reading a key when it expires deletes it, even if the node that should do so has failed."""
        self._probe_at = 0.0 if probes else _NEVER
        self._partial: dict[Watch, float] = {}
        """The watches with unread slots, and when to probe those. That is never while a probe runs."""

    def open(self, interest: Interest, cursor: bytes | None = None, unread: int = 0, is_standby: bool = False) -> Watch:
        """Start a watch. Its first batches are the current state.

        With `cursor`, they first finish the watcher's earlier scan, which has left out the `unread` slots (W5).
        """
        if interest not in self._watches:
            self._watches[interest] = {}
            self._interests.update(interest, True)
            self._host.follow(interest, True)
        watch = Watch(interest, cursor, unread, is_standby)
        self._watches[interest][watch] = None
        return watch

    def close(self, watch: Watch) -> None:
        """End a watch, without answering its poll."""
        watch.reply = None
        self._partial.pop(watch, None)
        del self._watches[watch.interest][watch]
        if not self._watches[watch.interest]:
            del self._watches[watch.interest]
            self._interests.update(watch.interest, False)
            self._host.follow(watch.interest, False)

    def poll(self, watch: Watch, reply: Reply, waits: bool = True) -> None:
        """Call `reply` once, when something may have changed. Without `waits`, call it in any case."""
        assert watch.reply is None
        watch.reply = reply
        self._serve(watch)
        if not waits and watch.reply is reply and not watch.is_reading:
            self._answer(watch, self._batch(watch, [], -_NEVER))

    def on_hints(self, hints: Iterable[Interest]) -> None:
        """Handle `Effects.hints`."""
        touched: dict[Watch, None] = {}
        for key, is_prefix in hints:
            if is_system_key(key):
                continue
            for interest in [(key, True)] if is_prefix else self._interests.covering(key):
                for watch in self._watches.get(interest, ()):
                    if not is_prefix and is_in_slots(key, watch.unread):
                        continue  # Its read would hold up the others. The next scan covers it.
                    touched[watch] = None
                    if is_prefix or (interest[1] and len(watch.dirty) >= self._dirty_keys_max):
                        if not watch.is_standby:
                            watch.needs_scan, watch.dirty = True, {}
                    elif not watch.needs_scan:
                        watch.dirty[key] = None
        for watch in touched:
            self._serve(watch)

    def tick(self) -> None:
        """Handle expiries and probe the cluster. Call this every `TICK_S` while there are watches."""
        now = self._host.now()
        self.on_hints([(key, False) for key in self._expiries.take(now, DIRTY_KEYS_MAX)])
        for watch in [watch for watch, probe_at in self._partial.items() if probe_at <= now]:
            self._probe_unread(watch)
        if self._probe_at <= now and self._watches:
            self._probe_at = now + _PROBE_S
            self._host.read(Operation(GET, MAP_KEY, deadline=now + _PROBE_S), self._on_probe)

    def _on_probe(self, result: Result) -> None:
        if result.status != OK:
            self.on_hints(self._interests.all())  # These reads fail too, and their watchers move to another node.

    def _probe_unread(self, watch: Watch) -> None:
        """Scan one key at a time, with the longest timeout. Even an empty page needs a quorum of every shard."""
        began_at = self._host.now()
        deadline = began_at + _READ_TIMEOUT_S_MAX
        probes = [ScanOperation(key, after(key), deadline=deadline) for key in watch.stuck or [watch.interest[0]]]
        results: list[Result] = []
        probed = watch.unread

        def on_result(result: Result) -> None:
            results.append(result)
            if len(results) < len(probes) or watch not in self._partial:
                return
            self._partial[watch] = self._host.now() + _PROBE_S
            watch.probe_s = self._host.now() - began_at
            watch.recovered = probed if all(each.status == OK for each in results) else 0
            for probe in probes:
                watch.recovered &= ~probe.unread
            watch.recovered = _as_a_whole(watch.interest[0], watch.recovered)
            if watch.recovered:
                watch.needs_scan = True
                self._serve(watch)

        self._partial[watch] = _NEVER
        for each in probes:
            each.skips_unreachable = True
            self._host.read(each, on_result)

    def _serve(self, watch: Watch) -> None:
        if watch.reply is None or watch.is_reading:
            return
        # A scan always runs to its end. Restarting it under steady overflow would starve the last keys.
        if watch.cursor is not None:
            self._scan(watch, watch.cursor, False)
        elif watch.recovered:
            # Report the progress now. The watcher might leave before a slow shard's first page arrives (W6).
            self._include_recovered(watch)
            self._answer(watch, self._batch(watch, [], -_NEVER))
        elif watch.is_current and watch.timeout_s > _READ_TIMEOUT_S and (watch.needs_scan or watch.dirty):
            # The watcher would count as current for as long as these reads may take (W7).
            self._answer(watch, self._batch(watch, [], -_NEVER))
        elif watch.needs_scan:
            self._begin_scan(watch)
        elif watch.dirty:
            self._read_dirty(watch)

    def _include_recovered(self, watch: Watch) -> None:
        # The shard may only have been too slow. Doubling alone may never suffice, because each quick scan without the
        # shard lowers the timeout again.
        watch.timeout_s = min(max(2 * watch.timeout_s, 4 * watch.probe_s), _READ_TIMEOUT_S_MAX)
        watch.unread, watch.recovered = watch.unread & ~watch.recovered, 0
        watch.stuck = [key for key in watch.stuck if is_in_slots(key, watch.unread)]
        if not watch.unread:
            self._partial.pop(watch, None)

    def _begin_scan(self, watch: Watch) -> None:
        watch.needs_scan, watch.dirty = False, {}
        watch.slowest_page_s, watch.scan_began_at = 0.0, self._host.now()
        self._scan(watch, watch.interest[0], True)

    def _scan(self, watch: Watch, start: bytes, is_first: bool) -> None:
        began_at = self._host.now()
        page = ScanOperation(start, prefix_end(watch.interest[0]), deadline=began_at + watch.timeout_s)
        page.skips_unreachable = True
        page.unread = watch.unread
        if hash_tag(prefix := watch.interest[0]) != prefix:
            page.unread |= ALL_SLOTS ^ (1 << key_slot(prefix))  # Do not wait for the other shards.

        def on_result(result: Result) -> None:
            if result.status != OK:
                self._answer(watch, result)
                return
            if watch.reply is not None:
                self._record_page(watch, page, began_at)
            items = [item for item in page.items if not is_system_key(item.key)]
            self._answer(watch, self._batch(watch, items, watch.scan_began_at, is_first, page.following is None))

        watch.is_reading = True
        self._host.read(page, on_result)

    def _record_page(self, watch: Watch, page: ScanOperation, began_at: float) -> None:
        now = self._host.now()
        watch.cursor = page.following
        watch.slowest_page_s = max(watch.slowest_page_s, now - began_at)
        page.unread = _as_a_whole(watch.interest[0], page.unread)
        if page.unread != watch.unread:
            watch.unread = page.unread
            watch.stuck += page.stuck
            self._partial.pop(watch, None)
            watch.dirty = {key: None for key in watch.dirty if not is_in_slots(key, watch.unread)}
        if watch.unread:
            # The square keeps a shard that answers probes but not scans from taking up most of the watch's time.
            self._partial.setdefault(watch, now + _PROBE_S * (watch.timeout_s / _READ_TIMEOUT_S) ** 2)
        if watch.cursor is None:
            watch.partial_since = min(watch.partial_since, now) if watch.unread else _NEVER
            watch.timeout_s = max(_READ_TIMEOUT_S, min(watch.timeout_s, 4 * watch.slowest_page_s))

    def _read_dirty(self, watch: Watch) -> None:
        keys = list(islice(watch.dirty, watch.window))
        began_at = self._host.now() if len(keys) == len(watch.dirty) else -_NEVER
        results: dict[bytes, Result] = {}

        def read(key: bytes) -> None:
            def on_result(result: Result) -> None:
                results[key] = result
                if len(results) == len(keys):
                    self._answer(watch, self._pack(watch, results, began_at))

            # Cleared before the read, so that a hint that arrives during it causes another.
            del watch.dirty[key]
            self._host.read(Operation(GET, key, deadline=self._host.now() + watch.timeout_s), on_result)

        watch.is_reading = True
        for key in keys:
            read(key)

    def _pack(self, watch: Watch, results: dict[bytes, Result], began_at: float) -> WatchBatch | Result:
        """Build a batch of bounded size. Keys that do not fit are read again."""
        items: list[Item] = []
        room = _BATCH_BYTES
        for key, result in results.items():
            if result.status != OK or isinstance(result.value, int):
                if watch.is_standby or not watch.interest[1]:
                    return result
                watch.needs_scan, began_at = True, -_NEVER  # The scan finds out which shards still answer.
            elif room < 0:
                watch.dirty[key], began_at = None, -_NEVER
            else:
                items.append(Item(key, result.value, result.version, result.expires_at))
                room -= len(key) + len(result.value or b"")
        watch.window = len(items) if room < 0 else min(_READS_MIN * max(len(items), 1), _READS_MAX)
        return self._batch(watch, items, began_at)

    def _batch(
        self, watch: Watch, items: list[Item], began_at: float, begins_scan: bool = False, ends_scan: bool = False
    ) -> WatchBatch:
        """`began_at` is when the round of reads began, if this batch completes one that covers all earlier hints."""
        is_recent = not (watch.needs_scan or watch.dirty) or self._host.now() < began_at + _ROUND_S_MAX
        is_current = is_recent and watch.cursor is None and not watch.unread
        unread = watch.unread.to_bytes(SLOTS // 8, "little") if watch.unread else b""
        return WatchBatch(items, begins_scan, ends_scan, watch.cursor or b"", unread, is_current)

    def _answer(self, watch: Watch, outcome: WatchBatch | Result) -> None:
        reply, watch.reply, watch.is_reading = watch.reply, None, False
        if isinstance(outcome, WatchBatch):
            watch.is_current = outcome.is_current
            for key, _, _, expires_at in outcome.items:
                if expires_at:
                    self._expiries.add(key, self._host.now() + (expires_at - self._host.wall_ms()) / 1000)
        if reply is not None:
            reply(outcome)


def _as_a_whole(prefix: bytes, slots: int) -> int:
    """All keys of a prefix with a hash tag are in one slot, which therefore stands for all slots."""
    if hash_tag(prefix) == prefix:
        return slots
    return ALL_SLOTS if is_in_slots(prefix, slots) else 0
