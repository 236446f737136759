"""The interface between a consensus engine, which decides, and its driver, which does the I/O.

An iteration is any number of calls to the engine, followed by one call of `take_effects`. `Engine` states the
whole contract. Each part of a driver depends only on `Consensus`, `Persistence` or `Administration`.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

from paxoskv.core.interests import Interest
from paxoskv.core.limits import SLICE_BYTES
from paxoskv.core.operations import Operation
from paxoskv.core.results import Result
from paxoskv.core.scan_budget import ScanBudget

if TYPE_CHECKING:
    from paxoskv.core.records.bloom import StoredKeys
    from paxoskv.core.records.cache import RecordCache
    from paxoskv.core.scan import ScanOperation

MODE_NAMES: Final = ("paxos", "raft")
"""Engine names as used in files, on the wire and in commands."""


class Scan(NamedTuple):
    """A request to storage for the next records in key order."""

    start: bytes
    """Inclusive start key. The record under the empty key is never returned."""
    end: bytes | None
    """Exclusive end key, or None for no bound."""
    record_min: bytes
    """Return only records whose bytes compare at or above these."""
    number: int
    """Request id, passed back to `scanned`."""
    limit: int | None = None
    """Maximum number of records, or None to let storage choose."""
    heads: bool = False
    """Whether the first HEAD_BYTES of each record are enough."""


class Event(NamedTuple):
    """A rare event for the node's log."""

    name: str
    fields: dict[str, int]


class EngineHealth(NamedTuple):
    """The part of an engine's state that its driver acts on."""

    operations_in_flight: int
    cached_bytes: int
    refused_values: int
    """Responses refused so far because the clients' output backlog was full."""
    disk_hangs: bool
    """Journal commits are not completing."""
    disk_behind: bool
    """Checkpoints are so far behind that the engine accepts no more writes."""
    tombstones: int | None
    """The tombstones that the sweep has last found. None if this node does not sweep, like a Raft follower."""


class Effects[MessageT]:
    """The I/O that the driver must perform after an iteration. Each list is in order."""

    __slots__ = ("answers", "events", "guarded", "hints", "journal", "loads", "scans", "sends", "sequence")

    def __init__(self) -> None:
        self.sequence = 0
        """Ascending sequence number of this iteration's journal entries, or 0 if there are none."""
        self.journal: list[MessageT] = []
        """Messages to append to the journal atomically. `committed(sequence)` reports that they are durable."""
        self.sends: dict[int, list[MessageT]] = {}
        """Messages by peer, to be sent at once."""
        self.answers: list[tuple[Operation, Result]] = []
        self.loads: list[bytes] = []
        """Keys whose records to read from storage and pass to `loaded`."""
        self.scans: list[Scan] = []
        """Key ranges to read from storage and pass to `scanned`."""
        self.hints: Sequence[Interest] = ()
        """Followed keys that may have changed, and followed prefixes under which any key may have."""
        self.guarded: Sequence[bytes] = ()
        """Keys on which the background sweep has found a guard, for the transaction layer to check (X16)."""
        self.events: tuple[Event, ...] = ()


class Consensus[MessageT](Protocol):
    """The inputs of an iteration, and its end."""

    def submit(self, operations: Sequence[Operation], now: float) -> None:
        """Submit client operations. Each is answered exactly once, in `Effects.answers`.

        One key's writes are evaluated in the order of submission, and their results arrive in that order. Errors may
        arrive at any time. A key with a guard gives the results of `core.guard`.
        """

    def scan(self, operation: ScanOperation, now: float) -> None:
        """Submit a client scan. It is answered exactly once, like any operation."""

    def follow(self, interest: Interest, is_watched: bool, now: float) -> None:
        """Start or stop hints for a key or prefix.

        If a read through this node misses a value that is chosen, `Effects.hints` names the key or prefix at some time
        after that read began, unless the node loses its quorum.
        """

    def receive(self, sender: int, messages: Sequence[MessageT], now: float) -> None:
        """Process one peer's messages in the order they were sent."""

    def committed(self, sequence: int, now: float) -> None:
        """Report that the journal is durable up to and including `sequence`."""

    def wall(self, milliseconds: int) -> None:
        """Set the cluster time, in milliseconds since the Unix epoch. While it is unknown, pass a lower bound."""

    def set_output_backlog(self, value_bytes: int) -> None:
        """Report the size of earlier responses that clients have not read. It resets to 0 after each iteration."""

    def tick(self, now: float) -> None:
        """Process timeouts and background work that are due."""

    def take_effects(self) -> Effects[MessageT]:
        """End the iteration and return its effects."""

    def deadline(self) -> float | None:
        """Return when the next `tick` is due, or None if the engine is idle."""

    def peer_up(self, peer: int, incarnation: int, now: float) -> None:
        """Report that a peer is reachable. Replies held for its earlier incarnations are dropped."""

    def peer_lost(self, peer: int, now: float) -> None:
        """Report that a peer's connection broke and messages in flight may be lost. This is advisory."""

    def record_peer_activity(self, peer: int, now: float) -> None:
        """Record that part of a large frame has arrived from a peer, which is therefore alive."""


