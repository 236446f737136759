"""The replicated table that makes retryable writes execute at most once (docs/internals/retryable-writes.md).

An engine calls `check` for each write with an id. If that returns None, it executes the write and calls `record` in the
same step. The engine itself must keep any one copy from being evaluated twice (R2). Every method is deterministic.

Encoding: `evicted` and `evicted_resent` as u48, then the msgpack array [{id: result}, [id of a resent entry]]. A table
without entries or watermarks is empty bytes.
"""

from itertools import islice
from typing import Final

import msgspec

from paxoskv.core.limits import Retention
from paxoskv.core.results import Result
from paxoskv.core.retry import HEADER_BYTES, ID_BYTES, TIMESTAMP_BYTES, refusal, timestamp_of, without_value

VALUE_BYTES_MAX: Final = 64
"""A longer returned value is not stored (R17)."""
FUTURE_MS: Final = 1000
"""How far a timestamp may be ahead of the node's clock (R13)."""

_WATERMARK_BYTES: Final = 2 * TIMESTAMP_BYTES
_ZERO: Final = bytes(TIMESTAMP_BYTES)
# The msgpack bytes before the id in a table with one entry.
_ONE_ENTRY: Final = b"\x92\x81\xc4\x10"
_ID_START: Final = _WATERMARK_BYTES + len(_ONE_ENTRY)
_ID_END: Final = _ID_START + ID_BYTES
_NO_WATERMARKS: Final = bytes(_WATERMARK_BYTES)
_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(tuple[dict[bytes, Result], list[bytes]]).decode


def starting_at(time_floor: int) -> bytes:
    """Return the encoded table of a key that starts from absent (R10)."""
    return time_floor.to_bytes(TIMESTAMP_BYTES, "big") * 2 if time_floor else b""


class SoleResult:
    """Updates an encoded table without decoding it, when a write leaves its own result as the only entry.

    That is the usual case on an uncontended key. The bytes equal those from `ResultTable` at the same time.
    """

    __slots__ = ("_expired", "_latest")

    def __init__(self, now_ms: int, retention: Retention) -> None:
        self._expired = max(now_ms - retention.age_ms, 0).to_bytes(TIMESTAMP_BYTES, "big")
        self._latest = (now_ms + FUTURE_MS).to_bytes(TIMESTAMP_BYTES, "big") if retention.entries else _ZERO

    def record(self, encoded: bytes, retry: bytes, result: Result) -> bytes | None:
        """Return the table after executing this copy, or None if `ResultTable` has to decide."""
        timestamp = retry[:TIMESTAMP_BYTES]
        if not self._expired < timestamp <= self._latest or retry[ID_BYTES] or type(result.value) is bytes:
            return None
        watermarks = encoded[:_WATERMARK_BYTES] or _NO_WATERMARKS
        evicted_resent = watermarks[TIMESTAMP_BYTES:]
        if timestamp <= evicted_resent:
            return None
        if len(encoded) > _WATERMARK_BYTES:
            previous = encoded[_ID_START:_ID_END]
            # The id of an entry that a resend created is repeated at the end.
            if encoded[_WATERMARK_BYTES:_ID_START] != _ONE_ENTRY or encoded[-ID_BYTES:] == previous:
                return None
            if retry[HEADER_BYTES:] != previous:
                if len(retry) > HEADER_BYTES or previous[:TIMESTAMP_BYTES] > self._expired:
                    return None
                watermarks = max(watermarks, previous[:TIMESTAMP_BYTES] + evicted_resent)
        return watermarks + _encode(({retry[:ID_BYTES]: result}, ()))


class ResultTable:
    """The results of recent writes by operation id, and watermarks that cover the evicted ones."""

    __slots__ = ("evicted", "evicted_resent", "resent", "results")

    def __init__(self, encoded: bytes = b"") -> None:
        """Decode a table. Raises msgspec.DecodeError if it is malformed."""
        # The watermarks stay in big-endian form, which compares like the numbers.
        self.evicted = encoded[:TIMESTAMP_BYTES] or _ZERO
        """The highest timestamp of any evicted entry."""
        self.evicted_resent = encoded[TIMESTAMP_BYTES:_WATERMARK_BYTES] or _ZERO
        """The highest timestamp of an evicted entry that a resend created."""
        results, resent = _decode(encoded[_WATERMARK_BYTES:]) if len(encoded) > _WATERMARK_BYTES else ({}, [])
        self.results: dict[bytes, Result] = results
        """In order of execution."""
        self.resent: list[bytes] = resent
        """The ids of the entries that a resend created."""

    def lookup(self, retry: bytes) -> Result | None:
        """Return the write's stored result, if any."""
        return self.results.get(retry[:ID_BYTES])

    def check(self, retry: bytes, now_ms: int) -> Result | None:
        """Apply the copy's acknowledgements. Return its stored result or a refusal, or None if it must execute."""
        results = self.results
        end = len(retry)
        while end > HEADER_BYTES:
            acknowledged = retry[end - ID_BYTES : end]
            end -= ID_BYTES
            if acknowledged not in self.resent:
                results.pop(acknowledged, None)
        stored = results.get(retry[:ID_BYTES])
        if stored is not None:
            return stored
        timestamp = retry[:TIMESTAMP_BYTES]
        # Only a resend can have executed in place of a first copy (R4).
        if timestamp > (self.evicted if retry[ID_BYTES] else self.evicted_resent):
            time_ms = int.from_bytes(timestamp, "big")
            if time_ms <= now_ms + FUTURE_MS or time_ms <= timestamp_of(self.evicted) + 1:
                return None
        return refusal(now_ms, timestamp_of(self.evicted))

    def record(self, retry: bytes, result: Result) -> None:
        """Store the result of a write that has just executed, even if it changed nothing (R5)."""
        value = result.value
        if type(value) is bytes and len(value) > VALUE_BYTES_MAX:
            result = without_value(result)
        self.results[retry[:ID_BYTES]] = result
        if retry[ID_BYTES]:
            self.resent.append(retry[:ID_BYTES])

    def evict(self, operation_id: bytes) -> None:
        """Remove an entry and raise the watermarks over it (R7)."""
        del self.results[operation_id]
        timestamp = operation_id[:TIMESTAMP_BYTES]
        if timestamp > self.evicted:
            self.evicted = timestamp
        if operation_id in self.resent:
            self.resent.remove(operation_id)
            self.evicted_resent = max(self.evicted_resent, timestamp)

    def trim(self, now_ms: int, retention: Retention) -> None:
        """Evict the earliest entries while they are too old or too many (R15)."""
        results = self.results
        while results:
            earliest = next(iter(results))
            if len(results) <= retention.entries and timestamp_of(earliest) > now_ms - retention.age_ms:
                return
            self.evict(earliest)

    def encode(self) -> bytes:
        """Encode the table as it is."""
        if self.results:
            return self.evicted + self.evicted_resent + _encode((self.results, self.resent))
        return b"" if self.evicted == _ZERO else self.evicted + self.evicted_resent

    def trim_and_encode(self, now_ms: int, retention: Retention) -> bytes:
        """Enforce all limits of `retention`, including the encoded size, and encode the table."""
        self.trim(now_ms, retention)
        encoded = self.encode()
        while len(encoded) > retention.table_bytes and self.results:
            count = len(self.results)
            for operation_id in list(islice(self.results, count - count * retention.table_bytes // len(encoded))):
                self.evict(operation_id)
            encoded = self.encode()
        return encoded

    def highest_timestamp(self) -> int:
        """Return the time floor that dropping this table requires (R10)."""
        return timestamp_of(max([self.evicted, *self.results]))
