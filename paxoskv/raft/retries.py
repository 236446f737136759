"""Deduplicates retryable writes in the state machine. Keys share a fixed number of result tables, by hash.

Whether a copy executes depends only on the log before it (L11). The tables' ids and watermarks are therefore saved
exactly in the base, like sessions, and replay updates them even for operations that a record already reflects (L12).
Because they are not part of any record, purging a tombstone loses nothing.

Results may differ between replicas in one way: a replica that skipped the execution, or had no room for the result in
the base, stores "outcome unknown". Eviction counts entries rather than bytes, so that it does not depend on results.
"""

from typing import Final
from zlib import crc32

import msgspec

from paxoskv.core import errors, receipts
from paxoskv.core.guard_operations import GuardOperation, Release
from paxoskv.core.result_table import THREE_ITEMS, ResultTable
from paxoskv.core.results import Result
from paxoskv.core.retry import ID_BYTES, TIMESTAMP_BYTES

# Short enough to be stored whole.
RESULT_LOST: Final = Result(errors.OutcomeUnknown.status, b"this node does not have the write's result", 0)

# With these limits, full tables encode to less than 1 MiB, so a base fits in one frame.
_TABLES: Final = 64
_SAVED_RESULT_BYTES: Final = 6 * 1024
_EMPTY: Final = ResultTable()

# (number, evicted, evicted_resent, concatenated ids, positions of resent ids, results of the last ids)
_SavedTable = tuple[int, bytes, bytes, bytes, list[int], list[Result]]
_DECODER: Final = msgspec.msgpack.Decoder(tuple[int, list[_SavedTable]])
# If any entry has a digest, a third item lists those of each table's saved results.
_DECODER_WITH_DIGESTS: Final = msgspec.msgpack.Decoder(tuple[int, list[_SavedTable], list[list[bytes | None]]])


class Retries:
    """One replica's result tables."""

    def __init__(self, entries_max: int) -> None:
        """`entries_max` limits each table, and must be equal on all replicas."""
        self.version = 0
        """Version of the last copy processed. A base taken partway through an entry includes copies from that entry."""
        self._entries_max = entries_max
        self._tables: dict[int, ResultTable] = {}

    def check(self, key: bytes, retry: bytes, version: int, wall_ms: int) -> Result | None:
        """Return the answer to a copy that must not execute. After None, execute the copy and call `record`."""
        if version <= self.version:
            return RESULT_LOST  # The records saved with the base reflect it too.
        answer = self._table_of(key).check(retry, wall_ms)
        if answer is not None:
            self.version = version
        return answer

    def record(self, key: bytes, retry: bytes, version: int, result: Result) -> None:
        """Store the result of an execution. A full table evicts its oldest eighth."""
        self.version = version
        table = self._tables[crc32(key) % _TABLES]
        table.record(retry, result)
        if len(table.results) > self._entries_max:
            table.evict_earliest(self._entries_max // 8 + 1)

    def record_first_copy(self, key: bytes, retry: bytes, version: int, result: Result, latest: bytes) -> bool:
        """Do `check` and `record` at once, or return False and change nothing. See `ResultTable.record_first_copy`."""
        table = self._tables.get(crc32(key) % _TABLES)
        if table is None or version <= self.version or not table.record_first_copy(retry, result, latest):
            return False
        self.version = version
        if len(table.results) > self._entries_max:
            table.evict_earliest(self._entries_max // 8 + 1)
        return True

    def store_receipts(self, key: bytes, request: GuardOperation, version: int) -> None:
        """Store the receipts of a guard operation, even one that replay skips."""
        if version > self.version and type(request) is Release and request.receipts:
            self.version, table = version, self._table_of(key)
            receipts.store(table, request)
            if (excess := len(table.results) - self._entries_max) > 0:
                table.evict_earliest(excess + self._entries_max // 8)

    def check_ids(self, key: bytes, request: GuardOperation, result: Result) -> Result:
        """See `receipts.check_ids`."""
        return receipts.check_ids(self._tables.get(crc32(key) % _TABLES) or _EMPTY, request, result)

    def _table_of(self, key: bytes) -> ResultTable:
        number = crc32(key) % _TABLES
        table = self._tables.get(number)
        if table is None:
            table = self._tables[number] = ResultTable()
        return table

    def encode(self) -> bytes:
        """Return the state for a base. It is empty until the first retryable write."""
        if not self.version:
            return b""
        saved = [_save(number, table) for number, table in self._tables.items()]
        tables, digests = [table for table, _ in saved], [each for _, each in saved]
        return msgspec.msgpack.encode((self.version, tables, digests) if any(digests) else (self.version, tables))

    def restore(self, encoded: bytes) -> None:
        """Replace the state with that of a base."""
        self.version, self._tables = decode_retries(encoded)


def _save(number: int, table: ResultTable) -> tuple[_SavedTable, list[bytes | None]]:
    results = list(table.results.values())
    digests = list(map(table.stamps.get, table.results)) if table.stamps else []
    while (size := len(msgspec.msgpack.encode([*results, *digests]))) > _SAVED_RESULT_BYTES:
        dropped = max(len(results) // 8 + 1, len(results) - len(results) * _SAVED_RESULT_BYTES // size)
        results, digests = results[dropped:], digests[dropped:]
    resent = set(table.resent)
    positions = [position for position, each in enumerate(table.results) if each in resent] if resent else []
    return (number, table.evicted, table.evicted_resent, b"".join(table.results), positions, results), digests


def decode_retries(encoded: bytes) -> tuple[int, dict[int, ResultTable]]:
    """Decode untrusted state into its version and tables. Raises ValueError if it is malformed."""
    tables: dict[int, ResultTable] = {}
    if not encoded:
        return 0, tables
    try:
        if encoded[0] == THREE_ITEMS:
            version, saved, all_digests = _DECODER_WITH_DIGESTS.decode(encoded)
        else:
            version, saved = _DECODER.decode(encoded)
            all_digests = [[] for _ in saved]
    except msgspec.DecodeError as error:
        raise ValueError(f"malformed result tables: {error}") from error
    for (number, evicted, evicted_resent, joined, positions, results), digests in zip(saved, all_digests, strict=True):
        ids = [joined[start : start + ID_BYTES] for start in range(0, len(joined), ID_BYTES)]
        if not (
            len(evicted) == len(evicted_resent) == TIMESTAMP_BYTES
            and len(joined) % ID_BYTES == 0
            and len(digests) <= len(results) <= len(ids)
            and all([0 <= position < len(ids) for position in positions])
        ):
            raise ValueError(f"malformed result table {number}")
        table = tables[number] = ResultTable(evicted + evicted_resent)
        table.results = dict(zip(ids, [RESULT_LOST] * (len(ids) - len(results)) + results, strict=True))
        table.resent = [ids[position] for position in positions]
        table.stamps = {each: digest for each, digest in zip(ids[::-1], digests[::-1], strict=False) if digest}
    return version, tables
