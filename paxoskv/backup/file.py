"""Reads and writes backup files in constant memory (docs/reference/backup-format.md).

Each frame ends with a checksum of the file so far. A reader can therefore trust a frame before decoding it, and the
last checksum identifies the file.
"""

import contextlib
import hashlib
import os
import struct
import tempfile
from collections.abc import Container, Iterable, Iterator
from pathlib import Path
from typing import Any, BinaryIO, Final, NamedTuple

import msgspec
from msgspec import Struct

from paxoskv.core.errors import StorageError
from paxoskv.core.system_keys import is_system_key
from paxoskv.storage import fsync
from paxoskv.wire.backup import BLOCK_KEYS_MAX, Block, Entry, Natural
from paxoskv.wire.security.users import UserTable

MAGIC: Final = b"paxoskv backup\n"
FORMAT: Final = 1
PER_KEY_FORMAT: Final = 2
"""The same layout, for a file that release e889a799 would restore without the warning that it needs."""
HEADER: Final = b"H"
BLOCK: Final = b"B"
TRAILER: Final = b"T"
TEMPORARY_PREFIX: Final = ".paxoskv-backup-"

_FRAME: Final = struct.Struct(">cI")
_BLOCK_BYTES: Final = 256 << 10
_PAYLOAD_BYTES_MAX: Final = 17 << 20


class UnknownFormat(StorageError):
    """The file may be an intact backup of a later release."""


class Header(Struct, frozen=True):
    """Where a backup came from."""

    cluster: str
    mode: str
    created_ms: Natural
    salvaged: bool = False
    missing_slots: tuple[tuple[Natural, Natural], ...] = ()
    """Inclusive ranges of slots of which a salvage found no complete replica."""
    damaged: bool = False
    """Whether a salvage skipped damaged data."""
    atomic: bool | None = None
    """Whether the file holds each transaction wholly or not at all. None if its writer knew nothing of transactions."""
    not_atomic_reason: str = ""
    cluster_id: str = ""
    """Tells apart clusters of the same name. Empty if unknown."""


class Users(Struct, frozen=True):
    """What a backup knows about its cluster's users."""

    exist: bool | None
    """Whether the cluster had users, or None if that is unknown."""
    table: UserTable | None = None
    omitted_reason: str = ""
    """Why there is no table, although the cluster had users or may have had."""

    @classmethod
    def of(cls, table: UserTable) -> Users:
        """Include a table, without the ids of changes that concern only its cluster."""
        return cls(exist=True, table=msgspec.structs.replace(table, recent_changes=()))

    @property
    def needed_login(self) -> bool:
        """Whether the cluster's keys needed a login, or may have."""
        return self.exist is not False and not (self.table and self.table.allows_anonymous)

    @property
    def count(self) -> int:
        """The number of users in the file."""
        return len(self.table.users) if self.table else 0


_UNRECORDED_USERS: Final = Users(exist=None, omitted_reason="release 0.3.0 or earlier wrote the file")


class Trailer(Struct, frozen=True):
    """Marks the file as complete."""

    keys: Natural
    highest_version: Natural
    """At least every entry's version. Also covers deleted keys, as far as the source could tell."""
    users: Users = _UNRECORDED_USERS


class Writer:
    """Encodes a backup. Entries must come in key order."""

    def __init__(self, stream: BinaryIO, header: Header) -> None:
        self.keys = 0
        self._stream = stream
        self._highest_version = 0
        self._block: list[Entry] = []
        self._block_bytes = 0
        self._last_key = b""
        # Every release warns about a salvaged file.
        preamble = MAGIC + bytes([PER_KEY_FORMAT if header.atomic is False and not header.salvaged else FORMAT])
        self._hash = hashlib.sha256(preamble)
        stream.write(preamble)
        self._write_frame(HEADER, header)

    def add(self, entries: Iterable[Entry]) -> None:
        """Append entries, leaving out the cluster's own records."""
        for entry in entries:
            key, value, version, _ = entry
            assert key > self._last_key, "keys ascend"
            self._last_key = key
            if is_system_key(key):
                continue
            size = len(key) + len(value)
            if len(self._block) == BLOCK_KEYS_MAX or self._block_bytes + size > _BLOCK_BYTES:
                self._flush_block()
            self._block.append(entry)
            self._block_bytes += size
            self._highest_version = max(self._highest_version, version)
            self.keys += 1

    def finish(self, highest_version: int, users: Users = _UNRECORDED_USERS) -> Trailer:
        """Complete the file. `highest_version` accounts for versions that no entry has."""
        self._flush_block()
        trailer = Trailer(self.keys, max(highest_version, self._highest_version), users)
        self._write_frame(TRAILER, trailer)
        return trailer

    def _flush_block(self) -> None:
        if self._block:
            self._write_frame(BLOCK, self._block)
            self._block, self._block_bytes = [], 0

    def _write_frame(self, kind: bytes, contents: object) -> None:
        payload = msgspec.msgpack.encode(contents)
        for part in (_FRAME.pack(kind, len(payload)), payload):
            self._hash.update(part)
            self._stream.write(part)
        self._stream.write(self._hash.digest())


