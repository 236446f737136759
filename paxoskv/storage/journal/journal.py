"""The journal's file format, space allocation and recovery.

The journal is a preallocated file, so a group commit is a single in-place write of whole blocks. A SQLite table would
need four to seven pages and a dozen system calls.

The file is divided into extents, each filled from its start. A record is block-aligned and holds a group of rows, or
one part of a large group. Record ids are consecutive. Records above `trimmed`, which is stored in the database, are
live. An extent without live records is reused; if there is none, the file grows.

Recovery scans every block. Only one record is in flight at a time, so only the newest can be torn, and it was never
acknowledged. Any other gap among the live records is data loss. A new file has an empty record 0, so a file with no
record has been wiped. The newest record shows that the file is not an older one, even once it is trimmed. If only that
record is unreadable, its predecessor shows nearly as much, and an empty record takes its place (J3).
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
"""Write alignment that suits any disk. On ext4, smaller writes would wait for each other."""
EXTENT_BYTES = 4 << 20
EXTENTS = 4
"""The initial and minimum number of extents."""
PART_BYTES: Final = 1 << 20
"""Maximum payload of a record. Larger groups are split."""

_MAGIC: Final = b"PXKJ"
# Checksum, magic, id, payload length, part index, part count.
_HEAD: Final = struct.Struct("<I4sQIHH")
_CHECKED: Final = 4


def _padded_size(size: int) -> int:
    """Return the space on disk of a record with `size` bytes of payload."""
    return -(-(_HEAD.size + size) // BLOCK_BYTES) * BLOCK_BYTES


class Record(NamedTuple):
    """The location and payload size of a record."""

    id: int
    offset: int
    size: int


class Journal:
    """Tracks the live records and chooses where the next record goes."""

    def __init__(self, salt: int, trimmed: int, extents: int) -> None:
        """`salt` seeds the checksums, so that another disk's records are invalid here."""
        self.salt = salt
        self.trimmed = trimmed
        self.last_id = trimmed
        """The id of the newest record."""
        self.found: list[Record] = []
        """The live records found at startup, oldest first. Replay clears this list."""
        self.newest: Record | None = None
        """The newest record found at startup, live or not."""
        self.replaced = 0
        """The id of `newest` if it was unreadable, and so has yet to be written as an empty record. Otherwise 0."""
        self.bytes = 0
        """Total payload of the live records."""
        self._blocks_bytes = 0
        self._sizes = array("I")
        # The id of the newest record in each extent.
        self._newest = [0] * extents
        self._extent = 0
        self._at = 0
        self._peak_extents = extents
        """The most extents in use at once since the last `shrink`."""
        self.needs_extent = extents < 2
        """Whether no free extent remains beyond the current one."""

    @property
    def rows(self) -> int:
        """The number of live records."""
        return len(self._sizes)

    @property
    def weight(self) -> int:
        """The size that triggers checkpoints: the live payload, or half its padded size if that is larger."""
        return max(self.bytes, self._blocks_bytes // 2)

    @property
    def extents(self) -> int:
        """The number of extents in the file."""
        return len(self._newest)

    def to_metadata(self) -> dict[str, int]:
        """Return the `meta` rows with which the next start detects a truncated or stale journal."""
        return {"journal_bytes": self.extents * EXTENT_BYTES, "journaled": self.last_id}

    def live_ids(self, extent: int) -> range:
        """Return the ids of the durable, untrimmed records in an extent, which may have been dropped."""
        last = self._newest[extent] if extent < len(self._newest) else 0
        before = max([newest for newest in self._newest if newest < last], default=0)
        return range(max(before, self.trimmed) + 1, last + 1)

    def place(self, size: int) -> int | None:
        """Return the offset for a record of `size` bytes, or None if it must wait for `trim` or `add_extent`."""
        if self._at + _HEAD.size + size > EXTENT_BYTES:
            assert _padded_size(size) <= EXTENT_BYTES, "a part fits into an extent"
            free = self._free()
            if free is None:
                return None
            self._extent, self._at = free, 0
            self._peak_extents = max(self._peak_extents, self._needed())
            self.needs_extent = self._free() is None
        return self._extent * EXTENT_BYTES + self._at

    def _free(self) -> int | None:
        """Return a reusable extent, if there is one."""
        for extent, newest in enumerate(self._newest):
            if newest <= self.trimmed and extent != self._extent:
                return extent
        return None

    def head(self, part: bytes, index: int, parts: int) -> bytes:
        """Return the header of the next record."""
        checked = _HEAD.pack(0, _MAGIC, self.last_id + 1, len(part), index, parts)[_CHECKED:]
        return zlib.crc32(part, zlib.crc32(checked, self.salt)).to_bytes(_CHECKED, "little") + checked

    def add(self, size: int) -> None:
        """Account for a record that is now durable at the offset from `place`."""
        self.last_id += 1
        self._at += self._count(size)
        self._newest[self._extent] = self.last_id

    def _count(self, size: int) -> int:
        """Count a live record, and return its space on disk."""
        padded = _padded_size(size)
        self._sizes.append(size)
        self.bytes += size
        self._blocks_bytes += padded
        return padded

    def trim(self, last: int) -> None:
        """Release the records up to id `last`. The database must already record this."""
        count = last - self.trimmed
        if count > 0:
            self.bytes -= sum(self._sizes[:count])
            self._blocks_bytes -= sum(map(_padded_size, self._sizes[:count]))
            del self._sizes[:count]
            self.trimmed = last
            self.needs_extent = self._free() is None

    def rewind(self) -> bool:
        """Close the current extent if an earlier one is free, so that the next record goes there. Return whether so."""
        free = self._free()
        if free is None or free > self._extent:
            return False
        self._at = EXTENT_BYTES
        return True

    def reset_peak(self) -> None:
        """Make the next `shrink` consider only the present use."""
        self._peak_extents = self._needed()

    def shrink(self) -> bool:
        """Drop free trailing extents beyond twice the peak use since the last call. Return whether any were dropped."""
        wanted, self._peak_extents = 2 * self._peak_extents, self._needed()
        last = max([extent for extent, newest in enumerate(self._newest) if newest > self.trimmed], default=0)
        # Keep the newest record even if it is trimmed: it proves that nothing was lost.
        kept = 1 + max(last, self._extent, self._newest.index(max(self._newest)))
        if max(kept, wanted, EXTENTS) >= len(self._newest):
            return False
        del self._newest[max(kept, wanted, EXTENTS) :]
        return True

    def _needed(self) -> int:
        """Return the number of extents with live records, plus one to write to."""
        return 1 + sum([newest > self.trimmed for newest in self._newest])

    def add_extent(self) -> None:
        """Account for an extent appended to the file."""
        self._newest.append(0)
        self.needs_extent = False

    def read(self, path: Path, newest: int) -> str:
        """Scan the file, which must reach at least record `newest`. Return a description of any damage, or "".

        Raises OSError.
        """
        places: dict[int, Record] = {}
        self.last_id = 0
        with path.open("rb") as file:
            for extent in range(len(self._newest)):
                for record in _records(file.read(EXTENT_BYTES), self.salt):
                    places[record.id] = record._replace(offset=extent * EXTENT_BYTES + record.offset)
                    self._newest[extent] = max(self._newest[extent], record.id)
                    if record.id >= self.last_id:
                        self.last_id = record.id
                        # Never overwrite the newest record, even if trimmed: it proves that nothing was lost.
                        self._extent, self._at = extent, record.offset + _padded_size(record.size)
        self.newest = places.get(self.last_id)
        if self.newest is not None and self.last_id + 1 == newest == self.trimmed:
            self._replace_trimmed()
        if self.last_id < newest:
            return f"its records end with {self.last_id or 'none'}, and there were {newest}"
        if self.newest is None:
            return "it has no valid record"
        for number in range(self.trimmed + 1, self.last_id + 1):
            if number not in places:
                return f"its record {number} cannot be read, and there are later ones"
            self.found.append(places[number])
            self._count(places[number].size)
        self.needs_extent = self._free() is None
        return ""

    def _replace_trimmed(self) -> None:
        """Put an empty record after the last readable one. New records must not get an id that counts as trimmed."""
        offset = self.place(0)
        assert offset is not None, "no extent has a live record"
        self.replaced = self.last_id = self._newest[self._extent] = self.trimmed
        self.newest = Record(self.last_id, offset, 0)
        self._at += _padded_size(0)


def intact_records(path: Path, salt: int) -> list[Record]:
    """Return all readable records of a file that may be damaged, oldest first. Raises OSError."""
    found: list[Record] = []
    with path.open("rb") as file:
        start = 0
        while extent := file.read(EXTENT_BYTES):
            found += [Record(each.id, start + each.offset, each.size) for each in _records(extent, salt)]
            start += EXTENT_BYTES
    return sorted(found)


def intact_ids(extent: bytes, salt: int) -> set[int]:
    """Return the ids of the readable records in the contents of an extent."""
    return {record.id for record in _records(extent, salt)}


def salt_of(uuid: str) -> int:
    """Return the checksum seed of a disk's journal."""
    return zlib.crc32(uuid.encode())


def _records(data: bytes, salt: int) -> Iterator[Record]:
    """Yield the intact records of an extent, with offsets relative to it."""
    at = 0
    while at + _HEAD.size <= len(data):
        crc, magic, number, size, _, _ = _HEAD.unpack_from(data, at)
        if magic == _MAGIC and at + _HEAD.size + size <= len(data):
            end = at + _HEAD.size + size
            if zlib.crc32(memoryview(data)[at + _CHECKED : end], salt) == crc:
                yield Record(number, at, size)
                at += _padded_size(size)
                continue
        at += BLOCK_BYTES


def parts_of(group: bytes) -> Sequence[bytes]:
    """Split an encoded group into record payloads."""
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
    """Durably initialize a journal with `extents` extents and record 0. Raises OSError."""
    extend(descriptor, 0, extents)
    os.pwrite(descriptor, Journal(salt, -1, extents).head(b"", 0, 1), 0)
    fsync.sync_all(descriptor)


def extend(descriptor: int, begin: int, count: int) -> None:
    """Durably write `count` zeroed extents from extent `begin` on. On OSError, restore the length and raise."""
    # The file can exceed `begin` extents if a shrink could not be recorded in the database.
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


def rewrite_newest(path: Path, found: Journal) -> None:
    """Make the newest recovered record durable by writing it again, or by writing its replacement. Raises OSError.

    A sync alone is not enough: after a failed fsync, the kernel may mark unwritten pages as clean.
    """
    record = found.newest
    assert record is not None
    descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC)
    try:
        if found.replaced:
            data = Journal(found.salt, record.id - 1, found.extents).head(b"", 0, 1).ljust(BLOCK_BYTES, b"\0")
        else:
            data = os.pread(descriptor, _HEAD.size + record.size, record.offset)
        os.pwrite(descriptor, data, record.offset)
        fsync.sync_all(descriptor)
    finally:
        os.close(descriptor)
