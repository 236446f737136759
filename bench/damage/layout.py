"""Maps the bytes of a node's files that are in use, and the keys that depend on each of them.

Most of a data directory is preallocated or free, so damage at a uniformly random offset would prove little. The files
are parsed here (sqlite.org/fileformat.html), from copies, because SQLite would recover or checkpoint what it opens.
"""

import contextlib
import re
import sqlite3
import struct
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from bench.damage.load import KEY_PATTERN
from paxoskv.storage import rereading
from paxoskv.storage.database.schema import KEY_INDEX, PAGE_BYTES
from paxoskv.storage.directory import datafile, walfile
from paxoskv.storage.journal import journal

DATABASE, WAL, JOURNAL = "database", "WAL", "journal"
FILE_NAMES: Final = {DATABASE: datafile.FILE, WAL: datafile.FILE + "-wal", JOURNAL: datafile.JOURNAL}

_FRAME_BYTES: Final = walfile.FRAME_HEADER_BYTES + PAGE_BYTES
_FILE_HEADER_BYTES: Final = 100
_JOURNAL_HEAD_BYTES: Final = 24
_BACKFILLED_AT: Final = 96
"""The offset in the WAL's index of the number of frames that have been copied to the database."""
_INDEX_INTERIOR, _TABLE_INTERIOR, _INDEX_LEAF, _TABLE_LEAF = 2, 5, 10, 13
_NO_KEYS: Final[frozenset[bytes]] = frozenset()


class Part(NamedTuple):
    """A range of bytes that is in use."""

    offset: int
    size: int
    content: str
    keys: frozenset[bytes]
    """The keys that are stored in these bytes, or are reached through them."""


def find_keys(data: bytes) -> frozenset[bytes]:
    """Return the keys of the load that occur in some bytes."""
    return frozenset(re.findall(KEY_PATTERN, data))


def read_files(directory: Path) -> dict[str, bytes]:
    """Return the contents of a node's database, WAL and journal."""
    paths = {file: directory / name for file, name in FILE_NAMES.items()}
    return {
        DATABASE: paths[DATABASE].read_bytes(),
        WAL: paths[WAL].read_bytes(),
        JOURNAL: rereading.read_uncached(paths[JOURNAL], 0, paths[JOURNAL].stat().st_size),
    }


def find_parts(directory: Path, files: dict[str, bytes], is_running: bool) -> dict[str, list[Part]]:
    """Return, by file, the parts that the node would read. It must be frozen or stopped."""
    frames = _list_frames(directory, files[WAL], is_running)
    image = bytearray(files[DATABASE])
    for offset, page in frames:
        image.extend(bytes(max(page * PAGE_BYTES - len(image), 0)))
        start = offset + walfile.FRAME_HEADER_BYTES
        image[(page - 1) * PAGE_BYTES : page * PAGE_BYTES] = files[WAL][start : start + PAGE_BYTES]
    image[18:20] = b"\1\1"  # SQLite cannot open an image that is in WAL mode.
    with contextlib.closing(sqlite3.connect(":memory:")) as connection:
        connection.deserialize(image)
        roots = dict(connection.execute("SELECT name, rootpage FROM sqlite_schema"))
        meta = dict(connection.execute("SELECT name, value FROM meta"))

    pages = _Pages(bytes(image))
    for root, tree in (
        (1, "schema"),
        (roots["meta"], "meta"),
        (roots["records"], "table"),
        (roots[KEY_INDEX], "index"),
    ):
        pages.add_tree(root, tree)
    pages.add_free_list()

    parts: dict[str, list[Part]] = {DATABASE: [], WAL: [], JOURNAL: []}
    newest = {page: offset for offset, page in frames}
    for page, found in pages.parts.items():
        if page in newest:
            file, start = WAL, newest[page] + walfile.FRAME_HEADER_BYTES
        else:
            file, start = DATABASE, (page - 1) * PAGE_BYTES
        parts[file] += [part._replace(offset=start + part.offset) for part in found]
    if frames and not is_running:
        # Recovery verifies every byte of every frame, and drops all frames from the first bad one on.
        parts[WAL] = [Part(0, walfile.HEADER_BYTES, "WAL header", _NO_KEYS)]
        for offset, page in frames:
            keys = _NO_KEYS.union(*[part.keys for part in pages.parts.get(page, [])])
            parts[WAL].append(Part(offset, _FRAME_BYTES, "frame", keys))

    records = journal.intact_records(directory / datafile.JOURNAL, journal.salt_of(meta["uuid"]))
    for record in records:
        size = _JOURNAL_HEAD_BYTES + record.size
        if record.id > meta["trimmed"]:
            keys = find_keys(files[JOURNAL][record.offset : record.offset + size])
            parts[JOURNAL].append(Part(record.offset, size, "last record" if record == records[-1] else "record", keys))
        elif record == records[-1]:
            parts[JOURNAL].append(Part(record.offset, size, "trimmed last record", _NO_KEYS))
    return parts