class Reader:
    """Decodes a backup from its start. Raises StorageError for anything but an intact file."""

    def __init__(self, stream: BinaryIO, name: str) -> None:
        self._stream = stream
        self._name = name
        self.longest_key = 0
        self.longest_value = 0
        self.trailer: Trailer
        """Set once `blocks` is exhausted. `digest` and the longest lengths are then final."""
        stream.seek(0)
        if not MAGIC.startswith(stream.read(len(MAGIC))):
            raise StorageError(f"{name} is not a paxoskv backup")
        version = self._read(1)
        if version[0] not in (FORMAT, PER_KEY_FORMAT):
            raise UnknownFormat(
                f"{name} has backup format {version[0]}, but this version reads formats up to {PER_KEY_FORMAT}; "
                "use the version of paxoskv that wrote it"
            )
        self._hash = hashlib.sha256(MAGIC + version)
        self.header: Header = self._read_frame({HEADER: Header})

    @property
    def digest(self) -> bytes:
        """The checksum of the frames read so far."""
        return self._hash.digest()

    def blocks(self) -> Iterator[list[Entry]]:
        """Yield the entries in blocks, then verify the end of the file."""
        last_key, keys, highest = b"", 0, 0
        while not isinstance(frame := self._read_frame({BLOCK: Block, TRAILER: Trailer}), Trailer):
            for key, value, version, _ in frame:
                if key <= last_key or is_system_key(key):
                    raise self._damaged("a key is out of order or reserved")
                last_key, highest = key, max(highest, version)
                self.longest_key = max(self.longest_key, len(key))
                self.longest_value = max(self.longest_value, len(value))
            keys += len(frame)
            yield frame
        if frame.keys != keys or frame.highest_version < highest:
            raise self._damaged("the trailer does not match the entries")
        if self._stream.read(1):
            raise self._damaged("data follows the trailer")
        self.trailer = frame

    def skip_to_trailer(self) -> Trailer:
        """Return the trailer without reading the blocks, and therefore without verifying its checksum."""
        while True:
            kind, size = self._read_head((BLOCK, TRAILER))
            if kind == TRAILER:
                trailer: Trailer = self._decode(self._read(size), Trailer)
                return trailer
            self._stream.seek(size + self._hash.digest_size, os.SEEK_CUR)

    def rewound(self) -> Reader:
        """Return a reader that starts again at the first block. This one is then unusable."""
        return Reader(self._stream, self._name)

    def _read_frame(self, types: dict[bytes, Any]) -> Any:
        kind, size = self._read_head(types)
        payload = self._read(size)
        self._hash.update(_FRAME.pack(kind, size))
        self._hash.update(payload)
        if self._read(self._hash.digest_size) != self.digest:
            raise self._damaged("checksum mismatch")
        return self._decode(payload, types[kind])

    def _read_head(self, kinds: Container[bytes]) -> tuple[bytes, int]:
        kind, size = _FRAME.unpack(self._read(_FRAME.size))
        if kind not in kinds or size > _PAYLOAD_BYTES_MAX:
            raise self._damaged("invalid frame header")
        return kind, size

    def _decode(self, payload: bytes, payload_type: Any) -> Any:
        try:
            return msgspec.msgpack.decode(payload, type=payload_type)
        except msgspec.DecodeError, ValueError, RecursionError:
            raise self._damaged("malformed frame") from None

    def _read(self, size: int) -> bytes:
        data = self._stream.read(size)
        if len(data) < size:
            raise StorageError(f"{self._name} is truncated after {self._stream.tell():,} bytes; use another copy")
        return data

    def _damaged(self, problem: str) -> StorageError:
        return StorageError(
            f"{self._name} is damaged before byte {self._stream.tell():,} ({problem}); use another copy"
        )


def is_backup(path: Path) -> bool:
    """Whether the file exists and starts like a backup. Raises OSError."""
    try:
        with path.open("rb") as stream:
            return stream.read(len(MAGIC)) == MAGIC
    except FileNotFoundError:
        return False


def read_ends(path: Path) -> tuple[Header, Trailer] | None:
    """Read a backup's description quickly, or return None if `path` is no backup. Raises OSError or StorageError."""
    if not is_backup(path):
        return None
    with path.open("rb") as stream:
        reader = Reader(stream, path.name)
        return reader.header, reader.skip_to_trailer()


class Draft(NamedTuple):
    """A private temporary file that may replace `target`."""

    stream: BinaryIO
    path: Path
    target: Path

    def publish(self) -> None:
        """Durably replace the target. Raises OSError."""
        self.stream.flush()
        fsync.sync_all(self.stream.fileno())
        os.replace(self.path, self.target)
        fsync.sync_path(self.target.parent)


@contextlib.contextmanager
def draft_of(path: Path) -> Iterator[Draft]:
    """Yield an empty draft beside `path`, and remove it unless it has been published. Raises OSError."""
    path = path.resolve()
    descriptor, partial = tempfile.mkstemp(prefix=TEMPORARY_PREFIX, suffix=".partial", dir=path.parent)
    try:
        with os.fdopen(descriptor, "w+b") as stream:
            yield Draft(stream, Path(partial), path)
    finally:
        Path(partial).unlink(missing_ok=True)


@contextlib.contextmanager
def replace_atomically(path: Path) -> Iterator[BinaryIO]:
    """Yield a private temporary file that durably replaces `path` if the block succeeds. Raises OSError."""
    with draft_of(path) as draft:
        yield draft.stream
        draft.publish()
