"""Parses SQLite's WAL and WAL index, to detect lost commits after an unclean shutdown.

SQLite silently drops all frames from the first bad checksum on. That is right for a torn commit, but also hides a WAL
that is missing, truncated, corrupt or another database's. `integrity` uses four kinds of evidence:
- The database records whether it was closed, and the minimum length of its WAL.
- The index (`-shm`) survives a killed process and counts the committed frames. After a power cut it may be stale.
- A commit starts only once the previous one is synced, so at most one is torn. Two commits after the last valid frame
  mean that a durable one is corrupt.
- A frame with a later salt than the header's means that the header is stale.

Without a current index, corruption of the very last commit cannot be detected. Nor can that of the frame header that
ends the commit before it, which makes both look like one torn commit.
"""

import contextlib
import os
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

HEADER_BYTES: Final = 32
FRAME_HEADER_BYTES: Final = 24
_MAGICS: Final = (0x377F0682, 0x377F0683)
_VERSION: Final = 3_007_000
_HEADER: Final = struct.Struct(">8I")
_FRAME: Final = struct.Struct(">II8s")
_SUM: Final = struct.Struct(">II")
# sqlite.org/walformat.html, "The WAL-Index Header": native byte order, two copies.
_INDEX: Final = struct.Struct("=III1x?2xII8s8s2I")
_COPIED: Final = struct.Struct("=I")
_INDEX_HEADER_BYTES: Final = 136
_INDEX_BLOCK_BYTES: Final = 32768
"""The first half of each block lists the pages of frames. In the first block, the header precedes that list."""
_WORD: Final = 1 << 32
_SECTOR_BYTES: Final = 512
_RESTARTS_MAX: Final = 16
"""How far any frame's salt can be ahead of a stale header. It is small, because the frames that have reserved the WAL's
space have a random salt."""
_RESTARTS_OF_COMMIT_MAX: Final = 1 << 20
"""The same limit for a frame that ends a commit. It can be large, because the frames that reserve space end none."""


class Frame(NamedTuple):
    """What a frame's header says, and whether that is true."""

    offset: int
    """Where the page's contents are in the WAL."""
    page: int
    is_current: bool
    """Whether it has the WAL's salt. Other frames are damaged, or left from before the WAL restarted."""
    ends_commit: bool
    is_valid: bool
    """Whether it is current, and its checksum follows from the one that is stored before it."""