class Persistence[EntryT](Protocol):
    """Journal replay, reads from storage, and checkpoints."""

    def recover(self, journal: Sequence[EntryT]) -> list[bytes]:
        """Replay one journal row, or return keys to load before calling again with the same row.

        A row may take several calls, because its records need not fit into memory together.
        """

    def keys_to_load(
        self, received: Sequence[tuple[int, Sequence[EntryT]]], operations: Sequence[Operation]
    ) -> list[bytes]:
        """Return the uncached keys that these messages, by sender, and these operations will need.

        The driver may read any of them and call `loaded`, with no other call in between. The input then need not wait
        for `effects.loads`, which would split its batches.
        """

    def keys_to_warm(self, keys: Sequence[bytes]) -> list[bytes]:
        """Return those of the keys that are neither cached nor being loaded. The driver may pass their current records
        to `loaded`, with no other call in between."""

    def loaded(self, records: Mapping[bytes, bytes | None], now: float) -> None:
        """Deliver the records that `effects.loads`, `keys_to_load` or `keys_to_warm` requested."""

    def scanned(self, number: int, records: Sequence[tuple[bytes, bytes]], after: bytes | None, now: float) -> None:
        """Deliver the records of a range request. `after` is the last key examined, or None at the end."""

    @property
    def cache(self) -> RecordCache[Any]:
        """The record cache. The driver may read its figures, and change `cache_bytes`."""

    @property
    def key_filter(self) -> StoredKeys:
        """The filter of stored keys. The driver may restore it before `recover`, and lists the keys when it wants them:
        at startup, or after `begin_checkpoint`.

        A driver that restores or saves it must finish `order_checkpoint` and then save the filter's update before it
        takes the checkpoint's first slice (K1).
        """

    @property
    def scan_budget(self) -> ScanBudget:
        """The budget of background scans, which the driver charges with measured CPU time."""

    @property
    def wants_checkpoint(self) -> bool:
        """Whether a checkpoint would free memory that is needed."""

    @property
    def is_under_memory_pressure(self) -> bool:
        """Whether checkpoints are so far behind that the driver should stall client writes."""

    def begin_checkpoint(self, sequence: int) -> int:
        """Select the dirty records for a checkpoint and return their number.

        `sequence` is the last durable journal sequence number, or 0. If `may_trim` is true, the driver trims the
        journal up to it once the records are written.
        """

    def order_checkpoint(self) -> bool:
        """Sort part of the checkpoint's keys. Return False when all are sorted.

        Calling this between other work avoids the pause of sorting everything in `checkpoint_slice`.
        """

    def checkpoint_slice(self, limit: int, bytes_max: int = SLICE_BYTES) -> list[tuple[bytes, bytes | None]]:
        """Return the checkpoint's next encoded records, or an empty list at the end. None means delete the record.

        A slice ends at `limit` records, or once it has reached `bytes_max`.
        """

    def flushed(self, keys: Sequence[bytes]) -> None:
        """Report that a slice is durable. Eviction waits until the iteration ends, so records just loaded stay
        usable."""

    @property
    def may_trim(self) -> bool:
        """Whether the latest checkpoint covers everything that was in the journal when it began."""

    @property
    def incarnations_used(self) -> float:
        """Operation numbers used so far, in units of one incarnation's range. Above 1 they belong to later
        incarnations."""


class Administration(Protocol):
    """Joining, shutdown, operator commands and monitoring."""

    @property
    def caught_up(self) -> bool:
        """Whether a joining node has durably stored everything it needs in order to vote."""

    def joined(self, now: float) -> None:
        """Start voting, once the end of the join is durable."""

    def use_features(self, enabled: Collection[str]) -> None:
        """Report the cluster's durably enabled features (`core.features`), at startup and when they change."""

    def retire(self, now: float) -> None:
        """Prepare for shutdown by handing over any leadership."""

    @property
    def retired(self) -> bool:
        """Whether the handover that `retire` began is complete."""

    def command(self, name: str, argument: Any, now: float) -> str:
        """Run an engine-specific admin command. Return an error message, or an empty string on success."""

    @property
    def leader_hint(self) -> int:
        """The best node to send writes to, or 0 if there is none or it is unknown."""

    def health(self) -> EngineHealth:
        """Return the current load and disk state. Drivers act on this, never on `status`."""

    def status(self) -> dict[str, Any]:
        """Return JSON-compatible counters and gauges. `cached_keys` includes `cached_system_keys`."""


class Engine[MessageT](Consensus[MessageT], Persistence[MessageT], Administration, Protocol):
    """A deterministic replica that uses no clock, global randomness, socket, file or thread.

    The driver must:
    - Make every call from one thread, and end each iteration with `take_effects`.
    - Append `effects.journal` in order, and call `committed(n)` only when everything up to sequence n is durable. The
      engine itself holds back replies that depend on state that is not durable yet (D1, L6).
    - Send `effects.sends` in order, or drop them, and never deliver a message that was addressed to an earlier
      incarnation of this node.
    - Call `tick` at or after `deadline()`.
    - Answer each key of `effects.loads` through `loaded` with its last checkpointed record or None, and each of
      `effects.scans` through `scanned`. A hung disk may delay these indefinitely.
    - Durably reserve the next n incarnations before `incarnations_used` reaches n (B13).
    - Pass a `now` that never decreases. Its origin is arbitrary.
    - Report the cluster time at the start of each iteration. A wrong time affects only when values expire.

    At startup the driver calls `recover` with an empty row, because the journal may be empty, and then with each
    journal row, oldest first. It then ends an iteration to learn the first deadline.
    """
