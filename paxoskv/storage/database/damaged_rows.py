"""Decides whether a row that has failed its checksum may be read as a blank (H10).

A reader that meets such a row calls `confirm`, and reads again for as long as the answer is no. Each call that is due
reads the row with empty caches. Nothing waits here, so other keys are served between those reads. Once all of them
have found the same damage, later calls cost nothing, until the key is written.

A blank leads to a write of the row, so the row's place in the file must be sound. If it may not be, the error is
`Damaged`, and the next start copies the rows into a new file (H11):
- The key or its index entry is damaged. The write could replace another key's row.
- The checksum itself is damaged. The write would subtract it from the totals, which would then never match again.
- The row has overflow pages, and more than one flipped bit. A link may lead to a page of another row or of the index,
  which the write would free.
"""

import asyncio
import zlib
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, NamedTuple

from paxoskv.core import blanks
from paxoskv.core.errors import StorageError
from paxoskv.storage import errors, rereading
from paxoskv.storage.database import checksum, schema, totals
from paxoskv.storage.database.listing import SHORT_BYTES_MAX

ReadAfresh = Callable[[str, tuple[bytes]], Awaitable[list[Any]]]
"""Runs a query with empty caches."""

# The first table is the index, and the second the row to which it leads. Corrupt text may not be valid UTF-8.
_ROW: Final = """SELECT listed.guard + 0, typeof(stored.key), CAST(stored.key AS BLOB), stored.guard + 0,
        stored.crc + 0, CAST(stored.head AS BLOB), CAST(stored.record AS BLOB)
    FROM records AS listed LEFT JOIN records AS stored NOT INDEXED ON stored.rowid = listed.rowid
    WHERE listed.key = ?"""
# SQLite keeps 4,061 bytes of a row on its page, including the checksums and a header.
_ON_PAGE_BYTES: Final = schema.PAGE_BYTES - 64
# A row that nobody has asked about for this long was readable again, so its bad reads do not count any more.
_SUSPECT_S_MAX: Final = 60.0
_CRC_TABLE: Final = [zlib.crc32(bytes([byte])) ^ zlib.crc32(b"\0") for byte in range(256)]
_CRC_INDEX: Final = {entry >> 24: byte for byte, entry in enumerate(_CRC_TABLE)}


class _Reading(NamedTuple):
    """What one read has found wrong with a row. By default, nothing."""

    difference: int = 0
    """The stored checksum XOR that of the row."""
    has_bad_head: bool = False
    spilled_bytes: int = 0
    """The length of a damaged record that may have overflow pages."""


@dataclass(eq=False)
class _Suspect:
    due_at: float
    readings: list[_Reading] = field(default_factory=list)


class DamagedRows:
    """What all readers of one database know about its damaged rows. `ceiling` gives None if blanks are not allowed."""

    def __init__(self, path: Path, ceiling: Callable[[], int | None]) -> None:
        self.on_found: Callable[[bytes], None] = lambda key: None
        self._path = path
        self._ceiling = ceiling
        self._suspects: dict[bytes, _Suspect] = {}
        self._confirmed: dict[bytes, _Reading] = {}

    def is_suspect(self, key: bytes) -> bool:
        """Whether the row has failed a read, and has no verdict yet."""
        return key in self._suspects

    def list_waiting(self) -> set[bytes]:
        """Return the suspects whose next read is not due yet."""
        now = asyncio.get_running_loop().time()
        return {key for key, suspect in self._suspects.items() if now < suspect.due_at}

    def make_blank(self, key: bytes) -> bytes:
        """Return the blank for a row. Call it after the read, because an earlier ceiling may not cover the row."""
        if key == totals.ENGINE_KEY or (ceiling := self._ceiling()) is None:
            raise self._damaged(key)
        return blanks.encode_blank(ceiling)

    def forget(self, keys: Iterable[bytes]) -> None:
        """Note that these rows have been written or deleted."""
        for key in keys if self._suspects or self._confirmed else ():
            self._suspects.pop(key, None)
            self._confirmed.pop(key, None)

    async def confirm(self, key: bytes, read: ReadAfresh, is_whole: bool) -> bool:
        """Return whether a row that has just failed a check is known to be damaged. Raises StorageError.

        Without `is_whole`, that check may have covered only the head of a long record.
        """
        self.make_blank(key)
        if key in self._confirmed and (self._confirmed[key].difference or not is_whole):
            return True
        now = asyncio.get_running_loop().time
        suspect = self._suspects.get(key)
        if suspect is None or now() > suspect.due_at + _SUSPECT_S_MAX:
            suspect = self._suspects[key] = _Suspect(now())
        count = len(suspect.readings)
        if now() < suspect.due_at:
            return False
        reading = self._judge(key, await read(_ROW, (key,)))
        if self._suspects.get(key) is not suspect or len(suspect.readings) > count:
            return False  # A write has replaced the row, or another reader has taken this turn.
        suspect.readings.append(reading)
        if count < len(rereading.PAUSES_S):
            suspect.due_at = now() + rereading.PAUSES_S[count]
            return False
        return await self._conclude(key, suspect, is_whole)

    async def _conclude(self, key: bytes, suspect: _Suspect, is_whole: bool) -> bool:
        reading, *others = set(suspect.readings[-len(rereading.PAUSES_S) - 1 :])
        if others:
            raise errors.read_failed(self._path, "reads give varying results")
        if not reading.difference and (is_whole or not reading.has_bad_head):
            raise self._damaged(key)  # The caller's query keeps failing, so the damage is somewhere else.
        if reading.spilled_bytes and not await asyncio.to_thread(_is_flip, reading.difference, reading.spilled_bytes):
            raise self._damaged(key)
        if self._suspects.get(key) is not suspect:
            return False
        del self._suspects[key]
        self._confirmed[key] = reading
        self.on_found(key)
        return True

    def _judge(self, key: bytes, rows: list[Any]) -> _Reading:
        if not rows:
            return _Reading()
        (listed_guard, kind, stored_key, guard, crc, head, record), *duplicates = rows
        expected = checksum.of_key(key)
        is_named = (listed_guard, kind, stored_key, guard) == (expected, "blob", key, expected)
        if duplicates or not is_named or (type(crc), type(head), type(record)) != (int, bytes, bytes):
            raise self._damaged(key)
        difference = crc ^ checksum.of_record(key, record)
        if difference >> 32 or difference.bit_count() == 1:
            raise self._damaged(key)
        has_bad_head = len(record) > SHORT_BYTES_MAX and head != checksum.head_of(key, record)
        is_spilled = difference and len(key) + len(head) + len(record) > _ON_PAGE_BYTES
        return _Reading(difference, has_bad_head, len(record) if is_spilled else 0)

    def _damaged(self, key: bytes) -> StorageError:
        return errors.damaged_row(self._path, "records", errors.describe_key(key))


def _is_flip(difference: int, size: int) -> bool:
    """Whether one flipped bit in the last `size` bytes changes a CRC-32 by `difference`.

    A CRC is linear, so this can run it backwards over zeros. At the damaged byte, only the flipped bit is left.
    """
    for _ in range(size):
        byte = _CRC_INDEX[difference >> 24]
        difference = (difference ^ _CRC_TABLE[byte]) << 8 | byte
        if difference < 256:
            return difference.bit_count() == 1
    return False
