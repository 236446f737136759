"""The interface between a node and its disk.

Storage keeps four things:
- a journal of opaque rows, appended by group commit and replayed at startup;
- one opaque record per key, written by checkpoints (`write_records`), after which the journal is trimmed;
- the engine's filter of the keys that have a record, which may be lost;
- metadata: the node's identity, incarnation, membership and peers, and named values of the server.

A *damaged row* fails its checksum on every read, although its key is intact. Where blanks are allowed, reads return
`blanks.encode_blank(ceiling)` in its place until the key is written again (H10). Everywhere else it is corruption, and
so is a damaged record of the engine itself. An I/O error never makes a blank.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from typing import Any, Protocol

from paxoskv.core.cluster.membership import Identity, Membership

Saved = tuple[bytes, bytes | None]
"""A key and its record. None deletes the record."""


class Storage(Protocol):
    """One node's disk. All calls and callbacks happen on the event loop's thread.

    A failed write or fsync is reported once to `on_failed`. Nothing is committed after that, and the driver must end
    the process. A full disk is not a failure: writes stay queued and are retried, and `disk_full` is true meanwhile.
    """

    identity: Identity
    uuid: str
    """Random id chosen at creation. It distinguishes a disk from a replacement under the same node id."""
    incarnation: int
    """1 at the first open. Each later open durably takes the number after the highest one used or reserved."""
    on_committed: Callable[[int], None]
    """Called after each commit with the highest durable sequence number. The default does nothing."""
    on_failed: Callable[[BaseException], None]
    """Called once, directly from the event loop. The default raises, so that the failure is logged."""
    on_damaged_row: Callable[[bytes], None]
    """Called once with the key of a row that must be written again, from the read or scrub that has found it."""
    peers: Mapping[int, str]
    """The storage uuid of each known peer, by node id."""
    metadata: Mapping[str, str]
    """Everything stored with `save_metadata`. Empty on a new disk."""
    membership: Membership
    """The cluster's members, and whether this node votes."""

    @property
    def record_count(self) -> int:
        """The number of keys that have a record on disk."""

    @property
    def reserved_count(self) -> int:
        """How many of those are system keys or hold an engine's metadata."""
        ...

    @property
    def disk_full(self) -> bool:
        """Whether a write is waiting for disk space."""
        ...

    @property
    def journal_bytes(self) -> int:
        """The size of the untrimmed journal."""
        ...

    @property
    def has_old_journal(self) -> bool:
        """Whether the untrimmed journal has rows that a release up to 0.6.0 may have written."""
        ...

    @property
    def replaced_record(self) -> int:
        """The id of the trimmed journal record that this start could not read and has replaced (J3), or 0."""
        ...

    @property
    def changing_s(self) -> float:
        """The age in seconds of the oldest write in flight, or of overdue work that holds up writes. Otherwise 0.0."""
        ...

    def append(self, sequence: int, row: bytes) -> None:
        """Queue a journal row. Sequence numbers must increase. Rows queued during one commit share the next.

        After a failure the row is dropped, since `on_failed` has reported it. After `close`, raises StorageError.
        """

    async def replay(self) -> AsyncIterator[list[bytes]]:
        """Yield all untrimmed rows in chunks, oldest first, in the current encoding. Call it before any `append`."""
        yield []

    async def load(self, keys: Sequence[bytes]) -> dict[bytes, bytes | None]:
        """Return the record of each key, or None if it has none. Commits do not delay reads.

        The result may omit keys, even all of them; request those again. That bounds memory, and keeps a row that is
        being read again from delaying the others. Raises StorageError on corruption that no blank can stand for.
        """
        ...

    def load_within(self, keys: Sequence[bytes], seconds: float) -> dict[bytes, bytes] | None:
        """Read records while the event loop waits. Return None if that fails or would take longer than `seconds`.

        The result omits absent keys, long records, and keys beyond the first few hundred. Use `load` for those,
        and after None: it also deals with damage, and takes over what a late read has found.
        """
        ...

    async def list_keys(self) -> AsyncIterator[list[bytes]]:
        """Yield all keys that have a record, in sorted chunks. Keys added meanwhile may be missed.

        The empty key is never listed: its record is the engine's own, which only recovery may load. Raises
        StorageError on corruption.
        """
        yield []

    async def sample_keys(self, after: bytes, step: int, count: int) -> list[bytes]:
        """Return every `step`th key above `after`, at most `count` of them.

        They are only hints. Damage may make them wrong or unsorted, and a StorageError proves none.
        """
        ...

    async def scan(
        self, start: bytes, end: bytes | None, record_min: bytes, limit: int | None = None, heads: bool = False
    ) -> tuple[list[tuple[bytes, bytes]], bytes | None]:
        """Return one page of records in key order, and the last key examined (None at the end of the range).

        The range includes `start` and excludes `end` (None for no bound) and the empty key. Records that compare below
        `record_min` are filtered out, so a page can be empty. With `heads`, records may be truncated to HEAD_BYTES.

        A page examines at most `limit` keys (1 or more) and holds about 256 KiB, or one larger record. Raises
        StorageError on corruption that no blank can stand for.
        """
        ...

    async def scrub(
        self, pause: Callable[[], Awaitable[None]], reads_disk: bool = False, reads_journal: bool = True
    ) -> None:
        """Verify the metadata, the index and the rows, and await `pause` between short steps.

        With `reads_disk`, this also finds damage that the operating system's cache hides. With `reads_journal`, it
        verifies the untrimmed journal too. A row that reads as a blank is reported, and does not end the pass.
        Like every read, this raises Damaged only for what a repeated read confirms, and otherwise StorageError.
        """

    async def verify_index(self) -> None:
        """Raise Damaged if scans would miss a stored key. This reads no records."""

    async def write_records(self, records: Sequence[Saved]) -> None:
        """Durably write or delete one slice of a checkpoint's records.

        Like every asynchronous write below, this waits while the disk is full or hung, and raises StorageError once the
        storage has failed or is closing.
        """

    async def read_key_filter(self) -> bytes | None:
        """Return the filter as the previous incarnation last saved it, or None. Call it before `save_key_filter`.

        A filter that is damaged, or that the previous incarnation did not save, is never returned.
        """
        ...

    async def save_key_filter(self, parts: Sequence[memoryview], replaces: bool) -> bool:
        """Durably replace the filter, or append to the one that was read or saved. Make one call at a time.

        From the first call on, the caller must save each key before writing its record. False means that the filter
        could not be written and has been durably discarded. A crash during a replacement may also lose the filter.
        """
        ...

    def boundary(self) -> int:
        """Return the journal position of the last commit. It never decreases, even across restarts."""
        ...

    async def trim(self, boundary: int) -> None:
        """Discard the journal up to `boundary`, an earlier result of `boundary()`."""

    async def compact(self, checkpoint: Callable[[], Awaitable[None]]) -> tuple[int, int]:
        """Return free space to the file system, and report the bytes in use before and after.

        `checkpoint` must write the dirty records and trim the journal. Raises OutOfLimits if the disk has no room for
        the temporary copies.
        """
        ...

    async def reserve(self, incarnation: int) -> None:
        """Durably make later opens start above `incarnation`, which must be the highest so far."""

    async def remember_peer(self, node: int, uuid: str) -> None:
        """Durably record the storage uuid first seen for a node id."""

    async def forget_peers(self) -> None:
        """Durably empty `peers`."""

    async def remember(self, change: Callable[[Membership], Membership]) -> None:
        """Durably replace `membership` with the result of `change`."""

    async def save_metadata(self, values: Mapping[str, str]) -> None:
        """Merge `values` into `metadata`, atomically. They become visible only once they are durable."""

    def stall(self, stalled: bool) -> None:
        """Fault injection: make new disk operations hang, or release them."""

    def status(self) -> dict[str, Any]:
        """Return JSON-compatible statistics: journal size, commit count and latency, and batch sizes."""
        ...

    async def close(self) -> None:
        """Commit queued writes and close. Cancel the call to stop waiting for a hung or full disk.

        After a failure, the files and the lock are left as they are until the process exits.
        """
