"""What a driver asks of a disk.

Three things are kept, and none of them means anything to the storage: a **journal** of opaque rows, appended
in order by group commit and replayed at the start; **records**, one blob a key, written and removed by checkpoints in
slices; and the node's **identity** with its incarnation.
"""

from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from typing import Any, Protocol

from paxoskv.cluster.membership import Identity, Membership

Saved = tuple[bytes, bytes | None]
"""A key and its record, None to have none any more."""


class Storage(Protocol):
    """One node's disk. All calls are made on the event loop's thread, all callbacks come there.

    A failed commit, or a failed fsync in any place, is reported once to `on_failed`, after which nothing is
    ever committed again: the driver ends the process (D2). A full disk is no failed commit: nothing was
    written, the rows stay queued and are tried again until there is room; meanwhile `disk_full` is true.
    """

    identity: Identity
    uuid: str
    """Drawn when the file was created; tells a disk from its successor under the same node id."""
    incarnation: int
    """Durably one more at every open than the last that was begun or `reserve`d, 1 at the first."""
    on_committed: Callable[[int], None]
    """Called after each commit with the highest sequence that is on disk, ascending. Nobody listens at first."""
    on_failed: Callable[[BaseException], None]
    """Called once, from the loop itself. At first it raises, so that a failure is at least logged."""
    record_count: int
    """How many keys have a record on disk."""
    peers: Mapping[int, str]
    """The uuid of every peer's storage, as far as remembered."""
    metadata: Mapping[str, str]
    """Everything stored with `save_metadata`. Empty on a new disk."""
    membership: "Membership"
    """The cluster's nodes, and whether this one votes."""

    @property
    def disk_full(self) -> bool:
        """Something waits for room."""
        ...

    @property
    def journal_bytes(self) -> int:
        """Size of all rows that are journaled and not yet trimmed."""
        ...

    @property
    def changing_s(self) -> float:
        """For so long the change that is on its way to the disk has been, 0.0 when none is."""
        ...

    def append(self, sequence: int, row: bytes) -> None:
        """Queue a row; sequences ascend. While one commit is on its way, rows gather for the next; each is one fsync.

        After a failure the row is dropped without a word: the driver has been told. After `close` StorageError.
        """

    async def replay(self) -> AsyncIterator[list[bytes]]:
        """All rows, oldest first, in handy chunks, exactly as appended. Before the first `append` only."""
        yield []

    async def load(self, keys: Sequence[bytes]) -> dict[bytes, bytes | None]:
        """The records of `keys`, None for those that have none. Not delayed by commits. Of large ones perhaps not all,
        so that they need not fit into memory together; those that are left out are to be asked for again.

        Raises StorageError when the file is found damaged.
        """
        ...

    async def list_keys(self) -> AsyncIterator[list[bytes]]:
        """All keys that have a record, some at a time, in their order. Those that get one meanwhile may be missing.

        Raises StorageError when the file is found damaged.
        """
        yield []

    async def scan(
        self, start: bytes, end: bytes | None, floor: bytes, limit: int | None = None, heads: bool = False
    ) -> tuple[list[tuple[bytes, bytes]], bytes | None]:
        """Records whose bytes compare at least as high as `floor`, in the order of their keys, from `start` on and
        before `end` (None: to the last one); never that of the empty key. With `heads`, their first HEAD_BYTES, or
        more.

        Answers some 256 KiB of them with their keys, or one, or none if a good many in a row are lower, having looked
        at no more than `limit`, which is 1 or above; and the last key that was looked at, None at the end. Not delayed
        by commits. Raises StorageError when the file is found damaged.
        """
        ...

    async def fold(self, records: Sequence[Saved]) -> None:
        """Write one slice of records, durably, in place of the former ones, between two group commits.

        This, `trim`, `remember_peer` and `remember` wait while the disk is full or hangs; StorageError once it has
        failed or is closing.
        """

    def boundary(self) -> int:
        """The newest committed journal row. Everything appended later, or not yet committed, is beyond it. Never
        decreases in a disk's life."""
        ...

    async def trim(self, boundary: int) -> None:
        """Forget the journal up to `boundary`, a former result of `boundary()`, in slices between group commits."""

    async def reserve(self, incarnation: int) -> None:
        """Durably have every later open come to an incarnation beyond that one, which is beyond all so far."""

    async def remember_peer(self, node: int, uuid: str) -> None:
        """Durably note whose storage was first seen under a node id."""

    async def remember(self, change: "Callable[[Membership], Membership]") -> None:
        """Durably note what has changed about the nodes."""

    async def save_metadata(self, values: Mapping[str, str]) -> None:
        """Merge `values` into `metadata`, atomically. They become visible only once they are durable."""

    def stall(self, stalled: bool) -> None:
        """Fault injection: what begins from now on hangs, until told otherwise."""

    def status(self) -> dict[str, Any]:
        """JSON-compatible: journal_rows, journal_bytes, commits, commit_p50_ms, commit_p99_ms, batch sizes."""
        ...

    async def close(self) -> None:
        """Commit what is queued, then close. Waiting for a hung or full disk is the caller's to bound, by cancelling.

        After a failure nothing is touched: files and lock stay as they are until the process ends.
        """
