"""Running totals of the `records` table, which reveal the damage that a row's own checksum cannot.

After a lost page write, rows have their earlier contents and valid checksums. A damaged index hides intact rows. In
both cases, what can be read no longer adds up to what was written.

Each write changes the totals, in its own transaction, by the new rows minus the old rows *as read*. A difference
therefore remains when the stale row is overwritten or deleted, and when the database is compacted.
"""

import sqlite3
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, Final, NamedTuple

import msgspec

from paxoskv.storage.database.summary import Summary

ROW: Final = "record_totals"
KEPT_BY: Final = "record_totals_kept_by"
"""A copy of the `incarnation` row. An earlier release advances only the original, which voids the totals."""
ENGINE_KEY: Final = b""
MISMATCH: Final = "its records do not add up to what was written, so the disk has lost a write or hides keys"


class Sum(NamedTuple):
    """A number of rows and the sum of their checksums, or a change of both."""

    rows: int = 0
    crcs: int = 0

    @classmethod
    def of(cls, crcs: Collection[int]) -> Sum:
        """Add up the rows that have these checksums."""
        return cls(len(crcs), sum(crcs))

    def plus(self, other: Sum) -> Sum:
        """Return the sum with further rows."""
        return Sum(self.rows + other.rows, self.crcs + other.crcs)

    def minus(self, other: Sum) -> Sum:
        """Return the sum without some rows."""
        return Sum(self.rows - other.rows, self.crcs - other.crcs)


class Totals(NamedTuple):
    """What the table must contain."""

    rows: int
    crcs: int | None
    """None after an earlier release has run, until a scrub has added up the rows."""
    engine_crc: int
    """The checksum of the engine's own record, or 0. A start acts on that record, so it cannot wait for a scrub."""

    @classmethod
    def from_metadata(cls, meta: Mapping[str, Any]) -> Totals | None:
        """Return the stored totals, or None unless the last process to use the database has kept them."""
        return cls.decode(meta[ROW]) if ROW in meta and meta.get(KEPT_BY) == meta["incarnation"] else None

    @classmethod
    def decode(cls, text: str) -> Totals:
        """Parse the value of the `meta` row."""
        rows, crcs, engine_crc = text.split()
        return cls(int(rows), None if crcs == "?" else int(crcs), int(engine_crc))

    def to_metadata(self) -> dict[str, str]:
        """Return the `meta` row."""
        return {ROW: f"{self.rows} {'?' if self.crcs is None else self.crcs} {self.engine_crc}"}

    def after(self, change: Sum, engine_crc: int) -> Totals:
        """Return the totals after a write."""
        return Totals(self.rows + change.rows, None if self.crcs is None else self.crcs + change.crcs, engine_crc)

    def matches(self, found: Sum) -> bool:
        """Whether the rows that were found can be all that were written."""
        return found.rows == self.rows and self.crcs in (None, found.crcs)


@dataclass(eq=False)
class Walk:
    """Adds up the table in key order while it is being written."""

    position: bytes = b""
    found: Sum = Sum()  # noqa: RUF009 (a tuple)
    """Covers the keys below `position`. The writer applies its changes of those keys."""
    new_rows: int = 0
    new_bytes: int = 0
    """How much has been inserted ahead of the walk since it began."""
    summary: Summary | None = None
    """Covers the same keys as `found`, if the walk reads rows and the writer lacks a summary."""


def read_checksums(database: sqlite3.Connection, keys: Sequence[bytes]) -> list[int]:
    """Return `position << 32 | checksum` for each of these distinct keys that has a row."""
    # The sqlite3 module binds a bytearray directly, but first looks for an adapter for bytes.
    [(found,)] = database.execute(_select_checksums(len(keys)), list(map(bytearray, keys)))
    return msgspec.json.decode(f"[{found or ''}]", type=list[int])


@lru_cache(maxsize=4)
def _select_checksums(count: int) -> str:
    """The result is one row, because each row would release the GIL. The mask confines a corrupt checksum."""
    values = ",".join([f"({position << 32},?)" for position in range(count)])
    return f"""SELECT group_concat(column1 | ifnull(crc & 0xFFFFFFFF, 0))
        FROM (VALUES {values}) CROSS JOIN records ON key = column2"""
