"""Batches the page reads of concurrent scans.

Pages requested while a statement is running share the next statement, because the round trip to the reader's thread
costs more than reading a short page.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, NamedTuple

SHORT_BYTES_MAX: Final = 1 << 10
"""Records up to this length are returned with their page. For longer ones the page has only the head."""

# The query must not touch long records, or SQLite would read them in full for every page. It therefore takes their
# length in the inner SELECT, and leaves the upper bound to the caller.
_PAGE: Final = f"""(SELECT group_concat(hex(key)) || ';' || group_concat(crc) || ';' || group_concat(size) || ';'
    || group_concat(part) FROM
    (SELECT key, ifnull(crc, '') AS crc, ifnull(length(record), 0) AS size, CASE
        WHEN length(record) <= {SHORT_BYTES_MAX} THEN hex(record) ELSE hex(head) END AS part
        FROM records WHERE key >= ? ORDER BY key LIMIT ?))"""
# A few fixed page counts keep the prepared statement cache effective.
_STATEMENTS: Final = {pages: "SELECT " + ", ".join([_PAGE] * pages) for pages in (1, 4, 16)}
_PAGES_MAX: Final = max(_STATEMENTS)
# Maximum rows in a shared statement, which bounds how long other pages wait behind it.
_ROWS_MAX: Final = 1024


class Rows(NamedTuple):
    """Consecutive rows, by column. Nothing is verified yet."""

    keys: list[bytes]
    crcs: list[str]
    lengths: list[int]
    """The length of each whole record."""
    parts: list[bytes]
    """A short record, or the head of a long one."""


class _Group:
    """The pages of one statement."""

    def __init__(self) -> None:
        self.pages: list[tuple[bytes, int]] = []
        self.texts: Sequence[str | None] = ()
        self.over = asyncio.Event()

    def has_room(self, rows: int) -> bool:
        return len(self.pages) < _PAGES_MAX and rows + sum([count for _, count in self.pages]) <= _ROWS_MAX


class Listing:
    """Reads rows in key order. `read` executes a statement and returns its rows."""

    def __init__(self, read: Callable[[str, Sequence[Any]], Awaitable[list[Any]]]) -> None:
        self._read = read
        self._scan_lock = asyncio.Lock()
        self._gathering: _Group | None = None
        """The open batch. It has not started, so it will see every write completed so far."""

    async def rows(self, start: bytes, count: int) -> Rows:
        """Return up to `count` rows from `start` on. Raises what `read` raises."""
        while (group := self._gathering) is not None and group.has_room(count):
            index = len(group.pages)
            group.pages.append((start, count))
            await group.over.wait()
            if group.texts:
                return _split(group.texts[index])
            # The task that ran the batch failed or was cancelled. Try again.
        return await self._run_batch(start, count)

    async def _run_batch(self, start: bytes, count: int) -> Rows:
        group = self._gathering = _Group()
        group.pages.append((start, count))
        try:
            async with self._scan_lock:
                self._close(group)
                size = min([size for size in _STATEMENTS if size >= len(group.pages)])
                pages = group.pages + [(b"", 0)] * (size - len(group.pages))
                [group.texts] = await self._read(_STATEMENTS[size], [each for page in pages for each in page])
        finally:
            self._close(group)
            group.over.set()
        return _split(group.texts[0])

    def _close(self, group: _Group) -> None:
        if self._gathering is group:
            self._gathering = None


def _split(text: str | None) -> Rows:
    if text is None:
        return Rows([], [], [], [])
    # A corrupt checksum can be any text, so its column is what remains between the others.
    keys, rest = text.split(";", 1)
    crcs, lengths, parts = rest.rsplit(";", 2)
    return Rows(from_hex(keys), crcs.split(","), list(map(int, lengths.split(","))), from_hex(parts))


def from_hex(column: str) -> list[bytes]:
    """Decode a `group_concat` of hexadecimal values."""
    return list(map(bytes.fromhex, column.split(",")))
