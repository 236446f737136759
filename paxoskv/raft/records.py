"""Per-key state, in memory and in its storage encoding.

A record holds the version of the last operation that changed it, which makes replay idempotent. Recovery, checkpoints
and snapshots rely on this (see `machine`). For the same reason, a deleted key leaves a tombstone (see `purge`).

That version is normally the user's version too. A transaction's lock changes a record without changing its value, so
such a record has a `Guarded` part with the value's own version (X22).
"""

from struct import Struct
from typing import Final, NamedTuple

from paxoskv.core import guard as guards
from paxoskv.core.records.cache import CLEAN, NEGATIVE, RecordCache

VERSION_BYTES: Final = 8
EXPIRY_BYTES: Final = 8
_ABSENT: Final = b"\0"
_PRESENT: Final = b"\1"
_EXPIRING: Final = b"\2"
_GUARDED: Final = b"\3"
# After the flag of a guarded record: the user's version (0: absent), the expiry and the guard's length. The guard and
# the value follow.
_GUARDED_HEAD: Final = Struct(">QQI")

# Memory overhead per cached key: the Record, its version, two bytes headers, and its dictionary and eviction queue
# slots. Measured with tracemalloc over 100,000 keys.
RECORD_BYTES: Final = 286
_GUARDED_BYTES: Final = 100

UNKNOWN_PAST: Final = -1


class Guarded(NamedTuple):
    """What transactions add to a record. It stays until the guard is empty and another write changes the value."""

    modified: int
    """The value's version, or 0 if the key is absent."""
    guard: bytes
    """See `core.guard`."""


class Record:
    """One key's value (None if absent), version (0 if never written) and expiry (Unix milliseconds, 0 for none)."""

    __slots__ = ("expires_at", "guarded", "key", "past", "state", "used", "value", "version")

    def __init__(
        self,
        key: bytes,
        value: bytes | None = None,
        version: int = 0,
        expires_at: int = 0,
        guarded: Guarded | None = None,
    ) -> None:
        self.key = key
        self.value = value
        self.version = version
        self.expires_at = expires_at
        self.guarded = guarded
        self.past = UNKNOWN_PAST
        """If the key is absent and only its guard has changed since: the past of its stamp (L22). It is not stored."""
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
        size = RECORD_BYTES + len(self.key) + len(self.value or b"")
        return size if self.guarded is None else size + _GUARDED_BYTES + len(self.guarded.guard)

    def to_blob(self) -> bytes:
        """Encode for storage. The version comes first, so that blobs sort by version."""
        head = self.version.to_bytes(VERSION_BYTES, "big")
        if self.guarded is not None:
            modified, guard = self.guarded
            fields = _GUARDED_HEAD.pack(modified, self.expires_at, len(guard))
            return b"".join((head, _GUARDED, fields, guard, self.value or b""))
        if self.value is None:
            return head + _ABSENT
        if self.expires_at:
            return head + _EXPIRING + self.expires_at.to_bytes(EXPIRY_BYTES, "big") + self.value
        return head + _PRESENT + self.value


def parse(blob: bytes) -> tuple[bytes | None, int, int, Guarded | None]:
    """Decode a blob into the fields of a `Record`. Raises ValueError if it is malformed.

    If the blob is cut to HEAD_BYTES, so are the value and the guard. A guard stays non-empty.
    """
    version = int.from_bytes(blob[:VERSION_BYTES], "big")
    flag = blob[VERSION_BYTES : VERSION_BYTES + 1]
    if flag == _PRESENT:
        return blob[VERSION_BYTES + 1 :], version, 0, None
    if flag == _EXPIRING and len(blob) > VERSION_BYTES + EXPIRY_BYTES:
        start = VERSION_BYTES + 1 + EXPIRY_BYTES
        return blob[start:], version, int.from_bytes(blob[VERSION_BYTES + 1 : start], "big"), None
    if flag == _GUARDED and len(blob) > VERSION_BYTES + _GUARDED_HEAD.size:
        modified, expires_at, size = _GUARDED_HEAD.unpack_from(blob, VERSION_BYTES + 1)
        start = VERSION_BYTES + 1 + _GUARDED_HEAD.size
        guarded = Guarded(modified, blob[start : start + size])
        return blob[start + size :] if modified else None, version, expires_at, guarded
    if flag != _ABSENT or len(blob) != VERSION_BYTES + 1:
        raise ValueError("not a record")
    return None, version, 0, None


def check(blob: bytes) -> None:
    """Raise ValueError unless an untrusted blob is a whole record."""
    guarded = parse(blob)[3]
    if guarded is not None:
        if len(guarded.guard) != _GUARDED_HEAD.unpack_from(blob, VERSION_BYTES + 1)[2]:
            raise ValueError("a truncated guard")
        if guarded.guard:
            guards.check(guarded.guard)


def is_locked(record: Record | None) -> bool:
    """Whether a transaction has locked the record's key."""
    return record is not None and record.guarded is not None and guards.is_locked(record.guarded.guard)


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

    def put(
        self, key: bytes, value: bytes | None, version: int, expires_at: int, guarded: Guarded | None = None
    ) -> None:
        """Store a record from a snapshot, unless the cached one is at least as new."""
        record = self.resident.get(key)
        if record is None:
            record = self.add(Record(key, value, version, expires_at, guarded))
            self.mark_dirty(record)
        elif record.version < version:
            self.update(record, value, version, expires_at, guarded)

    def update(
        self, record: Record, value: bytes | None, version: int, expires_at: int, guarded: Guarded | None
    ) -> None:
        """Change a resident record."""
        self.bytes -= record.cached_bytes
        record.value, record.version, record.expires_at, record.guarded = value, version, expires_at, guarded
        record.past = UNKNOWN_PAST
        self.bytes += record.cached_bytes
        self.mark_dirty(record)
