"""What the replicated state holds of each key, in memory and as storage keeps it.

A record tells the version of the last operation that changed it. An operation whose version is not above that is
already in the record, so that entries can be applied again to records that were written later: recovery, checkpoints
in slices and snapshots in chunks stand on it (see `machine`). A deleted key keeps its record for the same reason, as a
tombstone, for as long as somebody may need it (see `purge`).
"""

from typing import Final

from paxoskv.records.cache import BLANK, CLEAN, RecordCache

VERSION_BYTES: Final = 8
EXPIRY_BYTES: Final = 8
_ABSENT: Final = b"\0"
_PRESENT: Final = b"\1"
_EXPIRING: Final = b"\2"

# What a cached key costs beyond its key and its value: the Record with its version, the two bytes objects' headers, its
# slots in the dictionary and on the clock. Measured with tracemalloc over 100,000 keys.
RECORD_BYTES: Final = 270


class Record:
    """One key: its value, None if it is absent, the version of what made it so, 0 if nothing ever did, and when the
    value ceases to exist, in milliseconds since the epoch, 0 for never."""

    __slots__ = ("expires_at", "key", "state", "used", "value", "version")

    def __init__(self, key: bytes, value: bytes | None = None, version: int = 0, expires_at: int = 0) -> None:
        self.key = key
        self.value = value
        self.version = version
        self.expires_at = expires_at
        self.state = BLANK
        self.used = True

    @property
    def busy(self) -> bool:
        """Nothing stands on it between two turns."""
        return False

    @property
    def is_void(self) -> bool:
        """Nothing ever happened to the key, as far as anybody has to know."""
        return not self.version

    @property
    def cached_bytes(self) -> int:
        """What it costs in memory."""
        return RECORD_BYTES + len(self.key) + len(self.value or b"")

    def to_blob(self) -> bytes:
        """The record as storage keeps it: its version first, so that blobs compare as versions do."""
        head = self.version.to_bytes(VERSION_BYTES, "big")
        if self.value is None:
            return head + _ABSENT
        if self.expires_at:
            return head + _EXPIRING + self.expires_at.to_bytes(EXPIRY_BYTES, "big") + self.value
        return head + _PRESENT + self.value


def parse(blob: bytes) -> tuple[bytes | None, int, int]:
    """Value, version and expiry in a blob. Raises ValueError when it is none."""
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
    """The version in a blob that says that its key is absent, 0 if it says anything else."""
    return int.from_bytes(blob[:VERSION_BYTES], "big") if blob[VERSION_BYTES:] == _ABSENT else 0


class Records(RecordCache[Record]):
    """All records of one replica, as far as they are in memory."""

    def decode(self, key: bytes, blob: bytes | None) -> Record:
        if blob is None:
            return Record(key)
        record = Record(key, *parse(blob))
        record.state = CLEAN
        return record

    def put(self, key: bytes, value: bytes | None, version: int, expires_at: int) -> None:
        """Take a record from another replica, unless the one here is as new."""
        record = self.resident.get(key)
        if record is None:
            record = self.add(Record(key, value, version, expires_at))
        elif record.version < version:
            self.bytes += len(value or b"") - len(record.value or b"")
            record.value, record.version, record.expires_at = value, version, expires_at
        else:
            return
        self.mark_dirty(record)
