"""Rule H9: replaces damaged rows (protocol.md section 12).

A key goes through these steps, and the replica counts as lagging until it has left the last:

    1. Its record is loaded, unless it is in memory. An intact record skips the next step.
    2. A blank is proposed again. Phase 1 finds the register on the other replicas, and phase 2 replaces the blank.
    3. A checkpoint writes the record. The journal is not enough, because a replay does not replace a blank (H8).

Step 2 needs a quorum without this replica, so it is repeated with growing pauses for as long as the key is blank.
"""

from collections.abc import Callable, Iterable, Sequence
from heapq import heappop, heappush
from math import inf
from typing import Final

from paxoskv.core import operations
from paxoskv.core.cluster.quorum import is_quorum
from paxoskv.core.operations import Operation
from paxoskv.core.results import Result
from paxoskv.core.scan import InternalReply
from paxoskv.paxos.component import Component
from paxoskv.paxos.context import Context
from paxoskv.paxos.records import Record, Records
from paxoskv.paxos.storage_reads import StorageReads

# Keys in progress. Half of what the sweeps allow for background work, so that lasting blanks do not stop them.
_KEYS_MAX: Final = 64
# Keys that have failed this often get only half of those places, so that they do not hold up new blanks either.
_FRESH_ATTEMPTS: Final = 3
# The first pause and the first timeout of a proposal. Both double with each attempt: a large value may need longer.
_PAUSE_S: Final = 0.05
_PAUSE_S_MAX: Final = 30.0
_PROPOSAL_S: Final = 1.0
_DOUBLINGS_MAX: Final = 9
# The least time between two checkpoints for repairs. Each also writes all other dirty records.
_CHECKPOINT_S: Final = 1.0


