"""The replicated table that makes retryable writes execute at most once (docs/internals/retryable-writes.md).

An engine calls `check` for each write with an id. If that returns None, it executes the write and calls `record` in the
same step. The engine itself must keep any one copy from being evaluated twice (R2). Every method is deterministic.

Encoding: `evicted` and `evicted_resent` as u48, then the msgpack array [{id: result}, [id of a resent entry]]. If any
entry has a digest, a third item lists `ResultTable.stamps` for the resent entries, or nil for those without. A table
without entries or watermarks is empty bytes.
"""

from itertools import islice
from typing import Final

import msgspec

from paxoskv.core.limits import Retention
from paxoskv.core.operations import COMMITTED, UNCHANGED
from paxoskv.core.rare_branches import RareBranch
from paxoskv.core.results import Result
from paxoskv.core.retry import (
    DIGEST_BYTES,
    DIGEST_MISMATCH,
    HEADER_BYTES,
    ID_BYTES,
    ID_REUSED,
    TIMESTAMP_BYTES,
    TIMESTAMP_MAX,
    VALUE_UNAVAILABLE,
    digest_of,
    next_id,
    refusal,
    timestamp_of,
    without_value,
)

VALUE_BYTES_MAX: Final = 64
"""A longer returned value is not stored (R17)."""
OUTCOME_BYTES_MAX: Final = 2048
"""The same limit for the outcome of a transaction."""
FUTURE_MS: Final = 1000
"""How far a timestamp may be ahead of the node's clock (R13)."""
THREE_ITEMS: Final = 0x93
"""The first byte of a msgpack array of three items."""

_DROPS_OUTCOME: Final = RareBranch("full result table drops an outcome", "results")
_WATERMARK_BYTES: Final = 2 * TIMESTAMP_BYTES
_ZERO: Final = bytes(TIMESTAMP_BYTES)
# The msgpack bytes before the id in a table with one entry.
_ONE_ENTRY: Final = b"\x92\x81\xc4\x10"
_ID_END: Final = _WATERMARK_BYTES + len(_ONE_ENTRY) + ID_BYTES
_UNDECIDED: Final = (b"", 0)
_NO_WATERMARKS: Final = bytes(_WATERMARK_BYTES)
_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(tuple[dict[bytes, Result], list[bytes]]).decode
_decode_with_stamps: Final = msgspec.msgpack.Decoder(tuple[dict[bytes, Result], list[bytes], list[bytes | None]]).decode


def starting_at(time_floor: int) -> bytes:
    """Return the encoded table of a key that starts from absent (R10)."""
    return time_floor.to_bytes(TIMESTAMP_BYTES, "big") * 2 if time_floor else b""


def latest_timestamp(now_ms: int) -> bytes:
    """Return the highest timestamp that is accepted at this time, whatever the watermarks (R13)."""
    return min(now_ms + FUTURE_MS, TIMESTAMP_MAX).to_bytes(TIMESTAMP_BYTES, "big")


class FirstCopies:
    """Updates an encoded table in one call, for a first copy on a key without resends. Nearly every write is one.

    It only ever lets a copy execute, and leaves all other decisions to `ResultTable`, whose bytes it reproduces.
    """

    __slots__ = ("_expired", "_latest", "_retention")

    def __init__(self, now_ms: int, retention: Retention) -> None:
        self._expired = max(now_ms - retention.age_ms, 0).to_bytes(TIMESTAMP_BYTES, "big")
        self._latest = latest_timestamp(now_ms) if retention.entries else _ZERO
        self._retention = retention

    def record(self, encoded: bytes, retry: bytes, result: Result) -> tuple[bytes, int]:
        """Return the table after executing this copy and its number of entries, or 0 if `ResultTable` has to decide."""
        timestamp = retry[:TIMESTAMP_BYTES]
        if not self._expired < timestamp <= self._latest or retry[ID_BYTES] or type(result.value) is bytes:
            return _UNDECIDED
        watermarks = encoded[:_WATERMARK_BYTES] or _NO_WATERMARKS
        if timestamp <= watermarks[TIMESTAMP_BYTES:]:
            return _UNDECIDED
        operation_id, acknowledged = retry[:ID_BYTES], retry[HEADER_BYTES:]
        # A key with one writer needs no decoding. The id of an entry that a resend created is repeated at the end.
        if len(encoded) <= _WATERMARK_BYTES or (
            encoded[_WATERMARK_BYTES:_ID_END] == _ONE_ENTRY + acknowledged and encoded[-ID_BYTES:] != acknowledged
        ):
            return watermarks + _encode(({operation_id: result}, ())), 1
        if encoded[_WATERMARK_BYTES] == THREE_ITEMS:
            return _UNDECIDED
        results, resent = _decode(encoded[_WATERMARK_BYTES:])
        if resent or operation_id in results:
            return _UNDECIDED
        while acknowledged:
            results.pop(acknowledged[:ID_BYTES], None)
            acknowledged = acknowledged[ID_BYTES:]
        results[operation_id] = result
        while (earliest := next(iter(results)))[:TIMESTAMP_BYTES] <= self._expired:
            del results[earliest]
            watermarks = max(watermarks, earliest[:TIMESTAMP_BYTES] + watermarks[TIMESTAMP_BYTES:])
        encoded = watermarks + _encode((results, resent))
        if len(results) > self._retention.entries or len(encoded) > self._retention.table_bytes:
            return _UNDECIDED
        return encoded, len(results)


