"""Per-key state, in memory and in its storage encoding.

A record holds the version of the last operation that changed it, which makes replay idempotent. Recovery, checkpoints
and snapshots rely on this (see `machine`). For the same reason, a deleted key leaves a tombstone (see `purge`).
"""

from typing import Final

from paxoskv.core.records.cache import CLEAN, NEGATIVE, RecordCache

VERSION_BYTES: Final = 8
EXPIRY_BYTES: Final = 8
_ABSENT: Final = b"\0"
_PRESENT: Final = b"\1"
_EXPIRING: Final = b"\2"

# Memory overhead per cached key: the Record, its version, two bytes headers, and its dictionary and eviction queue
# slots. Measured with tracemalloc over 100,000 keys.
RECORD_BYTES: Final = 270


class Record:
    """One key's value (None if absent), version (0 if never written) and expiry (Unix milliseconds, 0 for none)."""

    __slots__ = ("expires_at", "key", "state", "used", "value", "version")

    def __init__(self, key: bytes, value: bytes | None = None, version: int = 0, expires_at: int = 0) -> None:
        self.key = key
        self.value = value
        self.version = version
        self.expires_at = expires_at
        self.state = NEGATIVE
        self.used = True

    @property
    def busy(self) -> bool:
        """Always false: Raft does not pin records between iterations."""
        return False

    @property
    def is_void(self) -> bool:
        """Whether the key was never written or its tombstone has been purged."""
        return not self.version

    @property
    def cached_bytes(self) -> int:
        """Estimated memory use."""
        return RECORD_BYTES + len(self.key) + len(self.value or b"")

    def to_blob(self) -> bytes:
        """Encode for storage. The version comes first, so that blobs sort by version."""
        head = self.version.to_bytes(VERSION_BYTES, "big")
        if self.value is None:
            return head + _ABSENT
        if self.expires_at:
            return head + _EXPIRING + self.expires_at.to_bytes(EXPIRY_BYTES, "big") + self.value
        return head + _PRESENT + self.value


def parse(blob: bytes) -> tuple[bytes | None, int, int]:
    """Decode a blob into (value, version, expiry). Raises ValueError if it is malformed."""
    version = int.from_bytes(blob[:VERSION_BYTES], "big")
    flag = blob[VERSION_BYTES : VERSION_BYTES + 1]
    if flag == _PRESENT:
        return blob[VERSION_BYTES + 1 :], version, 0
    if flag == _EXPIRING and len(blob) > VERSION_BYTES + EXPIRY_BYTES:
        start = VERSION_BYTES + 1 + EXPIRY_BYTES
        return blob[start:], version, int.from_bytes(blob[VERSION_BYTES + 1 : start], "big")
    if flag != _ABSENT or len(blob) != VERSION_BYTES + 1:
        raise ValueError("not a record")
    return None, version, 0


def tombstone_version(blob: bytes) -> int:
    """Return the version of an encoded tombstone, or 0 for any other record."""
    return int.from_bytes(blob[:VERSION_BYTES], "big") if blob[VERSION_BYTES:] == _ABSENT else 0


class Records(RecordCache[Record]):
    """One replica's record cache."""

    def decode(self, key: bytes, blob: bytes | None) -> Record:
        if blob is None:
            return Record(key)
        record = Record(key, *parse(blob))
        record.state = CLEAN
        return record

    def put(self, key: bytes, value: bytes | None, version: int, expires_at: int) -> None:
        """Store a record from a snapshot, unless the cached one is at least as new."""
        record = self.resident.get(key)
        if record is None:
            record = self.add(Record(key, value, version, expires_at))
        elif record.version < version:
            self.bytes += len(value or b"") - len(record.value or b"")
            record.value, record.version, record.expires_at = value, version, expires_at
        else:
            return
        self.mark_dirty(record)
