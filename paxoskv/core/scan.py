"""Scans: what a client asks, what one node has of a range of keys, and the page that is made of it.

Both engines use these parts. A node knows some keys from memory and the others from storage, which has them in order;
`LocalPages` brings both together, a page at a time. `Pages` are linearizable key by key, not as a whole: each key is as
it was at some moment while the page was made. A key that exists during all of a scan is in it.
"""

from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Container, Iterable, Sequence
from heapq import merge
from typing import Final, NamedTuple, Protocol

from paxoskv.core import operations
from paxoskv.core.engine import Scan
from paxoskv.core.operations import Operation
from paxoskv.core.results import Result

PAGE_KEYS_MAX: Final = 2048
FEW_KEYS: Final = 256
"""Up to so many keys, heads are asked for where they may do. More could be far beyond where values end a page."""
LIMIT_MAX: Final = 2**63 - 1
_RUN_KEYS: Final = 8192
# Gets of one page that are under way at a time. Values may be large, so they are few at first, then four times as many.
_GETS_FIRST: Final = 4
_GETS_MAX: Final = 64
_ITEM_BYTES: Final = 32
# A page of keys ends when so many times its size was fetched in values. They take time, but so does listing the next.
_UNWANTED_TIMES: Final = 32
# Of this node's own keys: those that storage is asked for at a time, and those that wait for that. What comes on top of
# them is forgotten: the disk hangs then.
_PAGES_MAX: Final = 1024
_PAGES_WAITING_MAX: Final = 65_536


class Item(NamedTuple):
    """A key that exists. The value is None where keys alone were asked for."""

    key: bytes
    value: bytes | None
    version: int
    expires_at: int


class ScanOperation(Operation):
    """A read of the keys from `key` up to `end` (exclusive; None: to the last one), in their order, a page at a time.

    When it is answered with OK, `items` is the page, which may be empty, and `following` the key to begin the next one
    at, None if this was the last. A page is made of at most `limit` keys, those among them that are absent included.
    """

    __slots__ = ("end", "following", "items", "keys_only", "limit")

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

    def __repr__(self) -> str:
        return f"<scan {self.key!r} to {self.end!r}>"


def after(key: bytes) -> bytes:
    """The least key beyond `key`."""
    return key + b"\0"


