"""Operation ids of retryable writes, and the rules that a client follows (docs/internals/retryable-writes.md).

`Operation.retry` and a request's `retry` field hold the same bytes:

    timestamp  u48  milliseconds since the Unix epoch, by the cluster's time
    serial     u80  a counter that starts at a random value, which a client draws anew for each frame of requests
    resent     u8   0 in the first copy of a write, 1 in all others
    acknowledgements: the ids of earlier writes on this key, by any client, whose results are no longer needed

The timestamp and serial together are the operation id. A resend may have a digest of the write in place of
acknowledgements (R18). The HTTP API adds one, because its ids come from applications, which may reuse them.
"""

import hashlib
from collections.abc import Callable, Iterable
from enum import Enum
from typing import Final

from paxoskv.core import errors
from paxoskv.core.operations import ERROR_STATUS_MIN, OK
from paxoskv.core.results import Result

TIMESTAMP_BYTES: Final = 6
TIMESTAMP_MAX: Final = 2**48 - 1
ID_BYTES: Final = 16
HEADER_BYTES: Final = ID_BYTES + 1
DIGEST_BYTES: Final = 6
SEED_BITS: Final = 79
"""One bit less than a serial, so that the counter never overflows."""
ACKNOWLEDGEMENTS_MAX: Final = 512
REFUSED: Final = errors.TimestampRefused.status
VALUE_UNAVAILABLE: Final = errors.ValueUnavailable.status
ID_REUSED: Final = Result(errors.BadRequest.status, b"the operation id belongs to a different request", 0)
"""The id has a transaction's outcome, or a transaction has found another request's result."""
DIGEST_MISMATCH: Final = Result(errors.BadRequest.status, b"the operation id belongs to a different write", 0)

_SERIAL_BITS: Final = 80
_SERIAL_BYTES: Final = 10
_CHAIN_BYTES: Final = 2
_SIZES: Final = frozenset([HEADER_BYTES + count * ID_BYTES for count in range(ACKNOWLEDGEMENTS_MAX + 1)])
_GENERATION_BYTES: Final = 8 * 1024 * 1024
_GENERATION_S: Final = 30.0
# Memory overhead of one key in `SettledIds`.
_KEY_BYTES: Final = 128


def is_well_formed(retry: object) -> bool:
    """Whether this is a valid `Operation.retry`. Empty bytes are valid and mean no id."""
    if type(retry) is not bytes:
        return False
    return retry[ID_BYTES] <= 1 if len(retry) in _SIZES else not retry or bool(digest_of(retry))


def with_digest(retry: bytes, write: bytes) -> bytes:
    """Return `Operation.retry` for a resend that gets no other write's result. All copies need the same `write`."""
    return retry[:ID_BYTES] + b"\1" + hashlib.blake2b(write, digest_size=DIGEST_BYTES).digest()


def digest_of(retry: bytes) -> bytes:
    """Return the digest in an `Operation.retry`, or empty bytes."""
    return retry[HEADER_BYTES:] if len(retry) == HEADER_BYTES + DIGEST_BYTES and retry[ID_BYTES] == 1 else b""


def without_acknowledgements(retry: bytes) -> bytes:
    """Return the part of an `Operation.retry` that concerns its own write."""
    return retry[:HEADER_BYTES] + digest_of(retry)


def timestamp_of(retry: bytes) -> int:
    """Return the timestamp of an `Operation.retry` or of an id."""
    return int.from_bytes(retry[:TIMESTAMP_BYTES], "big")


def as_resend(retry: bytes) -> bytes:
    """Return `Operation.retry` for another copy of a write (R1)."""
    return retry[:ID_BYTES] + b"\1" + retry[HEADER_BYTES:]


def next_id(retry: bytes) -> bytes:
    """Return `Operation.retry` for a copy whose id has a lock's refusal as its result (X11), or nothing without an id.

    Every copy derives the same id. It differs in the serial's top 16 bits, which a client's counter never reaches.
    """
    if not retry:
        return retry
    end = TIMESTAMP_BYTES + _CHAIN_BYTES
    link = (int.from_bytes(retry[TIMESTAMP_BYTES:end], "big") + 1) % 256**_CHAIN_BYTES
    return retry[:TIMESTAMP_BYTES] + link.to_bytes(_CHAIN_BYTES, "big") + without_acknowledgements(retry)[end:]


def refusal(now_ms: int, evicted: int) -> Result:
    """Build the result of a refused copy. `version` carries the watermark and `expires_at` the node's time (R14)."""
    return Result(REFUSED, b"the write's timestamp is too old or in the future; check the clocks", evicted, now_ms)


def without_value(result: Result) -> Result:
    """Replace a result whose value is too large to keep (R17). The new value is one byte: the original status."""
    return Result(VALUE_UNAVAILABLE, bytes((result.status,)), result.version, result.expires_at)


