"""Row checksums. SQLite has none outside its WAL.

CRC-32 detects every burst error of up to 32 bits. Each checksum covers the row's key, so one row's content cannot pass
for another's.
"""

import zlib
from collections.abc import Iterable
from typing import Any

from paxoskv.core.limits import HEAD_BYTES


def of_key(key: bytes) -> int:
    """Return the checksum of a key."""
    return zlib.crc32(key)


def of_record(key: bytes, record: bytes) -> int:
    """Return the checksum of a key and its record."""
    return zlib.crc32(record, zlib.crc32(key))


def of_keys(keys: Iterable[bytes]) -> list[int]:
    """Return `of_key` for many keys."""
    return list(map(zlib.crc32, keys))


def of_records(key_checksums: Iterable[int], records: Iterable[bytes]) -> list[int]:
    """Return `of_record` for many records, given the checksums of their keys."""
    return list(map(zlib.crc32, records, key_checksums, strict=False))


def head_of(key: bytes, record: bytes) -> bytes:
    """Return a record's first HEAD_BYTES followed by their checksum, for scans that do not need the value."""
    head = record[:HEAD_BYTES]
    return head + of_record(key, head).to_bytes(4, "big")


def of_meta(name: str, value: int | str) -> int:
    """Return the checksum of a row of the `meta` table."""
    return zlib.crc32(repr((name, value)).encode())


def with_fixed_size(name: str, text: str) -> str:
    """Append a field to the value of a `meta` row, such that its checksum always takes 6 bytes. `text` has no escapes.

    SQLite overwrites a long row in place only if its size is unchanged. Otherwise it leaves the earlier pages free but
    intact, and a stale page that points to them would be valid.
    """
    # This is `of_meta` without its slow `repr`. A CRC is linear, so the other ending always flips the highest bit.
    is_high = zlib.crc32(f"('{name}', '{text} 000')".encode()) >= 1 << 31
    return f"{text} {'000' if is_high else '010'}"


def is_record(key: Any, record: Any, crc: Any) -> bool:
    """Return whether a `records` row is intact. Corruption can also change the types of its columns."""
    return type(key) is bytes and type(record) is bytes and of_record(key, record) == crc


def is_meta(name: Any, value: Any, crc: Any) -> bool:
    """Return whether a `meta` row is intact."""
    return type(name) is str and type(value) in (int, str) and of_meta(name, value) == crc
