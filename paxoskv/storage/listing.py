"""Rows in the order of their keys, for pages of scans. Those that are asked for while a statement is on its way share
the next one, as commits and loads do: the way to the reader's thread and back costs more than a short page."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

SHORT_BYTES_MAX: Final = 1 << 10
"""Records up to this length are read with all others of a page. Longer ones have a head."""

# SQLite must not see long records: it would read all of them for each page that holds one. So their length is taken
# where they stand, and there is no upper bound, which SQLite would compare with whole rows, records and all.
_PAGE: Final = f"""(SELECT group_concat(hex(key) || ':' || crc || ':' || size || ':' || part) FROM
    (SELECT key, ifnull(crc, '') AS crc, ifnull(length(record), 0) AS size, CASE
        WHEN length(record) <= {SHORT_BYTES_MAX} THEN hex(record) ELSE hex(head) END AS part
        FROM records WHERE key >= ? ORDER BY key LIMIT ?))"""
# By the number of pages: few, so that SQLite's compiled statements are found again.
_STATEMENTS: Final = {pages: "SELECT " + ", ".join([_PAGE] * pages) for pages in (1, 4, 16)}
_PAGES_MAX: Final = max(_STATEMENTS)
# Of pages that share a statement. Loads wait for it.
_ROWS_MAX: Final = 1024


class _Group:
    """The pages of one statement."""

    def __init__(self) -> None:
        self.pages: list[tuple[bytes, int]] = []
        self.texts: Sequence[str | None] = ()
        self.over = asyncio.Event()

    def has_room(self, rows: int) -> bool:
        return len(self.pages) < _PAGES_MAX and rows + sum([count for _, count in self.pages]) <= _ROWS_MAX


class Listing:
    """Of one data file. `read` runs a statement, and answers its rows."""

    def __init__(self, read: Callable[[str, Sequence[Any]], Awaitable[list[Any]]]) -> None:
        self._read = read
        self._turn = asyncio.Lock()
        self._gathering: _Group | None = None
        """Not on its way yet, so that it will see all that is stored now."""

    async def rows(self, start: bytes, count: int) -> list[str]:
        """The first so many from `start` on, each as KEY:CRC:LENGTH:PART. Key and part are hexadecimal, and the part
        is a short record or the head of a long one. Raises what `read` raises."""
        while (group := self._gathering) is not None and group.has_room(count):
            index = len(group.pages)
            group.pages.append((start, count))
            await group.over.wait()
            if group.texts:
                return _split(group.texts[index])
            # Who asked for all of them has failed, or was cancelled.
        return await self._ask_for_all(start, count)

    async def _ask_for_all(self, start: bytes, count: int) -> list[str]:
        group = self._gathering = _Group()
        group.pages.append((start, count))
        try:
            async with self._turn:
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


def _split(text: str | None) -> list[str]:
    return [] if text is None else text.split(",")