def prefix_end(prefix: bytes) -> bytes | None:
    """The least key that does not begin with `prefix`, nor comes before what does; None if there is none."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else None


class KeyOrder:
    """Keys in order, of which new ones come at any time; a superset of those that storage does not have yet.

    Sorted runs of bounded length, merged only where a page is: sorting them, one in a turn, never holds a node up.
    """

    def __init__(self, keys: Iterable[bytes]) -> None:
        everything = list(keys)
        self._unsorted = [everything[i : i + _RUN_KEYS] for i in range(0, len(everything), _RUN_KEYS)]
        self._runs: list[list[bytes]] = []
        self._fresh: list[bytes] = []
        self._added: set[bytes] = set()
        self.asked = 0
        """The number of the last page that storage was asked for."""
        self._saved: dict[bytes, int] = {}
        """That number, when a key was saved last."""
        self.size = len(everything)

    def add(self, key: bytes) -> None:
        """A key that storage does not have."""
        if key not in self._added:
            self._added.add(key)
            self._fresh.append(key)
            self.size += 1

    def save(self, keys: Iterable[bytes]) -> None:
        """Storage has what is the newest of these keys."""
        self._saved.update(dict.fromkeys(keys, self.asked))

    def was_saved(self, key: bytes, page: int) -> bool:
        """Whether it was, since storage was asked for that page."""
        return self._saved.get(key, 0) >= page

    def advance(self) -> bool:
        """Sort some more; True when all is sorted."""
        if self._unsorted:
            run = self._unsorted.pop()
            run.sort()
            self._runs.append(run)
        return not self._unsorted

    def first(self, start: bytes, end: bytes | None, count: int) -> list[bytes]:
        """The first keys from `start` on and before `end`, at most so many, each once."""
        assert not self._unsorted
        if self._fresh:
            fresh, self._fresh = self._fresh, []
            if self._runs and len(self._runs[-1]) + len(fresh) <= _RUN_KEYS:
                fresh += self._runs.pop()
            fresh.sort()
            self._runs.append(fresh)
        found: list[bytes] = []
        last = None
        # By index: a slice of an iterator would step over all that lies before `start`.
        for key in merge(*[map(run.__getitem__, range(bisect_left(run, start), len(run))) for run in self._runs]):
            if (end is not None and key >= end) or len(found) >= count:
                break
            if key != last:
                found.append(key)
                last = key
        return found


class Remembers(Protocol):
    """The records of an engine, as far as a scan is concerned."""

    order: KeyOrder | None
    """Told of every key that becomes unsaved, and of every one that is saved, while there is one."""

    @property
    def resident(self) -> Container[bytes]:
        """The keys in memory, all that are unsaved among them."""

    @property
    def unsaved_count(self) -> int:
        """How many keys there are of which storage has nothing, or something old, or may have."""

    def unsaved(self) -> list[bytes]:
        """Those keys."""


Found = Callable[[list[bytes], dict[bytes, bytes], bytes | None], None]
"""Takes a page of one node: keys in order, what storage has of some, and the key to go on from, None at the end."""


class _Wanted(NamedTuple):
    """A page, as `LocalPages.page` was asked for it."""

    start: bytes
    end: bytes | None
    limit: int | None
    found: Found
    heads: bool
    hopeful: bool
    """Values are wanted, but storage is asked for heads, in the hope that all of the records are in memory."""


class LocalPages:
    """Pages of this node's own keys."""

    def __init__(self, records: Remembers, ask: Callable[[Scan], None]) -> None:
        """`ask` wants records from storage; `scanned` brings them."""
        self._records = records
        self._ask = ask
        self._number = 0
        self._asked: dict[int, _Wanted] = {}
        self._waiting: deque[_Wanted] = deque()
        self._saved: dict[int, Found] = {}
        self.ready: deque[tuple[int, _Wanted, Sequence[tuple[bytes, bytes]], bytes | None]] = deque()
        """What storage has brought, for `advance` to go through."""
        self._used_at = 0.0
        self._was_in_memory = False
        """All of the last page was."""

    def saved(self, start: bytes, found: Found, limit: int | None = None) -> None:
        """The same of what storage has, alone: cheaper, and blind for keys that were never saved."""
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
    ) -> None:
        """Have `found` called with the page that begins at `start`, of at most `limit` keys, or never while the disk
        hangs. `heads`: of what storage has, the first HEAD_BYTES are enough."""
        self._used_at = now
        if len(self._waiting) >= _PAGES_WAITING_MAX:
            return
        hopeful = self._was_in_memory and not heads and limit is not None and limit <= FEW_KEYS
        self._waiting.append(_Wanted(start, end, limit, found, heads, hopeful))
        self._begin()

    def _begin(self) -> None:
        """Ask storage for the pages that wait, unless the order has to be made anew before, for which those that are
        under way have to end: they need the one that there is."""
        records = self._records
        order = records.order
        if order is None or self._is_bloated(order):
            if self._asked or self.ready:
                return
            # Before storage is asked: what is saved while it answers is in the order then.
            order = records.order = KeyOrder(records.unsaved())
        while self._waiting and len(self._asked) < _PAGES_MAX:
            wanted = self._waiting.popleft()
            self._number += 1
            order.asked = self._number
            self._asked[self._number] = wanted
            self._ask(Scan(wanted.start, wanted.end, b"", self._number, wanted.limit, wanted.heads or wanted.hopeful))

    def _is_bloated(self, order: KeyOrder) -> bool:
        """Most of its keys have been saved since."""
        return order.size > 2 * _RUN_KEYS + 2 * self._records.unsaved_count

    def scanned(self, number: int, records: Sequence[tuple[bytes, bytes]], beyond: bytes | None) -> None:
        """Storage has answered."""
        alone = self._saved.pop(number, None)
        if alone is not None:
            alone(sorted([key for key, _ in records]), dict(records), None if beyond is None else after(beyond))
            return
        asked = self._asked.pop(number, None)
        if asked is not None:
            self.ready.append((number, asked, records, beyond))

    def advance(self) -> None:
        """Once a turn."""
        order = self._records.order
        if not self.ready or order is None or not order.advance():
            return
        resident = self._records.resident
        while self.ready:
            number, wanted, records, beyond = self.ready.popleft()
            start, end, limit, found, _, hopeful = wanted
            blobs = dict(records)
            until = end if beyond is None else after(beyond)
            most = PAGE_KEYS_MAX if limit is None else min(limit, PAGE_KEYS_MAX)
            memory = order.first(start, until, most)
            unsaved: list[bytes] = []
            for key in memory:
                if key in resident or order.was_saved(key, number):
                    # What storage had may be older than a record that was saved, and has left memory, meanwhile.
                    blobs.pop(key, None)
                    unsaved.append(key)
            self._was_in_memory = all(map(resident.__contains__, blobs))
            if hopeful and not self._was_in_memory:
                self._waiting.appendleft(wanted._replace(hopeful=False))
                continue
            goes_on = until if beyond is not None else None
            # No key is in both, and both are in order, which the sort makes use of.
            keys = sorted([*unsaved, *blobs])
            if len(memory) == most:
                goes_on = after(memory[-1])
                keys = keys[: bisect_left(keys, goes_on)]
            if limit is not None and len(keys) > limit:
                goes_on = keys[limit]
                del keys[limit:]
            found(keys, {} if hopeful else blobs, goes_on)
        if self._waiting:
            self._begin()

    def tick(self, now: float) -> None:
        """Forget the order when nobody scans any more, or the next page would make it anew anyway."""
        order = self._records.order
        if order is None or self._asked or self.ready:
            return
        if now > self._used_at + 60.0 or self._is_bloated(order):
            self._records.order = None


