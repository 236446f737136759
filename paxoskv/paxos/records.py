"""The acceptor's records, in memory and as storage keeps them."""

from collections.abc import Sequence
from struct import Struct
from typing import TYPE_CHECKING, Any, Final

from paxoskv.core.limits import HEAD_BYTES
from paxoskv.core.operations import Operation
from paxoskv.paxos import register
from paxoskv.records.cache import BLANK, CLEAN, RecordCache

if TYPE_CHECKING:
    from paxoskv.paxos.propose.batch import SoloPrepares, SoloSteps

_BLOB_HEAD: Final = Struct(">QQ")

# What a cached key costs beyond its key and its register: the Record with its integers, the two bytes objects'
# headers, its slots in the dictionary and on the clock. Measured with tracemalloc over 100,000 keys.
RECORD_BYTES: Final = 360

# What a record was before a change that is not on disk yet, and before that, as far as it matters: (sequence, accepted,
# register, what it was before: a Shadow, or None). A plain tuple, since one is made for every change; Any, since mypyc
# 2.4 does not survive an alias that names itself.
Shadow = tuple[int, int, bytes, Any]


class Record:
    """One key's vote, as protocol.md section 1 has it, and its state of durability.

    `sequence` is the turn whose journal entry holds the last change. `held`: this very incarnation proposed
    `accepted`, it was chosen, and no other node has been promised anything since, so that its proposer may go on from
    `register` without asking (see `proposer`).
    """

    __slots__ = (
        "accepted",
        "busy",
        "held",
        "key",
        "promised",
        "register",
        "sequence",
        "shadow",
        "solo",
        "solos",
        "state",
        "used",
    )

    def __init__(self, key: bytes) -> None:
        self.key = key
        self.promised = 0
        self.accepted = 0
        self.register = register.EMPTY
        self.sequence = 0
        self.shadow: Shadow | None = None
        """None where `accepted` and `register` are on disk."""
        self.held = False
        self.state = BLANK
        self.used = True
        self.busy = False
        """A chain stands on it, or a solo operation; it must not be evicted."""
        self.solo: Operation | None = None
        """An operation on its way without a chain (see `solo`),"""
        self.solos: SoloPrepares | SoloSteps | None = None
        """with which others it is prepared or proposed, once it is."""

    @property
    def is_void(self) -> bool:
        """Nothing was promised, nor accepted."""
        return not self.promised

    @property
    def cached_bytes(self) -> int:
        """What it costs in memory."""
        return RECORD_BYTES + len(self.key) + len(self.register)

    def to_blob(self) -> bytes:
        """The record as storage keeps it."""
        return _BLOB_HEAD.pack(self.promised, self.accepted) + self.register

    @classmethod
    def from_blob(cls, key: bytes, blob: bytes) -> "Record":
        """The inverse. Raises ValueError when the bytes are no record."""
        record = cls(key)
        record.promised, record.accepted, record.register = parse(key, blob)
        record.state = CLEAN
        return record


def head(blob: bytes) -> tuple[int, bytes]:
    """What is accepted, and the beginning of the register, of the first HEAD_BYTES of a record: version, existence and
    expiry can be read in it, no value."""
    return int.from_bytes(blob[8:16], "big"), blob[_BLOB_HEAD.size : HEAD_BYTES]


def promise(blob: bytes) -> int:
    """What is promised, of the same."""
    return int.from_bytes(blob[:8], "big")


def parse(key: bytes, blob: bytes) -> tuple[int, int, bytes]:
    """What is promised and accepted, and the register, of a record as storage keeps it. Raises ValueError when the
    bytes are none."""
    if len(blob) < _BLOB_HEAD.size:
        raise ValueError(f"the record of key {key!r} is damaged")
    promised, accepted = _BLOB_HEAD.unpack_from(blob)
    encoded = blob[_BLOB_HEAD.size :]
    if encoded:
        register.check((encoded,))
    return promised, accepted, encoded


class Records(RecordCache[Record]):
    """All records of one acceptor, as far as they are in memory."""

    def __init__(self, cache_bytes: int, stored: int | None = None) -> None:
        super().__init__(cache_bytes, stored)
        self.loading: set[bytes] = set()
        """What storage was asked for and has not brought. Until it has, nobody makes a record of such a key: that could
        change, be written and leave memory, and the older answer would take its place."""

    def _has_none(self, key: bytes) -> bool:
        """A key that is not resident certainly has no record."""
        return key not in self.loading and (self.complete or self.stored.lacks(key))

    def decode(self, key: bytes, blob: bytes | None) -> Record:
        return Record(key) if blob is None else Record.from_blob(key, blob)

    def get(self, key: bytes) -> Record | None:
        """The resident record; created when it is known not to exist; None when it must be loaded first."""
        record = self.resident.get(key)
        if record is None and self._has_none(key):
            record = self.add(Record(key))
        return record

    def missing(self, keys: Sequence[bytes]) -> list[bytes]:
        """Which of the keys must be loaded before their records can be used. Records that are known not to exist are
        created."""
        resident = self.resident
        if all(map(resident.__contains__, keys)):
            return []
        missing: dict[bytes, None] = {}
        for key in keys:
            if key in resident:
                continue
            if self._has_none(key):
                self.add(Record(key))
            else:
                missing[key] = None
        return [*missing]
