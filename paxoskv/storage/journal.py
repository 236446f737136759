"""The journal: groups of rows in a file of their own, whose blocks the file system gave it before they are needed.

**Why not a table.** SQLite writes four to seven pages for a group, by a dozen calls, and all of it between two fights
for the interpreter's lock. Here a group is one write of whole blocks in place, which needs no thread (`durable`).

**The file** consists of extents, each written from its beginning. A *record* begins with a block and holds a group of
rows, or one part of a large group; their ids are consecutive. An extent of which nothing is needed any more is written
over; where none is left, the file grows. What is needed begins behind `trimmed`, a fact of the data file, so a record
has to say nothing but which one it is.

**A start** looks at all blocks. One record is on its way at a time, and the next one begins when it is on the disk. So
only the newest can be torn, and was reported to nobody; where an older one is missing, the disk has forgotten
something. A new file has a record 0, without rows, so one without any record has been wiped.
"""

import os
import struct
import zlib
from array import array
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import msgpack

from paxoskv.storage import fsync

BLOCK_BYTES: Final = 4096
"""What a write in place can begin and end with on any disk. Smaller ones would wait for each other in ext4."""
EXTENT_BYTES = 4 << 20
EXTENTS = 4
"""So many the file has at first."""
PART_BYTES: Final = 1 << 20
"""A group is written in parts of this size."""

_MAGIC: Final = b"PXKJ"
# Checksum, magic, id, length, which part of its group, and of how many.
_HEAD: Final = struct.Struct("<I4sQIHH")
_CHECKED: Final = 4


