"""Range scans, shared by both engines.

`LocalPages` merges a node's stored and unsaved keys into pages, and `PageBuilder` fills in the values. A scan is
linearizable per key, not as a whole: each key is read at some moment while its page is built. A key that exists during
the whole scan is always returned.
"""

from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Container, Iterable, Sequence
from functools import partial
from heapq import merge
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

from paxoskv.core import operations
from paxoskv.core.engine import Scan
from paxoskv.core.limits import Capacity
from paxoskv.core.listings import Listings
from paxoskv.core.operations import Operation
from paxoskv.core.rare_branches import RareBranch
from paxoskv.core.results import Result
from paxoskv.core.slots import SLOTS, is_in_slots

if TYPE_CHECKING:
    from paxoskv.core.records.table import RecordTable

PAGE_KEYS_MAX: Final = Capacity().page_keys
FEW_KEYS: Final = 256
"""Largest limit for which storage is asked for record headers only. More headers could run far past the page's end."""
LIMIT_MAX: Final = 2**63 - 1
ALL_SLOTS: Final = int.from_bytes(bytes([255]) * (SLOTS // 8), "little")  # mypyc cannot inline so large a constant.
UNBOUNDED: Final = 2**63 - 1
"""The version bound of a page during which a tombstone was evicted. Another attempt will find the tombstone on disk."""
# Concurrent reads per page. Values may be large, so the window starts small and grows fourfold.
_GETS_FIRST: Final = 4
_GETS_MAX: Final = 64
_ITEM_BYTES: Final = 32
# A keys-only page ends once this many times its size has been fetched in values.
_KEYS_ONLY_FETCH_FACTOR: Final = 32
# Limits on page requests in flight and waiting. Further requests are dropped, since the disk must be hung.
_PAGES_MAX: Final = 1024
_PAGES_WAITING_MAX: Final = 65_536
# Saved keys that the index may keep in addition to one for each unsaved key. They may be long deleted.
_SAVED_KEYS_MAX: Final = 2048

_MERGES_RUNS: Final = RareBranch("scan merges sorted runs", "paxos", "raft")
_CUT_AT_UNSAVED: Final = RareBranch("scan page full of unsaved keys", "paxos", "raft")
_CUT_BY_SIZE: Final = RareBranch("scan page cut by size", "paxos")
_STOPS_AT_END: Final = RareBranch("scan stops at its end key", "paxos", "raft")


class Item(NamedTuple):
    """An existing key. The value is None in a keys-only scan."""

    key: bytes
    value: bytes | None
    version: int
    expires_at: int


# A named tuple's own constructor is a Python function.
_new_item: Final[Callable[[tuple[bytes, bytes | None, int, int]], Item]] = partial(tuple.__new__, Item)


class ScanOperation(Operation):
    """A request for one page of the keys from `key` up to `end` (exclusive; None for no bound).

    On success, `items` is the page, possibly empty, and `following` is the next page's start key or None at the end.
    Tombstones count towards `limit`.

    `version_bound` is at least every version returned before the request for a key in the page's range, even a deleted
    one, unless its tombstone has been collected. It covers those that this node has collected, whatever their keys.
    A page of `ScanOperation.of_floors` has no keys, and its bound covers the tombstones that a quorum has collected.

    With `skips_unreachable`, the page may leave out replica sets that have no quorum. It adds their slots to the bit
    set `unread`, and does not wait for those that are there already. `version_bound` does not cover them. If a set
    lists its keys but fails a read, that key is added to `stuck`. `silent` has the slots of all sets that had not
    answered when the page stopped waiting for one.

    An engine leaves keys that have a guard to the transaction layer: it lists them in `guarded`, and answers LOCKED.
    With `awaits_decisions`, the layer waits for the transactions that have locked them to commit or abort (X19).
    """

    __slots__ = (
        "awaits_decisions",
        "end",
        "following",
        "guarded",
        "items",
        "keys_only",
        "limit",
        "reads_floors",
        "silent",
        "skips_unreachable",
        "stuck",
        "unread",
        "version_bound",
    )

    def __init__(
        self,
        start: bytes,
        end: bytes | None,
        keys_only: bool = False,
        deadline: float = float("inf"),
        reply: object = None,
        limit: int | None = None,
    ) -> None:
        super().__init__(operations.GET, start, None, None, deadline, reply)
        self.end = end
        self.keys_only = keys_only
        self.limit = limit
        self.items: list[Item] = []
        self.following: bytes | None = None
        self.version_bound = 0
        self.skips_unreachable = False
        self.unread = 0
        self.silent = 0
        self.stuck: list[bytes] = []
        self.guarded: list[bytes] = []
        self.awaits_decisions = False
        self.reads_floors = False

    @staticmethod
    def of_floors() -> ScanOperation:
        """Return a request for a bound on the versions of collected tombstones, from a quorum of every replica set."""
        operation = ScanOperation(b"", after(b""), keys_only=True, limit=1)  # No key is in this range.
        operation.reads_floors = True
        return operation

    def __repr__(self) -> str:
        return f"<scan {self.key!r} to {self.end!r}>"


def size_of_items(items: Sequence[tuple[bytes, bytes | None, int, int]]) -> int:
    """Return an upper bound on the size of these items in a native reply."""
    return sum([len(item[0]) + len(item[1] or b"") for item in items]) + _ITEM_BYTES * len(items)


def after(key: bytes) -> bytes:
    """Return the smallest key greater than `key`."""
    return key + b"\0"


def prefix_end(prefix: bytes) -> bytes | None:
    """Return the exclusive end of the range of keys with `prefix`, or None if it is unbounded."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else None


class KeyOrder:
    """A sorted index over a superset of the unsaved keys.

    It keeps short sorted runs, sorts one per iteration and merges them only for a page, so it never blocks for long.
    """

    def __init__(self, keys: Iterable[bytes], run_keys: int) -> None:
        everything = list(keys)
        self._run_keys = run_keys
        self._unsorted = [everything[i : i + run_keys] for i in range(0, len(everything), run_keys)]
        self._runs: list[list[bytes]] = []
        self._fresh: list[bytes] = []
        self._added: set[bytes] = set()
        self.asked = 0
        """The number of the last page that storage was asked for."""
        self._saved: dict[bytes, int] = {}
        """For each saved key, the value of `asked` when it was last saved."""
        self.size = len(everything)
        self.listings = Listings()
        """What storage has listed during this index's lifetime. Any key stored later is in the index."""

    def add(self, key: bytes) -> None:
        """Add an unsaved key."""
        if key not in self._added:
            self._added.add(key)
            self._fresh.append(key)
            self.size += 1

    def save(self, keys: Iterable[bytes]) -> None:
        """Record that a checkpoint has written these keys."""
        self._saved.update(dict.fromkeys(keys, self.asked))

    def was_saved(self, key: bytes, page: int) -> bool:
        """Whether the key was saved after that page was requested."""
        return self._saved.get(key, 0) >= page

    def advance(self) -> bool:
        """Sort one more run. Return True when all are sorted."""
        if self._unsorted:
            run = self._unsorted.pop()
            run.sort()
            self._runs.append(run)
        return not self._unsorted

    def first(self, start: bytes, end: bytes | None, count: int) -> list[bytes]:
        """Return up to `count` distinct keys in [start, end)."""
        assert not self._unsorted
        if self._fresh:
            fresh, self._fresh = self._fresh, []
            if self._runs and len(self._runs[-1]) + len(fresh) <= self._run_keys:
                fresh += self._runs.pop()
            fresh.sort()
            self._runs.append(fresh)
        if len(self._runs) > 1:
            _MERGES_RUNS.hit()
        found: list[bytes] = []
        last = None
        # Index directly, because islice would iterate over every key before `start`.
        for key in merge(*[map(run.__getitem__, range(bisect_left(run, start), len(run))) for run in self._runs]):
            if (end is not None and key >= end) or len(found) >= count:
                break
            if key != last:
                found.append(key)
                last = key
        return found


class ScannableCache(Protocol):
    """The part of the record cache that scans use."""

    order: KeyOrder | None
    """While set, the cache reports to it every key that becomes dirty or is saved."""
    checkpoints: int
    """Number of checkpoints begun."""

    @property
    def resident(self) -> RecordTable[Any]:
        """The resident keys, which include all unsaved keys."""

    @property
    def unsaved_count(self) -> int:
        """Number of keys whose stored record may be missing or stale."""

    def unsaved(self) -> list[bytes]:
        """Return the keys whose stored record may be missing or stale."""


Found = Callable[[list[bytes], dict[bytes, bytes], bytes | None], None]
"""Callback for a local page: sorted keys, stored records of some, and the next start key or None at the end."""


class _PageRequest(NamedTuple):
    """The arguments of a `LocalPages.page` call."""

    start: bytes
    end: bytes | None
    limit: int | None
    found: Found
    heads: bool
    assumes_resident: bool
    """Values are needed, but only headers are requested because the records are probably all resident."""
    uses_listings: bool


class LocalPages:
    """Pages of this node's own keys."""

    def __init__(self, records: ScannableCache, ask: Callable[[Scan], None], capacity: Capacity | None = None) -> None:
        """`ask` sends a range request to storage, whose result must be passed to `scanned`."""
        self._capacity = capacity or Capacity()
        self._records = records
        self._ask = ask
        self._number = 0
        self._asked: dict[int, _PageRequest] = {}
        self._waiting: deque[_PageRequest] = deque()
        self._saved: dict[int, Found] = {}
        self._long: deque[_PageRequest] = deque()
        """Long pages that the listings may be able to serve. They wait for `advance`, which limits the work."""
        self._ready: deque[tuple[int, _PageRequest, Sequence[tuple[bytes, bytes]], bytes | None]] = deque()
        """Results from storage that wait for `advance`."""
        self._used_at = 0.0
        self._was_in_memory = False
        """Whether every record of the last page was resident."""

    @property
    def has_work(self) -> bool:
        """Whether `advance` is due."""
        return bool(self._ready or self._long)

    @property
    def checkpoints(self) -> int:
        """Number of checkpoints begun. Each makes the keys that were unsaved visible to `saved`."""
        return self._records.checkpoints

    def saved(self, start: bytes, found: Found, limit: int | None = None) -> None:
        """Request a page of stored keys only. This is cheaper than `page`, but misses unsaved keys."""
        if len(self._saved) >= _PAGES_MAX:
            return  # The disk hangs.
        self._number += 1
        self._saved[self._number] = found
        self._ask(Scan(start, None, b"", self._number, limit))

    def page(
        self,
        start: bytes,
        end: bytes | None,
        found: Found,
        now: float,
        limit: int | None = None,
        heads: bool = False,
        is_awaited: bool = False,
    ) -> None:
        """Call `found` with up to `limit` keys from `start` on. That may be at once, or never if the disk hangs.

        Only a limit below FEW_KEYS is served at once. A longer page uses the listings only if a client may be waiting
        for it (`is_awaited`), so that sweeps and moves do not fill them. With `heads`, stored records may be cut to
        HEAD_BYTES.
        """
        self._used_at = now
        if len(self._waiting) + len(self._long) >= _PAGES_WAITING_MAX:
            return
        assumes_resident = self._was_in_memory and not heads and limit is not None and limit <= FEW_KEYS
        is_short = limit is not None and limit < FEW_KEYS
        request = _PageRequest(start, end, limit, found, heads, assumes_resident, is_short or is_awaited)
        if is_awaited and not is_short:
            self._long.append(request)
        else:
            self._serve(request)

    def _serve(self, request: _PageRequest) -> int:
        """Deliver the page if its keys are known and resident, or else ask storage. Returns how many keys it listed."""
        keys = self._list(request) if request.uses_listings else None
        if keys is not None and self._records.resident.has_all(keys):
            request.found(keys, {}, after(keys[-1]) if len(keys) == self._keys_max(request.limit) else None)
        else:
            self._waiting.append(request)
            self._begin()
        return 0 if keys is None else len(keys)

    def _list(self, request: _PageRequest) -> list[bytes] | None:
        """Return the page's keys, or None if the listings do not cover them."""
        order, limit = self._records.order, self._keys_max(request.limit)
        if order is None or not limit:
            return None
        stored = order.listings.first(request.start, request.end, limit)
        if stored is None:
            return None
        newer = order.first(request.start, stored[-1] if len(stored) == limit else request.end, limit)
        # The dictionary keeps two sorted runs, which the sort only merges.
        return sorted(dict.fromkeys(stored + newer))[:limit] if newer else stored

    def _keys_max(self, limit: int | None) -> int:
        return self._capacity.page_keys if limit is None else min(limit, self._capacity.page_keys)

    def _begin(self) -> None:
        """Send waiting requests to storage. An index rebuild first waits for the requests that use the old index."""
        records = self._records
        order = records.order
        if order is None or self._is_bloated(order):
            if self._asked or self._ready:
                return
            # Built before the request, so that it covers keys saved while storage answers.
            order = records.order = KeyOrder(records.unsaved(), self._capacity.run_keys)
        while self._waiting and len(self._asked) < _PAGES_MAX:
            request = self._waiting.popleft()
            self._number += 1
            order.asked = self._number
            self._asked[self._number] = request
            heads = request.heads or request.assumes_resident
            self._ask(Scan(request.start, request.end, b"", self._number, request.limit, heads))

    def _is_bloated(self, order: KeyOrder) -> bool:
        """Whether most keys in the index have been saved."""
        spare = min(2 * self._capacity.run_keys, _SAVED_KEYS_MAX)
        return order.size > spare + 2 * self._records.unsaved_count

    def scanned(self, number: int, records: Sequence[tuple[bytes, bytes]], beyond: bytes | None) -> None:
        """Accept the result of a range request."""
        on_saved_page = self._saved.pop(number, None)
        if on_saved_page is not None:
            on_saved_page(sorted([key for key, _ in records]), dict(records), None if beyond is None else after(beyond))
            return
        asked = self._asked.pop(number, None)
        if asked is not None:
            self._ready.append((number, asked, records, beyond))

    def advance(self) -> None:
        """Deliver the pages that storage has answered, and a few from the listings. Call once per iteration."""
        self._merge_results()
        listed = 0
        while self._long and listed < self._capacity.page_keys:  # Many scans at once must not hold up other calls.
            listed += self._serve(self._long.popleft())

    def _merge_results(self) -> None:
        """Merge results from storage with the unsaved keys, and deliver the pages."""
        order = self._records.order
        if not self._ready or order is None or not order.advance():
            return
        resident = self._records.resident
        while self._ready:
            number, request, records, beyond = self._ready.popleft()
            start, end, limit, found, _, assumes_resident, uses_listings = request
            blobs = dict(records)
            until = end if beyond is None else after(beyond)
            most = self._keys_max(limit)
            memory = order.first(start, until, most)
            unsaved: list[bytes] = []
            for key in memory:
                if key in resident or order.was_saved(key, number):
                    # The scanned record may be stale: a newer one may have been saved and evicted meanwhile.
                    blobs.pop(key, None)
                    unsaved.append(key)
            self._was_in_memory = resident.has_all(list(blobs))
            if assumes_resident and not self._was_in_memory:
                self._waiting.appendleft(request._replace(assumes_resident=False))
                continue
            if self._was_in_memory and uses_listings:
                order.listings.add(start, until, sorted([key for key, _ in records]))
            next_start = until if beyond is not None else None
            # The two lists are disjoint and sorted, so this is a merge.
            keys = sorted([*unsaved, *blobs])
            if len(memory) == most:
                _CUT_AT_UNSAVED.hit()
                next_start = after(memory[-1])
                keys = keys[: bisect_left(keys, next_start)]
            if limit is not None and len(keys) > limit:
                next_start = keys[limit]
                del keys[limit:]
            found(keys, {} if assumes_resident else blobs, next_start)
        if self._waiting:
            self._begin()

    def tick(self, now: float) -> None:
        """Drop the index when it is unused or due for a rebuild."""
        order = self._records.order
        if order is None or self._asked or self._ready:
            return
        if now > self._used_at + 60.0 or self._is_bloated(order):
            self._records.order = None


class InternalReply:
    """The `reply` of a read that the engine itself issued: a callback for the result."""

    __slots__ = ("answered", "needs_accept")

    def __init__(self, answered: Callable[[Operation, Result], None], needs_accept: bool = False) -> None:
        self.answered = answered
        self.needs_accept = needs_accept
        """Paxos: the read is an identity write, and fails rather than fall back to a quorum read."""


class PageBuilder:
    """Builds one page of a client scan, reading the keys whose values are not known yet."""

    def __init__(
        self,
        operation: ScanOperation,
        keys: Sequence[tuple[bytes, tuple[bytes | None, int, int] | None]],
        following: bytes | None,
        page_bytes: int,
        get: Callable[[Operation], None],
        answer: Callable[[Operation, Result], None],
        unbounded: Container[bytes] = (),
        shard_of: Callable[[bytes], int] | None = None,
    ) -> None:
        """`keys` is sorted and gives value, version and expiry where known. The page ends after `page_bytes`.

        `get` submits an internal read. `answer` is called once with the result. The operation's `version_bound`
        does not cover the `unbounded` keys yet. `shard_of` returns the slots of a key's replica set, by default all.
        """
        self._operation = operation
        self._left = deque(keys)
        self._following = following
        self._page_bytes = page_bytes
        self._get = get
        self._answer = answer
        self._unbounded = unbounded
        self._shard_of = shard_of
        self._waits = 0
        self._gets_max = _GETS_FIRST
        self._items: list[Item] = []
        self._guarded: list[bytes] = []
        self._size = 0
        """Size of the items, plus a fraction of the values fetched for a keys-only scan."""

    def advance(self) -> None:
        """Continue until the page is complete or must wait for reads."""
        operation = self._operation
        if operation.done:
            return
        while self._left and not self._waits:
            window: list[bytes] = []
            while self._left and len(window) < self._gets_max and self._size <= self._page_bytes:
                key, known = self._left.popleft()
                if known is not None:
                    self._take(key, known[0], known[1], known[2])  # mypyc calls directly only without `*`.
                elif not is_in_slots(key, operation.unread):
                    window.append(key)
            self._waits = len(window)
            self._gets_max = min(4 * self._gets_max, _GETS_MAX)
            for key in window:
                self._get(
                    Operation(operations.GET, key, deadline=operation.deadline, reply=InternalReply(self._answered))
                )
            if self._size > self._page_bytes and self._left:
                _CUT_BY_SIZE.hit()
                self._following = self._left[0][0]
                self._left.clear()
        if not self._waits:
            self._end()

    def _take(self, key: bytes, value: bytes | None, version: int, expires_at: int) -> None:
        self._size += len(key) + _ITEM_BYTES
        if value is None:
            return
        if self._operation.keys_only:
            value = None
        else:
            self._size += len(value)
        self._items.append(_new_item((key, value, version, expires_at)))

    def _end(self) -> None:
        """Answer the scan, cutting the page to size: the last reads may have far exceeded it."""
        operation, items = self._operation, sorted(self._items)
        size = 0
        for index, item in enumerate(items if self._size > self._page_bytes else ()):
            if size > self._page_bytes:
                self._following = item.key
                del items[index:]
                break
            size += len(item.key) + _ITEM_BYTES + len(item.value or b"")
        if operation.end is not None and self._following is None:
            _STOPS_AT_END.hit()
        following = self._following
        operation.items, operation.following = items, following
        operation.guarded = sorted([key for key in self._guarded if following is None or key < following])
        self._answer(operation, Result(operations.LOCKED if operation.guarded else operations.OK, None, 0))

    def _skip(self, key: bytes) -> None:
        """Leave out the replica set of a key that cannot be read, and end the page, whose time may be up."""
        operation = self._operation
        if not is_in_slots(key, operation.unread):
            operation.unread |= ALL_SLOTS if self._shard_of is None else self._shard_of(key)
            operation.stuck.append(key)
        if self._left:
            self._following = self._left[0][0]
            self._left.clear()
        if not self._waits:
            self._end()

    def _answered(self, operation: Operation, result: Result) -> None:
        self._waits -= 1
        if self._operation.done:
            return
        has_failed = result.status >= operations.ERROR_STATUS_MIN
        if has_failed and self._operation.skips_unreachable:
            self._skip(operation.key)
            return
        if has_failed:
            self._left.clear()
            self._answer(self._operation, Result(result.status, result.value, 0))
            return
        value = result.value
        assert not isinstance(value, int)
        is_guarded = result.status == operations.LOCKED
        if operation.key in self._unbounded:
            # A read does not reveal the version of a tombstone, or of a transaction's pending write.
            version = 0 if is_guarded else result.version
            self._operation.version_bound = max(self._operation.version_bound, version or UNBOUNDED)
        if is_guarded:
            self._guarded.append(operation.key)
            self._size += len(value or b"")
            value = None
        if self._operation.keys_only:
            self._size += len(value or b"") // _KEYS_ONLY_FETCH_FACTOR
        self._take(operation.key, value, result.version, result.expires_at)
        if not self._waits:
            self.advance()


def next_limit(limit: int, found: int, left: int) -> int:
    """Return the next page's limit, given that the last returned `found` of `limit` keys and `left` are still needed.

    Tombstones count towards the limit, so it doubles after a short page. Otherwise a scan for one key would skip only
    one tombstone per round trip.
    """
    return min(left if found == limit else max(left, 2 * limit), PAGE_KEYS_MAX)
