"""Bounds the versions in a node's checkpointed records, including those of deleted keys.

This reads the whole store. A salvage needs it.
"""

from typing import Final

from paxoskv.core import blanks
from paxoskv.core.scan import after
from paxoskv.paxos import records as paxos_records
from paxoskv.paxos.ballot import STEP_BITS
from paxoskv.paxos.recovery import FLOOR_KEY
from paxoskv.raft import entry as raft_entry
from paxoskv.raft.checkpoint import BASE_KEY
from paxoskv.raft.configuration import POSITION_BITS
from paxoskv.storage.contract import Storage
from paxoskv.wire.backup import Versions

_PAGES_PER_CALL: Final = 8


def bound_version(record: bytes) -> int:
    """Return a stored Paxos record's version. For a blank, return one that the lost record cannot have reached."""
    if blanks.is_blank(record):
        return blanks.promise_of(record) + 1 << STEP_BITS
    return paxos_records.head(record)[0]


async def read_versions(storage: Storage, start: bytes, version_floor: int) -> Versions:
    """Examine a bounded number of records from key `start` on."""
    if storage.identity.mode == "raft":
        base = (await storage.load([BASE_KEY]))[BASE_KEY]
        index = raft_entry.unpack(base)[0] if base else 0
        return Versions(version_floor + (index + 1 << POSITION_BITS), None)
    highest = version_floor
    for _ in range(_PAGES_PER_CALL):
        records, last = await storage.scan(start, None, b"", heads=True)
        highest = max([highest, *[bound_version(blob) for _, blob in records]])
        if last is None:
            # Read last, because collecting a tombstone raises the acceptor's floor to cover its version.
            floor = (await storage.load([FLOOR_KEY]))[FLOOR_KEY] or b""
            return Versions(max(highest, int.from_bytes(floor[:8], "big")), None)
        start = after(last)
    return Versions(highest, start)