@dataclass(frozen=True, slots=True)
class Log:
    """A WAL with a valid header. The salt changes whenever the WAL restarts."""

    path: Path
    salt: bytes
    page_bytes: int
    order: str
    """The byte order in which checksums read the data, as `struct` writes it."""

    def read_frames(self, skipped: int = 0) -> Iterator[Frame]:
        """Verify each frame by itself, to the end of the file. Raises OSError."""
        step = FRAME_HEADER_BYTES + self.page_bytes
        with self.path.open("rb") as file:
            # The file's header ends with a checksum, as each frame's does.
            file.seek(HEADER_BYTES + skipped * step - (self.page_bytes if skipped else 0) - _SUM.size)
            previous = file.read(_SUM.size)
            file.seek(HEADER_BYTES + skipped * step)
            while len(data := file.read(step)) == step:
                page, pages_after_commit, salt = _FRAME.unpack_from(data)
                stored, summed = data[_FRAME.size : FRAME_HEADER_BYTES], data[:8] + data[FRAME_HEADER_BYTES:]
                is_current = salt == self.salt
                is_valid = is_current and _sum(summed, self.order, *_SUM.unpack(previous)) == _SUM.unpack(stored)
                offset = file.tell() - self.page_bytes
                yield Frame(offset, page, is_current, is_current and pages_after_commit > 0, is_valid)
                previous = stored

    def commits_beyond(self, frames: int, most: int) -> int:
        """Count commits with the current salt after the first `frames` frames, up to `most`."""
        found = 0
        with self.path.open("rb") as file:
            step = FRAME_HEADER_BYTES + self.page_bytes
            offset = HEADER_BYTES + frames * step
            while found < most:
                file.seek(offset)
                header = file.read(_FRAME.size)
                if len(header) < _FRAME.size:
                    break
                _, pages_after_commit, salt = _FRAME.unpack(header)
                # A header that spans two sectors can be torn, pairing the new salt with an old commit marker.
                is_whole = offset % _SECTOR_BYTES <= _SECTOR_BYTES - _FRAME.size
                if salt == self.salt and pages_after_commit > 0:
                    found += is_whole or any([each.is_valid for each in islice(self.read_frames(offset // step), 1)])
                offset += step
        return found

    def has_later_frames(self) -> bool:
        """Whether a frame belongs to a later WAL. SQLite syncs a new header first, so that write has been lost."""
        restarts = int.from_bytes(self.salt[:4], "big")
        # A restart counts up the salt's first half, and draws a new second half. These sets have second halves.
        later, others = set(), {self.salt[4:]}
        with self.path.open("rb", buffering=0) as file:
            file.seek(HEADER_BYTES)
            while len(header := file.read(_FRAME.size)) == _FRAME.size:
                _, pages_after_commit, salt = _FRAME.unpack(header)
                ahead = (int.from_bytes(salt[:4], "big") - restarts) % _WORD
                if not 0 < ahead <= _RESTARTS_OF_COMMIT_MAX:
                    others.add(salt[4:])
                elif pages_after_commit or ahead <= _RESTARTS_MAX:
                    later.add(salt[4:])
                file.seek(FRAME_HEADER_BYTES - _FRAME.size + self.page_bytes, os.SEEK_CUR)
        # A frame with a flipped bit in the first half shares the second with the other frames of its WAL.
        return bool(later - others)

    def pages(self) -> set[int]:
        """Return the numbers of the pages that have a frame with the current salt."""
        found = set()
        with self.path.open("rb", buffering=0) as file:
            file.seek(HEADER_BYTES)
            while len(header := file.read(_FRAME.size)) == _FRAME.size:
                page, _, salt = _FRAME.unpack(header)
                if salt != self.salt:
                    break
                found.add(page)
                file.seek(FRAME_HEADER_BYTES - _FRAME.size + self.page_bytes, os.SEEK_CUR)
        return found


@dataclass(frozen=True, slots=True)
class Index:
    """The header of a WAL index."""

    salt: bytes
    frames: int
    """The number of committed frames."""
    copied: int
    """The number of frames that a WAL checkpoint has copied into the database and synced."""
    order: str
    """As in `Log`."""

    def is_newer_than(self, salt: bytes) -> bool:
        """Return whether this index is for a later WAL than `salt`, whose first half counts restarts."""
        ahead = int.from_bytes(self.salt[:4], "big") - int.from_bytes(salt[:4], "big")
        return 0 < ahead % _WORD < _WORD // 2


def _sum(data: bytes, order: str, first: int = 0, second: int = 0) -> tuple[int, int]:
    words = struct.unpack(f"{order}{len(data) // 4}I", data)
    for even, odd in zip(words[::2], words[1::2], strict=True):
        first = (first + even + second) % _WORD
        second = (second + odd + first) % _WORD
    return first, second


def size(path: Path) -> int:
    """Return the length of the WAL in bytes, or 0 if there is none."""
    try:
        return path.stat().st_size
    except FileNotFoundError:
        return 0


def read_log(path: Path) -> Log | None:
    """Return the WAL's header, or None if it is invalid. Raises OSError."""
    with path.open("rb") as file:
        header = file.read(HEADER_BYTES)
    if len(header) < HEADER_BYTES:
        return None
    magic, version, page_bytes, _, _, _, *total = _HEADER.unpack(header)
    if magic not in _MAGICS or version != _VERSION:
        return None
    order = ">" if magic & 1 else "<"
    if tuple(total) != _sum(header[:24], order):
        return None
    return Log(path, header[16:24], page_bytes, order)


def read_index(path: Path) -> Index | None:
    """Return the index's header, or None if it is missing or torn. Raises OSError."""
    try:
        with path.open("rb") as file:
            data = file.read(_INDEX_HEADER_BYTES)
    except FileNotFoundError:
        return None
    if len(data) < _INDEX_HEADER_BYTES or not data.startswith(2 * data[: _INDEX.size]):
        return None
    version, _, _, is_big_endian, frames, _, _, salt, *total = _INDEX.unpack_from(data)
    if version != _VERSION or tuple(total) != _sum(data[: _INDEX.size - 8], "="):
        return None
    return Index(salt, frames, _COPIED.unpack_from(data, 2 * _INDEX.size)[0], ">" if is_big_endian else "<")


def read_indexed_pages(path: Path, frames: int) -> list[int]:
    """Return the page of each of the first frames, as far as the index lists them. They have no checksum."""
    data = path.read_bytes() if frames else b""
    blocks = range(0, len(data) - _INDEX_BLOCK_BYTES + 1, _INDEX_BLOCK_BYTES)
    lists = b"".join([data[at : at + _INDEX_BLOCK_BYTES // 2] for at in blocks])
    return list(memoryview(lists[_INDEX_HEADER_BYTES:]).cast("I")[:frames])


@contextlib.contextmanager
def keeping_index(database: Path) -> Iterator[Path]:
    """Put a stopped node's index out of SQLite's reach, and yield its path. Raises OSError.

    Only the index that the node has left shows whether the WAL's last commit is damaged, and SQLite would rebuild it.
    The next start would then pass without that commit. After a crash in between, the index is still where it was put.
    That name has the WAL's salt, because an earlier release may run next, and would leave an old WAL's index there.
    """
    index, wal = (database.with_name(database.name + suffix) for suffix in ("-shm", "-wal"))
    log = read_log(wal) if size(wal) else None
    kept = index.with_name(f"{index.name}.{log.salt.hex() if log else 'none'}")
    for other in set(index.parent.glob(f"{index.name}.*")) - {kept}:
        other.unlink()
    if index.exists() and not kept.exists():
        os.rename(index, kept)
    try:
        yield kept
    finally:
        if kept.exists():
            os.rename(kept, index)