class InternalReply:
    """What a get that an engine asks of itself carries as `reply`."""

    __slots__ = ("answered",)

    def __init__(self, answered: Callable[[Operation, Result], None]) -> None:
        self.answered = answered


class PageBuilder:
    """A page on its way: keys whose value is known already, and others that take a get."""

    def __init__(
        self,
        operation: ScanOperation,
        keys: Sequence[tuple[bytes, tuple[bytes | None, int, int] | None]],
        following: bytes | None,
        page_bytes: int,
        get: Callable[[Operation], None],
        answer: Callable[[Operation, Result], None],
    ) -> None:
        """`keys`: in order, each with value, version and expiry if these are known. Past `page_bytes` the page ends.
        `get` takes a get whose `reply` is an `InternalReply`; `answer` is told of the result once."""
        self._operation = operation
        self._left = deque(keys)
        self._following = following
        self._page_bytes = page_bytes
        self._get = get
        self._answer = answer
        self._waits = 0
        self._gets_max = _GETS_FIRST
        self._items: list[Item] = []
        self._size = 0
        """Of those, and a share of the values that were fetched and not wanted."""

    def advance(self) -> None:
        """Go on, until gets are to be waited for or the page is done."""
        operation = self._operation
        if operation.done:
            return
        while self._left and not self._waits:
            window: list[bytes] = []
            while self._left and len(window) < self._gets_max and self._size <= self._page_bytes:
                key, known = self._left.popleft()
                if known is None:
                    window.append(key)
                else:
                    self._take(key, *known)
            self._waits = len(window)
            self._gets_max = min(4 * self._gets_max, _GETS_MAX)
            for key in window:
                self._get(
                    Operation(operations.GET, key, deadline=operation.deadline, reply=InternalReply(self._answered))
                )
            if self._size > self._page_bytes and self._left:
                self._following = self._left[0][0]
                self._left.clear()
        if not self._waits:
            self._end()

    def _take(self, key: bytes, value: bytes | None, version: int, expires_at: int) -> None:
        self._size += len(key) + _ITEM_BYTES
        if value is None:
            return
        if self._operation.keys_only:
            self._items.append(Item(key, None, version, expires_at))
        else:
            self._items.append(Item(key, value, version, expires_at))
            self._size += len(value)

    def _end(self) -> None:
        """Answer as much as a page holds; the last gets may have brought many times that."""
        operation, items = self._operation, sorted(self._items)
        size = 0
        for index, item in enumerate(items if self._size > self._page_bytes else ()):
            if size > self._page_bytes:
                self._following = item.key
                del items[index:]
                break
            size += len(item.key) + _ITEM_BYTES + len(item.value or b"")
        operation.items, operation.following = items, self._following
        self._answer(operation, Result(operations.OK, None, 0))

    def _answered(self, operation: Operation, result: Result) -> None:
        self._waits -= 1
        if self._operation.done:
            return
        if result.status != operations.OK:
            self._left.clear()
            self._answer(self._operation, Result(result.status, result.value, 0))
            return
        value = result.value
        assert not isinstance(value, int)
        if self._operation.keys_only:
            self._size += len(value or b"") // _UNWANTED_TIMES
        self._take(operation.key, value, result.version, result.expires_at)
        if not self._waits:
            self.advance()


def next_limit(limit: int, found: int, left: int) -> int:
    """Of how many keys a scan's next page is made that wants `left` more, after one of `limit` that had `found`.

    Deleted keys that are not yet forgotten count. Where there were some, twice as many are asked for as before, or else
    a scan that wants one key would look at one deleted key in each round trip.
    """
    return min(left if found == limit else max(left, 2 * limit), PAGE_KEYS_MAX)