class WriteIds:
    """One client's or node's source of operation ids. No two writes may share an id (R1)."""

    def __init__(self, seed: int, random_bytes: Callable[[int], bytes] | None = None) -> None:
        """`seed` is SEED_BITS random bits. Without `random_bytes`, the counter never starts again."""
        self._serial = seed
        self._random_bytes = random_bytes

    def renew(self) -> None:
        """Start the counter at a new random value. A client does so before it issues the ids of a frame.

        Processes that are restored from one memory snapshot have the same counter, and a node would take one's write
        for a copy of another's. Renewing after each handshake would be too late: a restored process issues its first
        write before it learns that its connection is dead, and must then resend the write under the same id.
        """
        if self._random_bytes is not None:
            self._serial = int.from_bytes(self._random_bytes(_SERIAL_BYTES), "big") >> 1

    def issue(self, timestamp_ms: int) -> bytes:
        """Return `Operation.retry` for the first copy of a new write. It may be sent only once (R1)."""
        self._serial += 1
        return ((timestamp_ms << _SERIAL_BITS | self._serial) << 8).to_bytes(HEADER_BYTES, "big")


class SettledIds:
    """The settled ids that a node knows of. The next write on their key acknowledges them, whoever sends it (R16).

    Most keys may never be written again, so the ids are kept in two generations, and the older one is dropped when the
    newer one is full or old. Dropping an id only leaves its result to be evicted (R15).
    """

    def __init__(self) -> None:
        self._newer: dict[bytes, bytes] = {}
        self._older: dict[bytes, bytes] = {}
        self._added_bytes = 0
        self._rotate_at = 0.0

    def add(self, settled: Iterable[tuple[bytes, bytes]], now: float) -> None:
        """Add keys with their concatenated ids. The writes must have been sent exactly once, and answered (R8)."""
        if self._added_bytes > _GENERATION_BYTES or now >= self._rotate_at:
            self._older, self._newer = self._newer, {}
            self._added_bytes, self._rotate_at = 0, now + _GENERATION_S
        newer, size = self._newer, 0
        for key, ids in settled:
            newer[key] = (newer[key] + ids)[-ACKNOWLEDGEMENTS_MAX * ID_BYTES :] if key in newer else ids
            size += _KEY_BYTES + len(key) + len(ids)
        self._added_bytes += size

    def attach(self, key: bytes, retry: bytes) -> bytes:
        """Return a write's `Operation.retry` with its key's settled ids, unless it has acknowledgements of its own."""
        if len(retry) != HEADER_BYTES:
            return retry
        return retry + (self._older.pop(key, b"") or self._newer.pop(key, b""))


class Verdict(Enum):
    """What a client knows about a write after one of its copies has ended."""

    DONE = 0
    """This copy's result is the write's result."""
    WAIT = 1
    """Another copy is still in flight."""
    FAILED = 2
    """The write has had no effect and never will. Report the error, or issue the write under a new id."""
    UNKNOWN = 3
    """No copy is in flight, and one may have executed. Resend, or report OutcomeUnknown."""


class WriteCopies:
    """Tracks the copies of one write. Report the end of each copy once, with `on_result` or `on_lost`."""

    __slots__ = ("_failed", "_first", "in_flight", "reissue_timestamp", "sent")

    def __init__(self, first: bytes) -> None:
        """`first` is the copy from `WriteIds.issue`, which counts as sent."""
        self._first = first
        self._failed = 0
        self.sent = 1
        self.in_flight = 1
        self.reissue_timestamp = 0
        """After a refusal, the timestamp for the write's next id (R14). Otherwise 0."""

    @property
    def may_acknowledge(self) -> bool:
        """Whether a write that is DONE may be acknowledged (R8)."""
        return self.sent == 1

    def resend(self) -> bytes:
        """Count another copy and return its `Operation.retry` (R1)."""
        self.sent += 1
        self.in_flight += 1
        return as_resend(self._first)

    def on_result(self, result: Result) -> Verdict:
        """Handle a node's answer to one copy (R9)."""
        status = result.status
        self.in_flight -= 1
        if status < ERROR_STATUS_MIN:
            return Verdict.DONE
        if status == VALUE_UNAVAILABLE:
            # If the only execution changed nothing, a new write can get a complete result.
            return Verdict.DONE if result.value == bytes((OK,)) else Verdict.FAILED
        if status == REFUSED:
            self.reissue_timestamp = min(max(result.expires_at, result.version + 1), TIMESTAMP_MAX)
        self._failed += errors.BY_STATUS.get(status, errors.OutcomeUnknown).definite
        return self._verdict()

    def on_lost(self) -> Verdict:
        """Handle a copy that will get no answer, for example because its connection broke."""
        self.in_flight -= 1
        return self._verdict()

    def _verdict(self) -> Verdict:
        if self._failed == self.sent:
            return Verdict.FAILED
        return Verdict.WAIT if self.in_flight else Verdict.UNKNOWN