class ResultTable:
    """The results of recent writes by operation id, and watermarks that cover the evicted ones."""

    __slots__ = ("evicted", "evicted_resent", "resent", "results", "stamps")

    def __init__(self, encoded: bytes = b"") -> None:
        """Decode a table. Raises msgspec.DecodeError if it is malformed."""
        # The watermarks stay in big-endian form, which compares like the numbers.
        self.evicted = encoded[:TIMESTAMP_BYTES] or _ZERO
        """The highest timestamp of any evicted entry."""
        self.evicted_resent = encoded[TIMESTAMP_BYTES:_WATERMARK_BYTES] or _ZERO
        """The highest timestamp of an evicted entry that a resend created."""
        self.stamps: dict[bytes, bytes] = {}
        """By id: the write's digest, if it had one (R18). `trim` appends the time of its execution, as u48."""
        if (entries := encoded[_WATERMARK_BYTES:]) and entries[0] == THREE_ITEMS:
            results, resent, stamps = _decode_with_stamps(entries)
            self.stamps = {each: digest for each, digest in zip(resent, stamps, strict=False) if digest}
        else:
            results, resent = _decode(entries) if entries else ({}, [])
        self.results: dict[bytes, Result] = results
        """In order of execution."""
        self.resent: list[bytes] = resent
        """The ids of the entries that a resend created."""

    def lookup(self, retry: bytes) -> Result | None:
        """Return the write's stored result, if any, or an error if its id has the result of another write (R18)."""
        stored = self.results.get(retry[:ID_BYTES])
        if stored is None or not self.stamps or self._has_digest_of(retry):
            return stored
        # The other write may have taken the id while this one's group held the lock. The receipt is then further on.
        while (later := self.results.get((retry := next_id(retry))[:ID_BYTES])) is not None:
            is_outcome = later.status in (COMMITTED, UNCHANGED, VALUE_UNAVAILABLE)
            if is_outcome and retry[:ID_BYTES] in self.stamps and self._has_digest_of(retry):
                return later
        return ID_REUSED if stored.status in (COMMITTED, UNCHANGED) else DIGEST_MISMATCH

    def _has_digest_of(self, retry: bytes) -> bool:
        """Whether a copy matches the entry with its id. A missing digest matches any."""
        stamp = self.stamps.get(retry[:ID_BYTES])
        return stamp is None or stamp.startswith(digest_of(retry))

    def is_new(self, retry: bytes) -> bool:
        """Whether a first copy is known to be the first with its id (R3, R4)."""
        return retry[:ID_BYTES] not in self.results and retry[:TIMESTAMP_BYTES] > self.evicted_resent

    def acknowledge(self, retry: bytes) -> None:
        """Apply a copy's acknowledgements (R8)."""
        end = len(retry)
        while end >= HEADER_BYTES + ID_BYTES:
            acknowledged = retry[end - ID_BYTES : end]
            end -= ID_BYTES
            if acknowledged not in self.resent:
                self.results.pop(acknowledged, None)

    def check(self, retry: bytes, now_ms: int) -> Result | None:
        """Apply the copy's acknowledgements. Return its stored result or a refusal, or None if it must execute."""
        self.acknowledge(retry)
        stored = self.lookup(retry)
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
        if type(value) is bytes and len(value) > (
            OUTCOME_BYTES_MAX if result.status in (COMMITTED, UNCHANGED) else VALUE_BYTES_MAX
        ):
            result = without_value(result)
        self.results[retry[:ID_BYTES]] = result
        if retry[ID_BYTES]:
            self.resent.append(retry[:ID_BYTES])
            if digest := digest_of(retry):
                self.stamps[retry[:ID_BYTES]] = digest

    def record_first_copy(self, retry: bytes, result: Result, latest: bytes) -> bool:
        """Do `check` and `record` at once, for a write whose small result is known before it executes.

        Returns False, having changed nothing, unless this is a first copy that must execute and has at most one
        acknowledgement. `latest` is the `latest_timestamp` of the present time.
        """
        results, operation_id, acknowledged = self.results, retry[:ID_BYTES], retry[HEADER_BYTES:]
        if retry[ID_BYTES] or operation_id in results or not self.evicted_resent < retry[:TIMESTAMP_BYTES] <= latest:
            return False
        if acknowledged:
            if len(acknowledged) > ID_BYTES or acknowledged in self.resent:
                return False
            results.pop(acknowledged, None)
        results[operation_id] = result
        return True

    def evict_earliest(self, count: int) -> None:
        """Evict this many entries, in order of execution."""
        results = self.results
        earliest = dict.fromkeys(islice(results, count))
        for operation_id in [each for each in self.resent if each in earliest]:
            self.evict(operation_id)
        # Ids start with their timestamp, so evicting the highest one covers the others.
        if (highest := max(earliest)) in results:
            self.evict(highest)
        for operation_id in earliest:
            results.pop(operation_id, None)

    def evict(self, operation_id: bytes) -> None:
        """Remove an entry and raise the watermarks over it (R7)."""
        del self.results[operation_id]
        timestamp = operation_id[:TIMESTAMP_BYTES]
        if timestamp > self.evicted:
            self.evicted = timestamp
        if operation_id in self.resent:
            self.resent.remove(operation_id)
            self.stamps.pop(operation_id, None)
            self.evicted_resent = max(self.evicted_resent, timestamp)

    def trim(self, now_ms: int, retention: Retention) -> None:
        """Evict the earliest entries while they are too old or too many (R15)."""
        results, stamps = self.results, self.stamps
        for operation_id in reversed(stamps.keys()):
            if len(stamps[operation_id]) > DIGEST_BYTES:
                break
            stamps[operation_id] += min(max(now_ms, 0), TIMESTAMP_MAX).to_bytes(TIMESTAMP_BYTES, "big")
        while results:
            earliest = next(iter(results))
            since = self._aging_since(earliest, now_ms) if earliest in stamps else timestamp_of(earliest)
            if len(results) <= retention.entries and since > now_ms - retention.age_ms:
                return
            self.evict(earliest)

    def _aging_since(self, operation_id: bytes, now_ms: int) -> int:
        """An application may send a write long after it got the id, so an entry with a stamp ages from its execution.

        A time in the future is ignored, or one fast clock would keep the table from ever shrinking.
        """
        executed_at = timestamp_of(self.stamps[operation_id][DIGEST_BYTES:])
        return max(timestamp_of(operation_id), executed_at if executed_at <= now_ms + FUTURE_MS else 0)

    def last_used_at(self, now_ms: int) -> int:
        """Return the time from which the whole table ages (R15)."""
        return max([self.highest_timestamp(), *[self._aging_since(each, now_ms) for each in self.stamps]])

    def encode(self) -> bytes:
        """Encode the table as it is."""
        if self.stamps:
            stamps = list(map(self.stamps.get, self.resent))
            return self.evicted + self.evicted_resent + _encode((self.results, self.resent, stamps))
        if self.results:
            return self.evicted + self.evicted_resent + _encode((self.results, self.resent))
        return b"" if self.evicted == _ZERO else self.evicted + self.evicted_resent

    def trim_and_encode(self, now_ms: int, retention: Retention) -> bytes:
        """Enforce all limits of `retention`, including the encoded size, and encode the table."""
        self.trim(now_ms, retention)
        encoded = self.encode()
        excess = len(encoded) - retention.table_bytes
        if excess > 0 and self._drop_outcomes(excess, retention.table_bytes // 3):
            encoded = self.encode()
        while len(encoded) > retention.table_bytes and self.results:
            count = len(self.results)
            self.evict_earliest(count - count * retention.table_bytes // len(encoded))
            encoded = self.encode()
        return encoded

    def _drop_outcomes(self, wanted_bytes: int, kept_bytes: int) -> bool:
        """Make room by dropping the earliest long outcomes, but not their entries (R19). Returns whether it has.

        A dropped outcome affects only a resend of that transaction, which still learns whether it has taken effect. An
        eviction raises a watermark, and so refuses every older resend, even of a write that has not executed yet.

        The latest `kept_bytes` of long outcomes stay, as their answers are the likeliest to be in flight. Otherwise a
        table that is full of short entries would drop each long outcome in the step that stores it.
        """
        sizes: dict[bytes, int] = {}
        for operation_id, result in self.results.items():
            value = result.value
            if type(value) is bytes and len(value) > VALUE_BYTES_MAX:
                sizes[operation_id] = len(value) - 1  # The status takes its place.
        freed, freed_max = 0, sum(sizes.values()) - kept_bytes
        for operation_id, size in sizes.items():
            if freed >= wanted_bytes or freed + size > freed_max:
                break
            _DROPS_OUTCOME.hit()
            self.results[operation_id] = without_value(self.results[operation_id])
            freed += size
        return freed > 0

    def highest_timestamp(self) -> int:
        """Return the time floor that dropping this table requires (R10)."""
        return timestamp_of(max([self.evicted, *self.results]))