def _room(size: int) -> int:
    """What a record with so many bytes in it takes."""
    return -(-(_HEAD.size + size) // BLOCK_BYTES) * BLOCK_BYTES


class Record(NamedTuple):
    """Where one lies."""

    id: int
    offset: int
    size: int


class Journal:
    """Which records the file has, and where the next one goes."""

    def __init__(self, salt: int, trimmed: int, extents: int) -> None:
        """`salt` tells the records of one disk from those of another."""
        self.salt = salt
        self.trimmed = trimmed
        self.last_id = trimmed
        """Of the newest record; where there is none, of the one before it."""
        self.found: list[Record] = []
        """Those that were needed at the start, oldest first, until they are replayed."""
        self.newest: Record | None = None
        """The last one that was found, needed or not."""
        self.bytes = 0
        """What is in the records that are needed."""
        self._blocks_bytes = 0
        self._sizes = array("I")
        # Of each extent, the newest record in it.
        self._newest = [0] * extents
        self._extent = 0
        self._at = 0
        self._most = extents
        """So many were needed at once of late."""
        self.is_short = extents < 2
        """The present extent is the last one that can be written to."""

    @property
    def rows(self) -> int:
        """How many records are needed."""
        return len(self._sizes)

    @property
    def weight(self) -> int:
        """`bytes`; or half of the blocks that these take, if that is more, as with small groups."""
        return max(self.bytes, self._blocks_bytes // 2)

    @property
    def extents(self) -> int:
        """How many the file has."""
        return len(self._newest)

    def facts(self) -> dict[str, int]:
        """What the data file has to know of this one, to tell at a start whether it has lost something."""
        return {"journal_bytes": self.extents * EXTENT_BYTES, "journaled": self.last_id}

    def place(self, size: int) -> int | None:
        """The offset for the next record with so many bytes in it; None if there is no room until `trim` or `grown`."""
        if self._at + _HEAD.size + size > EXTENT_BYTES:
            assert _room(size) <= EXTENT_BYTES, "a part fits into an extent"
            free = self._free()
            if free is None:
                return None
            self._extent, self._at = free, 0
            self._most = max(self._most, self._needed())
            self.is_short = self._free() is None
        return self._extent * EXTENT_BYTES + self._at

    def _free(self) -> int | None:
        """An extent that can be written over."""
        for extent, newest in enumerate(self._newest):
            if newest <= self.trimmed and extent != self._extent:
                return extent
        return None

    def head(self, part: bytes, index: int, parts: int) -> bytes:
        """What the next record has before its part of a group."""
        checked = _HEAD.pack(0, _MAGIC, self.last_id + 1, len(part), index, parts)[_CHECKED:]
        return zlib.crc32(part, zlib.crc32(checked, self.salt)).to_bytes(_CHECKED, "little") + checked

    def add(self, size: int) -> None:
        """The next record is on the disk, where `place` said."""
        self.last_id += 1
        self._count(size)
        self._newest[self._extent] = self.last_id
        self._at += _room(size)

    def _count(self, size: int) -> None:
        self._sizes.append(size)
        self.bytes += size
        self._blocks_bytes += _room(size)

    def trim(self, last: int) -> None:
        """Records up to that id are not needed any more, and the data file says so."""
        count = last - self.trimmed
        if count > 0:
            self.bytes -= sum(self._sizes[:count])
            self._blocks_bytes -= sum(map(_room, self._sizes[:count]))
            del self._sizes[:count]
            self.trimmed = last
            self.is_short = self._free() is None

    def shrink(self) -> bool:
        """Give up extents at the end beyond twice as many as were needed at once since the last call. False if there
        are none."""
        wanted, self._most = 2 * self._most, self._needed()
        last = max([extent for extent, newest in enumerate(self._newest) if newest > self.trimmed], default=0)
        # The newest record stays, needed or not: it tells that nothing is lost.
        kept = 1 + max(last, self._extent, self._newest.index(max(self._newest)))
        if max(kept, wanted, EXTENTS) >= len(self._newest):
            return False
        del self._newest[max(kept, wanted, EXTENTS) :]
        return True

    def _needed(self) -> int:
        """How many extents are, the present one among them."""
        return 1 + sum([newest > self.trimmed for newest in self._newest])

    def grown(self) -> None:
        """The file has one more extent."""
        self._newest.append(0)
        self.is_short = False

    def read(self, path: Path, newest: int) -> str:
        """Find what the file has, which has had a record of the id `newest`. Answers what is wrong with it, "" if
        nothing is. Raises OSError."""
        places: dict[int, Record] = {}
        self.last_id = 0
        with path.open("rb") as file:
            for extent in range(len(self._newest)):
                for record in _records(file.read(EXTENT_BYTES), self.salt):
                    places[record.id] = record._replace(offset=extent * EXTENT_BYTES + record.offset)
                    self._newest[extent] = max(self._newest[extent], record.id)
                    if record.id >= self.last_id:
                        self.last_id = record.id
                        # Never in the place of the newest one, needed or not: it tells that nothing is lost.
                        self._extent, self._at = extent, record.offset + _room(record.size)
        self.newest = places.get(self.last_id)
        if self.last_id < newest:
            return f"its records end with {self.last_id or 'none'}, and there were {newest}"
        if self.newest is None:
            return "nothing in it can be read"
        for number in range(self.trimmed + 1, self.last_id + 1):
            if number not in places:
                return f"its record {number} cannot be read, and there are later ones"
            self.found.append(places[number])
            self._count(places[number].size)
        self.is_short = self._free() is None
        return ""


def _records(data: bytes, salt: int) -> Iterator[Record]:
    """All that are whole, by where they begin in an extent."""
    at = 0
    while at + _HEAD.size <= len(data):
        crc, magic, number, size, _, _ = _HEAD.unpack_from(data, at)
        if magic == _MAGIC and at + _HEAD.size + size <= len(data):
            end = at + _HEAD.size + size
            if zlib.crc32(memoryview(data)[at + _CHECKED : end], salt) == crc:
                yield Record(number, at, size)
                at += _room(size)
                continue
        at += BLOCK_BYTES


def parts_of(group: bytes) -> Sequence[bytes]:
    """What its records hold."""
    if len(group) <= PART_BYTES:
        return (group,)
    return [group[begin : begin + PART_BYTES] for begin in range(0, len(group), PART_BYTES)]


def groups(path: Path, records: Sequence[Record], salt: int) -> Iterator[tuple[int, list[bytes]]]:
    """Yield the last record id and the rows of each group, skipping groups that were only partly written.

    Raises OSError, and ValueError for a record that has been damaged since it was found.
    """
    with path.open("rb") as file:
        parts: list[bytes] = []
        for record in records:
            file.seek(record.offset)
            data = file.read(_HEAD.size + record.size)
            crc, _, number, _, index, count = _HEAD.unpack_from(data)
            if number != record.id or zlib.crc32(data[_CHECKED:], salt) != crc:
                raise ValueError(f"the checksum of its record {record.id} is wrong")
            if index == 0:
                parts.clear()
            parts.append(data[_HEAD.size :])
            if len(parts) == count:
                yield record.id, msgpack.unpackb(b"".join(parts), use_list=True)
                parts.clear()


def create(descriptor: int, salt: int, extents: int) -> None:
    """Make a file a journal of so many extents that has record 0, and have that on the disk. Raises OSError."""
    extend(descriptor, 0, extents)
    os.pwrite(descriptor, Journal(salt, -1, extents).head(b"", 0, 1), 0)
    fsync.sync_all(descriptor)


def extend(descriptor: int, begin: int, count: int) -> None:
    """Write so many empty extents behind the first `begin` ones, and have them on the disk. Raises OSError, and then
    has given back what room it took."""
    # Longer than `begin` says, where extents were given up and nobody could note that.
    size = os.fstat(descriptor).st_size
    try:
        empty = bytes(EXTENT_BYTES)
        for extent in range(begin, begin + count):
            written = 0
            while written < EXTENT_BYTES:
                written += os.pwrite(descriptor, memoryview(empty)[written:], extent * EXTENT_BYTES + written)
        fsync.sync_all(descriptor)
    except OSError:
        os.ftruncate(descriptor, size)
        raise


def write_again(path: Path, record: Record) -> None:
    """Have a record on the disk that was read. Raises OSError.

    Where a process ended because a sync had failed, the system may have what it wrote in its cache alone, and take it
    for written.
    """
    descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC)
    try:
        os.pwrite(descriptor, os.pread(descriptor, _HEAD.size + record.size, record.offset), record.offset)
        fsync.sync_all(descriptor)
    finally:
        os.close(descriptor)
