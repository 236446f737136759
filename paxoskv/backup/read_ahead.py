"""Reads the pages of a backup several at a time, and returns them in key order.

A page reveals where the next one begins only when it arrives. To overlap pages, a node is therefore asked for *splits*,
which are keys a few pages apart in its own index, and the ranges between them are read concurrently. Splits affect only
speed, so the scan never waits for them. Without any, it reads one page after another.
"""

import asyncio
import contextlib
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Final, NamedTuple

from paxoskv.backup.pages import Page
from paxoskv.core.errors import PaxosKVError
from paxoskv.core.scan import UNBOUNDED

ReadPage = Callable[[bytes | None, bytes | None], Awaitable[Page]]
"""Reads one page from a cursor on, and before an end key. None stands for the first key, and for no end."""
FindSplits = Callable[[bytes], Awaitable[list[bytes]]]
"""Returns ascending keys above the given one, or none if few keys follow it."""

# Together these bound the memory. A part ends with the page that reaches either of its limits.
_PARTS_MAX: Final = 4
_PART_PAGES_MAX: Final = 4
_PART_BYTES_MAX: Final = 1 << 20
# Once a page has been slower, one part is read at a time. More gain nothing on a full link, and each has a deadline.
_SLOW_PAGE_S: Final = 2.0
_POLL_S: Final = 0.5


class _Part(NamedTuple):
    """The first pages of a range that are being read."""

    reading: asyncio.Task[list[Page]]
    end: bytes | None


class ReadAhead:
    """One scan of all keys."""

    def __init__(self, read: ReadPage, find_splits: FindSplits) -> None:
        """The cursors of `read` must be keys."""
        self._read = read
        self._find_splits: FindSplits | None = find_splits
        self._parts: deque[_Part] = deque()
        """In key order, with no gaps between their ranges."""
        self._rest: bytes | None = None
        """Where the keys begin that belong to no part, or None if the last part has no end."""
        self._splits: deque[bytes] = deque()
        self._parts_max = _PARTS_MAX
        self._finding: asyncio.Task[None] | None = None

    async def pages(self, poll: Callable[[], Awaitable[None]]) -> AsyncGenerator[Page]:
        """Yield all pages. `poll` is called before each part, and regularly while a part is slow to arrive."""
        self._parts.append(self._start(None, None))
        try:
            while self._parts:
                reading, end = self._parts[0]
                while not (await asyncio.wait([reading], timeout=_POLL_S))[0]:
                    await poll()
                self._parts.popleft()
                pages = reading.result()
                if (cursor := pages[-1][1]) is not None and end is not None:
                    self._parts.appendleft(self._start(cursor, end))
                elif cursor is not None:
                    self._rest = cursor
                self._start_more()
                if self._parts:
                    await poll()
                    await asyncio.sleep(0)  # Send the requests, so that the nodes work while these pages are written.
                for page in pages:
                    yield page
        finally:
            tasks = [*[part.reading for part in self._parts], *filter(None, [self._finding])]
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    def _start_more(self) -> None:
        """Start parts up to the known splits. The open-ended rest starts only when nothing else is being read."""
        if (start := self._rest) is None:
            return
        splits = self._splits
        while splits and len(self._parts) < self._parts_max:
            if (end := splits.popleft()) > start:
                self._parts.append(self._start(start, end))
                start = self._rest = end
        if not self._parts:
            self._parts.append(self._start(start, None))
            self._rest = None
        if self._find_splits is not None and len(splits) < _PARTS_MAX and (not self._finding or self._finding.done()):
            self._finding = asyncio.create_task(self._add_splits(self._find_splits, max([start, *splits])))

    async def _add_splits(self, find_splits: FindSplits, after: bytes) -> None:
        found: list[bytes] = []
        with contextlib.suppress(PaxosKVError):
            found = await find_splits(after)
        self._splits += found
        if not found:
            self._find_splits = None  # The end is near, or the node has failed.

    def _start(self, start: bytes | None, end: bytes | None) -> _Part:
        return _Part(asyncio.create_task(self._read_part(start, end)), end)

    async def _read_part(self, cursor: bytes | None, end: bytes | None) -> list[Page]:
        """Read a few pages of a range. Without an end it is only one, because splits may have arrived by then."""
        pages: list[Page] = []
        now, size = asyncio.get_running_loop().time, 0
        while True:
            began = now()
            page = await self._read(cursor, end)
            if now() - began > _SLOW_PAGE_S:
                self._parts_max = 1
            if page[2] == UNBOUNDED:
                continue  # The page has no version bound yet.
            pages.append(page)
            size += sum([len(entry[1]) for entry in page[0]])
            if (cursor := page[1]) is None or end is None or len(pages) == _PART_PAGES_MAX or size >= _PART_BYTES_MAX:
                return pages
