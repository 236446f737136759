"""Names, requests and results of the calls behind `paxoskv backup`, `restore` and `compact`."""

from typing import Annotated, Final

from msgspec import Meta, Struct

from paxoskv.wire.client import TIMEOUT_MS_MAX
from paxoskv.wire.security.users import UserTable

SOURCE: Final = "backup.source"
HAS_TRANSACTIONS: Final = "backup.has-transactions"
OPEN_REPORT: Final = "backup.open-report"
TAKE_REPORT: Final = "backup.take-report"
CLOSE_REPORT: Final = "backup.close-report"
FIND_SPLITS: Final = "backup.find-splits"
READ_PAGE: Final = "backup.read-page"
READ_KEYS: Final = "backup.read-keys"
READ_USERS: Final = "backup.users"
RESTORE_USERS: Final = "restore.users"
BEGIN_RESTORE: Final = "restore.begin"
RESTORE_BLOCK: Final = "restore.block"
SAVE_PROGRESS: Final = "restore.progress"
ABANDON_RESTORE: Final = "restore.abandon"
DRAIN_RESTORE: Final = "restore.drain"
COMPACT: Final = "compact"

DELETE_ALL_KEYS: Final = "paxoskv delete --prefix '' --all-keys"
"""The command that makes room for another restore."""
STEP_S_MAX: Final = 10.0
"""How long a node works on one read or write of a restore."""
BLOCK_KEYS_MAX: Final = 1024
READ_KEYS_MAX: Final = 256
READ_BYTES_MAX: Final = 1024 * 1024
"""A reply to READ_KEYS ends with the value that reaches this size."""
VERSION_FLOOR_MAX: Final = 2**63 - 2**58
"""Leaves a restored cluster a billion Paxos rounds."""

Natural = Annotated[int, Meta(ge=0, le=2**63 - 1)]
Digest = Annotated[bytes, Meta(min_length=32, max_length=32)]
RunId = Annotated[bytes, Meta(max_length=16)]
"""Identifies one run of the command. It is empty in a record that release e889a799 has stored."""
Entry = tuple[Annotated[bytes, Meta(min_length=1)], bytes, Natural, Natural]
"""Key, value, version, and expiry in Unix milliseconds (0 for none)."""
Block = Annotated[list[Entry], Meta(min_length=1, max_length=BLOCK_KEYS_MAX)]
KeyValue = tuple[bytes, bytes | None, Natural, Natural]
"""An `Entry`, or an absent key with the value None."""
_TimeoutMs = Annotated[int, Meta(gt=0, le=TIMEOUT_MS_MAX)]


class Source(Struct, frozen=True):
    """The cluster as seen by a user who may read every key."""

    replica_sets: tuple[tuple[int, ...], ...]
    """Not used. The command of release 0.6.0 requires it."""
    version_floor: Natural
    collected: Natural
    """Bounds the versions of the tombstones that a quorum of each replica set has collected."""
    checks_index: bool = True
    """Always true. Without it, the command of release 0.6.0 may use a scan that does not verify the nodes' indexes."""


class Versions(Struct, frozen=True):
    """A bound on the versions in part of one node's records, including those of deleted keys."""

    highest: Natural
    next_key: bytes | None


class PeerView(Struct, frozen=True):
    """The nodes that can commit transactions through one member. A backup needs it to stay the same."""

    epoch: Natural
    members: tuple[int, ...]
    removed: tuple[int, ...]
    """Former members to which it still has a link."""
    removed_handshakes: Natural


class OpenedReport(Struct, frozen=True):
    """A member has begun to record the keys of its transactions."""

    report: Natural
    peers: PeerView


class TakeReport(Struct, frozen=True):
    """Asks for a part of a report. See `transactions.reports`."""

    report: Natural
    part: Natural
    delays: bool


class ReportPart(Struct, frozen=True):
    """Keys that transactions may have written since the previous part."""

    keys: list[bytes]
    has_more: bool
    highest_version: Natural
    peers: PeerView


class Taken(Struct, frozen=True):
    """The answer to `TakeReport`."""

    part: ReportPart | None
    """None if the report is lost."""


class ReadPage(Struct, frozen=True):
    """Asks for a page of a scan of all keys, once the transactions that have locked them are decided."""

    start: bytes
    timeout_ms: _TimeoutMs
    awaits_decisions: bool = True
    end: bytes | None = None
    """The key before which the page must end."""


class Page(Struct, frozen=True):
    """The answer to `ReadPage`. See `core.scan.ScanOperation`."""

    entries: list[Entry]
    following: bytes | None
    version_bound: Natural


class ReadKeys(Struct, frozen=True):
    """Asks for the `KeyValue` of each key, once any transaction that has locked it is decided."""

    keys: Annotated[list[bytes], Meta(min_length=1, max_length=READ_KEYS_MAX)]
    timeout_ms: _TimeoutMs


class RestoreUsers(Struct, frozen=True):
    """Adds a file's users before `BeginRestore`. The other fields let the node refuse now what that would refuse."""

    digest: Digest
    longest_key: Natural
    longest_value: Natural
    table: UserTable


class RestoredUsers(Struct, frozen=True):
    """The answer to `RestoreUsers`."""

    kept: list[str]
    """The file's users that the cluster already had, with another password hash or other rights."""
    allows_anonymous: bool
    keys_already_restored: bool
    """Whether an earlier restore has loaded all of the file's keys."""


class BeginRestore(Struct, frozen=True):
    """Claims an empty cluster for a file, or resumes that file's restore."""

    digest: Digest
    version_floor: Annotated[int, Meta(ge=0, le=VERSION_FLOOR_MAX)]
    longest_key: Natural
    longest_value: Natural
    run: RunId = b""


class RestoreBlock(Struct, frozen=True):
    """Keys to create."""

    digest: Digest
    entries: Block
    run: RunId = b""


class RestoreProgress(Struct, frozen=True):
    """The value of RESTORE_KEY: the first `keys` entries of the file have been written."""

    digest: Digest
    keys: Natural = 0
    finished: bool = False
    """Whether the restore has ended. It is complete only if it was not `abandoned`."""
    run: RunId = b""
    abandoned: bool = False

    def abandon(self) -> RestoreProgress:
        """Return the record that ends this restore. Its digest matches no file."""
        return RestoreProgress(bytes(32), self.keys, finished=True, run=self.run, abandoned=True)


class Compacted(Struct, frozen=True):
    """The size of one node's files."""

    node: int
    bytes_before: int
    bytes_after: int