def _list_frames(directory: Path, wal: bytes, is_running: bool) -> list[tuple[int, int]]:
    """Return the offset and page number of each committed frame that takes precedence over the database file."""
    index_path = directory / (datafile.FILE + "-shm")
    index = walfile.read_index(index_path)
    if index is None or index.salt != wal[16:24]:
        return []
    backfilled = int.from_bytes(index_path.read_bytes()[_BACKFILLED_AT : _BACKFILLED_AT + 4], sys.byteorder)
    if is_running and backfilled == index.frames:
        return []
    offsets = [walfile.HEADER_BYTES + frame * _FRAME_BYTES for frame in range(index.frames)]
    return [(offset, struct.unpack_from(">I", wal, offset)[0]) for offset in offsets]


class _Pages:
    """Collects the parts of an intact database, with offsets relative to their page."""

    def __init__(self, image: bytes) -> None:
        self._image = image
        self.parts: dict[int, list[Part]] = {1: [Part(0, _FILE_HEADER_BYTES, "file header", _NO_KEYS)]}

    def _read(self, page: int) -> bytes:
        return self._image[(page - 1) * PAGE_BYTES : page * PAGE_BYTES]

    def add_tree(self, page: int, tree: str) -> frozenset[bytes]:
        """Add a page of a b-tree and all pages below it, and return their keys."""
        data, start = self._read(page), _FILE_HEADER_BYTES if page == 1 else 0
        kind, cells = struct.unpack_from(">BxxH", data, start)
        is_interior = kind in (_INDEX_INTERIOR, _TABLE_INTERIOR)
        pointers = start + (12 if is_interior else 8)
        content = f"{tree} {'interior' if is_interior else 'leaf'}"
        parts = [
            self._add_cell(data, cell, kind, tree, content) for cell in struct.unpack_from(f">{cells}H", data, pointers)
        ]
        keys = _NO_KEYS.union(*[part.keys for part in parts])
        if is_interior:
            keys |= self.add_tree(struct.unpack_from(">I", data, start + 8)[0], tree)
        self.parts.setdefault(page, []).extend([Part(start, pointers + 2 * cells - start, content, keys), *parts])
        return keys

    def _add_cell(self, data: bytes, start: int, kind: int, tree: str, content: str) -> Part:
        at, keys = start, _NO_KEYS
        if kind in (_INDEX_INTERIOR, _TABLE_INTERIOR):
            keys = self.add_tree(struct.unpack_from(">I", data, at)[0], tree)
            at += 4
        payload, at = _read_varint(data, at)
        if kind == _TABLE_INTERIOR:  # That was a rowid, and the cell has nothing else.
            return Part(start, at - start, content, keys)
        if kind == _TABLE_LEAF:
            _, at = _read_varint(data, at)
        local = _local_bytes(payload, kind)
        own = find_keys(data[at : at + local])
        at += local
        if local < payload:
            for page, size in self._follow_overflow(struct.unpack_from(">I", data, at)[0], payload - local):
                self.parts[page] = [Part(0, size, f"{tree} overflow", own)]
            at += 4
        return Part(start, at - start, content, keys | own)

    def _follow_overflow(self, page: int, remaining: int) -> Iterator[tuple[int, int]]:
        while remaining > 0:
            yield page, min(4 + remaining, PAGE_BYTES)
            remaining -= PAGE_BYTES - 4
            page = struct.unpack_from(">I", self._read(page))[0]

    def add_free_list(self) -> None:
        """Add the pages that list the free ones."""
        page = struct.unpack_from(">I", self._image, 32)[0]
        while page:
            following, count = struct.unpack_from(">II", self._read(page))
            self.parts[page] = [Part(0, 8 + 4 * count, "free list", _NO_KEYS)]
            page = following


def _read_varint(data: bytes, at: int) -> tuple[int, int]:
    """Return a number below 2**56, and the offset after it."""
    value = 0
    while data[at] & 0x80:
        value, at = value << 7 | data[at] & 0x7F, at + 1
    return value << 7 | data[at], at + 1


def _local_bytes(payload: int, kind: int) -> int:
    """Return how much of a cell's payload is on the cell's own page."""
    most = PAGE_BYTES - 35 if kind == _TABLE_LEAF else (PAGE_BYTES - 12) * 64 // 255 - 23
    least = (PAGE_BYTES - 12) * 32 // 255 - 23
    if payload <= most:
        return payload
    local = least + (payload - least) % (PAGE_BYTES - 4)
    return local if local <= most else least
