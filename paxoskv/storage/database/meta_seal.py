"""Shows that the `meta` table is complete and current, and that only releases that keep this seal have written it.

A misdirected write destroys one page and leaves another stale. If the stale one is the metadata, its rows still have
valid checksums, and a rebuild would go on with an old ceiling or incarnation. So each write of metadata also stores a
digest of all rows, in a row that is too long for one page. The digest is in one page and the row's checksum in another,
and the row is overwritten in place. So one stale page cannot go unnoticed.

An earlier release advances `incarnation` without renewing the digest, which voids the seal.
"""

import hashlib
from collections.abc import Mapping
from typing import Any, Final

from paxoskv.storage.database import checksum

ROW: Final = "metadata_seal"
WRITES: Final = "metadata_writes"
"""Counts the sealed writes, so that a mark can say which of them the files must hold."""
BUCKETS: Final = "record_buckets"
_UNSEALED: Final = (ROW, BUCKETS, "closed", "journaled")
"""The bucket sums name the write that they belong to. The last two are lower bounds, which a stop raises."""
_LENGTH: Final = 1100
"""SQLite keeps at most 1,002 bytes of a row of this table in its page."""


def seal(meta: Mapping[str, Any], changes: Mapping[str, int | str]) -> dict[str, int | str]:
    """Return the rows to write in order to make these changes to `meta`."""
    rows = {**changes, WRITES: meta.get(WRITES, 0) + 1}
    return rows | {ROW: checksum.with_fixed_size(ROW, _digest({**meta, **rows}).ljust(_LENGTH))}


def is_sealed(meta: Mapping[str, Any]) -> bool:
    """Whether these are the rows that the last sealed write has left."""
    return str(meta.get(ROW)).split(" ", 1)[0] == _digest(meta)


def _digest(meta: Mapping[str, Any]) -> str:
    covered = sorted([row for row in meta.items() if row[0] not in _UNSEALED])
    return hashlib.sha256(repr(covered).encode()).hexdigest()