class BlankRepair(Component):
    """`propose` runs a get through the proposer."""

    def __init__(
        self, context: Context, records: Records, storage: StorageReads, propose: Callable[[Operation], None]
    ) -> None:
        self.wants_checkpoint = False
        self._context = context
        self._records = records
        self._storage = storage
        self._propose = propose
        self._keys_max = max(2, min(_KEYS_MAX, context.capacity.iteration_bytes // context.value_bytes_max))
        """Any blank may stand for the largest value, which each replica sends with its promise."""
        self._attempts: dict[bytes, int] = {}
        """The keys in steps 1 and 2, each with its attempts so far. Each is in one of the next three collections."""
        self._due: list[tuple[float, bytes]] = []
        """A heap of the keys that wait for their next attempt."""
        self._loading: set[bytes] = set()
        self._proposing: set[bytes] = set()
        self._unsaved: set[bytes] = set()
        """The keys that wait for a checkpoint to begin."""
        self._saving: set[bytes] = set()
        """The keys that the current checkpoint has yet to write."""
        self._checkpoint_at = context.now - _CHECKPOINT_S
        """When the last checkpoint with such keys began."""
        self.repaired = 0
        """How many blanks have been replaced."""

    @property
    def is_unfinished(self) -> bool:
        """Whether some row is known to be damaged or blank."""
        return bool(self._attempts or self._unsaved or self._saving)

    def blank_keys(self) -> list[bytes]:
        """Return the keys that are blank. The replacement of an evicted blank shows only at its next attempt."""
        return [key for key in self._records.blanks if self._is_blank(key)]

    def _is_blank(self, key: bytes) -> bool:
        record = self._records.resident.get(key)
        return key in self._records.blanks if record is None else record.is_blank

    def add(self, blank: Record) -> None:
        """Begin to repair a blank that has just been loaded."""
        self._records.blanks[blank.key] = None
        self.rewrite((blank.key,))

    def rewrite(self, keys: Iterable[bytes]) -> None:
        """Begin to replace these rows, unless that is under way."""
        for key in keys:
            # (H10) An intact record must not be evicted while it waits. (H8) A blank's bound must be stored before a
            # trim removes the entries that the replay has not applied to it.
            if (record := self._records.resident.get(key)) is not None and not record.is_void:
                self._records.mark_dirty(record)
            if key not in self._attempts:
                self._attempts[key] = 0
                self._schedule(key, 0.0)

    def _schedule(self, key: bytes, pause_s: float) -> None:
        heappush(self._due, (self._context.now + pause_s, key))
        self._context.wake_by(self.deadline())

    def _retry(self, key: bytes) -> None:
        doublings = min(self._attempts[key], _DOUBLINGS_MAX)
        self._attempts[key] += 1
        self._schedule(key, self._context.rng.uniform(0.5, 1.0) * min(_PAUSE_S * 2.0**doublings, _PAUSE_S_MAX))

    def tick(self) -> None:
        """Continue with the keys that are due, and ask for a checkpoint."""
        now = self._context.now
        for _ in range(self._keys_max):
            if self._next_attempt_at() > now:
                break
            self._advance(heappop(self._due)[1])
        self.wants_checkpoint = bool(self._unsaved) and self._checkpoint_at + _CHECKPOINT_S <= now

    def _advance(self, key: bytes) -> None:
        context = self._context
        if not context.is_local(key):
            self._forget(key)  # Its slot has moved away, and a purge deletes the row.
        elif self._is_blank(key) and not is_quorum(context.placement.replicas(key), context.up):
            self._schedule(key, inf)  # Until `peer_up` or `map_changed`. A load would only make it dirty again.
        elif (record := self._records.get(key)) is None:
            self._storage.load((key,))
            if key in self._records.loading:
                self._loading.add(key)
            else:
                self._retry(key)  # Too many loads are waiting for the disk.
        elif not record.is_blank:
            self._save(record)
        elif self._may_propose(key):
            self._propose_identity(key)
        else:
            self._retry(key)

    def _may_propose(self, key: bytes) -> bool:
        has_room = self._attempts[key] < _FRESH_ATTEMPTS or len(self._proposing) < self._keys_max // 2
        return has_room and self._context.serving

    def loaded(self, keys: Iterable[bytes]) -> None:
        """Continue with newly loaded records, before they can be evicted."""
        if self._loading:
            for key in [key for key in keys if key in self._loading]:
                self._loading.remove(key)
                self._advance(key)
            self._context.wake_by(self.deadline())

    def _propose_identity(self, key: bytes) -> None:
        context = self._context
        deadline = context.now + context.timeout(_PROPOSAL_S) * 2.0 ** min(self._attempts[key], _DOUBLINGS_MAX)
        self._proposing.add(key)
        context.begin_internal_read()
        context.background += 1
        reply = InternalReply(self._on_result, needs_accept=True)
        self._propose(Operation(operations.GET, key, deadline=deadline, reply=reply))

    def _on_result(self, operation: Operation, result: Result) -> None:
        """Go by the record, not by the result: the other replicas can choose the write without this one."""
        self._context.background -= 1
        self._proposing.remove(operation.key)
        record = self._records.resident.get(operation.key)
        if record is not None and not record.is_blank:
            self._save(record)
        else:
            self._retry(operation.key)

    def _save(self, record: Record) -> None:
        self.repaired += record.key in self._records.blanks and not record.is_void
        self._forget(record.key)
        # The row of a void record is gone already, or the next checkpoint deletes it.
        if not record.is_void:
            self._records.mark_dirty(record)
            self._unsaved.add(record.key)
        self._context.wake_by(self.deadline())

    def _forget(self, key: bytes) -> None:
        del self._attempts[key]
        self._records.blanks.pop(key, None)

    def checkpoint_begins(self) -> None:
        """Note that this checkpoint writes the repairs so far."""
        self.wants_checkpoint = False
        if self._unsaved:
            self._checkpoint_at = self._context.now
        # The previous checkpoint may have written some already.
        self._saving = {key for key in self._saving | self._unsaved if key in self._records.dirty}
        self._unsaved = set()

    def flushed(self, keys: Sequence[bytes]) -> None:
        """Finish the repairs that a slice has written."""
        if self._saving:
            self._saving.difference_update(keys)
        blanks = self._records.blanks
        # Another node's write can replace a blank during its pause. After an eviction, nothing would show that.
        if blanks and (replaced := [key for key in keys if key in blanks and not self._is_blank(key)]):
            for key in replaced:
                self.repaired += not self._records.resident[key].is_void
                del blanks[key]
            self._end_pauses()
            self._context.wake_by(self.deadline())

    def peer_up(self, peer: int) -> None:
        """End all pauses, since the peer may complete a quorum."""
        self._end_pauses()

    def map_changed(self) -> None:
        """End all pauses, since the keys may have other replicas now."""
        self._end_pauses()

    def _end_pauses(self) -> None:
        self._due = sorted([(self._context.now, key) for _, key in self._due])

    def _next_attempt_at(self) -> float:
        return self._due[0][0] if self._due and len(self._loading) + len(self._proposing) < self._keys_max else inf

    def deadline(self) -> float:
        """Return when the next tick is needed."""
        is_waiting = self._unsaved and not self.wants_checkpoint
        return min(self._next_attempt_at(), self._checkpoint_at + _CHECKPOINT_S if is_waiting else inf)

    def status(self) -> dict[str, int]:
        """Counters and gauges."""
        return {"blank_keys": len(self.blank_keys()), "repaired_blanks": self.repaired}
