"""The acceptor's voting rules. Its records and floor are the only Paxos state that must survive a crash.

The rules are deterministic and idempotent, so recovery can replay the journal over records from a later checkpoint.
"""

from collections import deque
from collections.abc import Sequence
from typing import Any, Final

from paxoskv.core.probes import Probe
from paxoskv.core.records.cache import DIRTY
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos.messages import Refusal
from paxoskv.paxos.records import Record, Records
from paxoskv.paxos.register import EMPTY, EXPIRING, KIND_MASK, PRESENT, descends, highest_timestamp, is_tombstone

_KEEPS_TOMBSTONE: Final = Probe("checkpoint keeps a dropped tombstone", "paxos")
_TRIMS_UNREPORTED_DROP: Final = Probe("checkpoint trims an unreported drop", "paxos")


class Acceptor:
    """One node's votes on all keys (protocol.md section 2).

        (A1) `promised` never decreases.
        (A2) ballot(accepted) <= promised.
        (A3) A version never carries two registers.

    All keys passed in must be resident. `sequence` numbers the journal row that receives current changes, and `durable`
    the last committed row. A vote may be revealed only after the row it returns is committed (D1). Refusals may be sent
    immediately.
    """

    def __init__(self, records: Records) -> None:
        self.records = records
        self.sequence = 1
        self.durable = 0
        self.floor = 0
        """Garbage collection watermark: the highest version of any dropped tombstone."""
        self.time_floor = 0
        """The highest timestamp of a retryable write in any dropped tombstone (R10)."""
        self.expiry_seen = False
        """A value with an expiry has been accepted or replayed since startup."""
        self.tombstones = 0
        """Tombstones accepted or replayed since the last checkpoint began."""
        self.deleted_or_expiring: list[Record] = []
        """Records that were deleted or given an expiry in this iteration."""
        self.dropped = 0
        """Tombstones that the next checkpoint has to remove from storage."""
        self._changed: list[Record] = []
        self._changes: deque[tuple[int, list[Record]]] = deque()
        self._floors: deque[tuple[int, int]] = deque()
        """(sequence number, floor) for the last durable floor and all later ones."""
        self._dropped: dict[bytes, tuple[int, bytes]] = {}
        """Uncommitted drops, by key: (sequence number, the encoded tombstone record)."""

    def prepare(
        self, keys: Sequence[bytes], prepared: Sequence[int], known: Sequence[int]
    ) -> tuple[list[int], list[bytes | None], list[Refusal], int]:
        """Phase 1b. Returns accepted versions, registers, refusals and the journal row to wait for."""
        resident = self.records.resident
        accepted: list[int] = []
        registers: list[bytes | None] = []
        refusals: list[Refusal] = []
        wait = 0
        for index, key in enumerate(keys):
            record, ballot = resident[key], prepared[index]
            record.used = True
            # An equal ballot is refused too: a restarted proposer could reuse it for other values, breaking (A3).
            if ballot <= record.promised:
                accepted.append(0)
                registers.append(None)
                refusals.append(Refusal(key, record.promised, False))
                if ballot == record.promised and record.sequence > wait:
                    # The proposer takes this reply to mean that the original promise was already sent.
                    wait = record.sequence
                continue
            if not record.promised and ballot <= ballots.ballot_of(self.floor):
                accepted.append(0)
                registers.append(None)
                refusals.append(Refusal(key, ballots.ballot_of(self.floor), True))
                continue
            accepted.append(record.accepted)
            registers.append(record.register if record.accepted != known[index] else None)
            wait = self.sequence
            if record.prior is None and record.state == DIRTY:
                record.sequence = wait  # A promise does not change what reads see.
            elif record.sequence != wait or record.state != DIRTY:
                self._touch(record)
            record.promised = ballot
            record.held = False
            assert record.accepted >> ballots.STEP_BITS <= ballot, "(A2)"
        return accepted, registers, refusals, wait

    def accept(
        self, keys: Sequence[bytes], versions: Sequence[int], registers: Sequence[bytes], begin: bool = False
    ) -> tuple[list[Refusal], int]:
        """Phase 2b. Returns refusals and the journal row to wait for.

        With `begin`, the proposer claims that the keys were never written. If that is false its disk has lost data,
        which a refusal at its own ballot tells it.
        """
        records = self.records
        sequence = self.sequence
        refusals: list[Refusal] = []
        wait = 0
        size = 0
        resident = records.resident
        changed = self._changed
        for index, key in enumerate(keys):
            record, version, register = resident[key], versions[index], registers[index]
            ballot = version >> ballots.STEP_BITS
            if ballot < record.promised:
                if version <= record.accepted and ballot == ballots.ballot_of(record.accepted) and not begin:
                    # A retransmission of a step accepted before the promise is still acknowledged.
                    wait = max(wait, record.sequence)
                else:
                    refusals.append(Refusal(record.key, record.promised, False))
                continue
            record.used = True
            if begin and record.accepted and not descends(record.register, register):
                refusals.append(Refusal(record.key, ballot, False))
                continue
            if version <= record.accepted:
                # The record already includes this step of the same ballot, but may not be durable yet (B10).
                assert version != record.accepted or register == record.register, "(A3)"
                if record.sequence > wait:
                    wait = record.sequence
                continue
            if not record.promised and version <= self.floor:
                refusals.append(Refusal(record.key, ballots.ballot_of(self.floor), True))
                continue
            if record.prior is None and record.state == DIRTY:
                # `_touch`, inlined because this runs for nearly every write.
                record.prior = (0, record.accepted, record.register, None)
                record.sequence = sequence
                changed.append(record)
            elif record.sequence != sequence or record.state != DIRTY:
                self._touch(record)
            wait = sequence
            if record.promised != ballot:
                record.promised = ballot
                record.held = False
            size += len(register) - len(record.register)
            record.accepted = version
            record.register = register
            kind = register[0] & KIND_MASK
            if kind != PRESENT:
                self.deleted_or_expiring.append(record)
                if kind == EXPIRING:
                    self.expiry_seen = True
                else:
                    self.tombstones += 1
        records.bytes += size
        return refusals, wait

    def adopt(
        self, keys: Sequence[bytes], promised: Sequence[int], versions: Sequence[int], registers: Sequence[bytes]
    ) -> None:
        """Store the promises and chosen registers that a joining node has copied (N4). Version 0 means no register.

        Neither a promise nor the floor forbids a chosen register: every higher ballot descends from it.
        """
        resident = self.records.resident
        for key, ballot, version, register in zip(keys, promised, versions, registers, strict=True):
            record = resident[key]
            if version > record.accepted or ballot > record.promised:
                self._touch(record)
                record.held = False
                record.promised = max(record.promised, ballot)
            if version > record.accepted:
                self.records.bytes += len(register) - len(record.register)
                record.accepted = version
                record.register = register
                self.expiry_seen = self.expiry_seen or register[0] & KIND_MASK == EXPIRING
                self.tombstones += is_tombstone(register)

    def lacking(self, keys: Sequence[bytes], versions: Sequence[int]) -> list[int]:
        """Return the indexes of the tombstones that this replica cannot confirm.

        It gives up ownership of the keys that it confirms.
        """
        resident = self.records.resident
        found: list[int] = []
        for index, (key, version) in enumerate(zip(keys, versions, strict=True)):
            record = resident[key]
            if self._is_collectable(record, version):
                record.held = False
            elif record.promised or record.sequence > self.durable or self.floor_at(self.durable) < version:
                # No record and a floor at or above the version is equivalent to a dropped tombstone.
                found.append(index)
        return found

    def _is_collectable(self, record: Record, version: int) -> bool:
        """Whether the record is durably this tombstone, with no later promise and no operation in progress."""
        return (
            record.accepted == version
            and record.promised == version >> ballots.STEP_BITS
            and record.sequence <= self.durable
            and not record.busy
            and is_tombstone(record.register)
        )

    def forget(self, keys: Sequence[bytes], versions: Sequence[int]) -> list[int]:
        """Drop tombstones that all replicas confirmed, if still collectable. Returns the dropped indexes."""
        resident = self.records.resident
        dropped = [
            index
            for index, (key, version) in enumerate(zip(keys, versions, strict=True))
            if self._is_collectable(resident[key], version)
        ]
        for index in dropped:
            record = resident[keys[index]]
            self._dropped[record.key] = (self.sequence, record.to_blob())
            self.raise_time_floor(highest_timestamp(record.register))
            self._drop(record)
        if dropped:
            self.raise_floor(max([versions[index] for index in dropped]))
        return dropped

    def replay_forget(self, keys: Sequence[bytes], versions: Sequence[int]) -> None:
        """Replay a journaled drop.

        A newer vote or promise, written by a checkpoint, is kept. An older register is dropped even under a newer
        promise: replay can recreate it, and `adopt` does so whatever is promised.
        """
        for key, version in zip(keys, versions, strict=True):
            record = self.records.resident[key]
            promised = record.promised
            if record.accepted <= version:
                self._drop(record)
                if promised > ballots.ballot_of(version):
                    record.promised = promised
        self.raise_floor(max(versions))

    def purge(self, keys: Sequence[bytes]) -> None:
        """Delete the records of keys whose slots have moved away. The floor stays."""
        for key in keys:
            self._drop(self.records.resident[key])
        self.dropped += len(keys)

    def _drop(self, record: Record) -> None:
        self._touch(record)
        self.records.bytes -= len(record.register)
        record.promised = record.accepted = 0
        record.register = EMPTY
        record.held = False

    def raise_floor(self, version: int) -> None:
        """Refuse versions up to this one for keys without a record."""
        if version > self.floor:
            self.floor = version
            self._floors.append((self.sequence, version))

    def raise_time_floor(self, timestamp: int) -> None:
        """Make registers that start from absent refuse timestamps up to this one. A higher value is always safe."""
        self.time_floor = max(self.time_floor, timestamp)

    def restore_floor(self, floor: int) -> None:
        """Install the floor that a checkpoint saved."""
        self.floor = floor
        self._floors.append((0, floor))

    def floor_at(self, sequence: int) -> int:
        """Return the floor as of a committed journal row."""
        found = 0
        for row, floor in self._floors:
            if row > sequence:
                break
            found = floor
        return found

    def tombstone_to_keep(self, key: bytes, row: int) -> bytes | None:
        """Return the dropped tombstone, if any, that a checkpoint of the rows up to `row` must write for the key (C2).

        A tombstone stays in storage until its drop is committed, or a crash could leave neither tombstone nor floor.
        A drop up to `row` is committed, even if `committed` has not reported it yet. The checkpoint trims it together
        with the votes that follow it, so it must write those.
        """
        dropped = self._dropped.get(key)
        if dropped is None:
            return None
        if dropped[0] <= row:
            _TRIMS_UNREPORTED_DROP.hit()
            return None
        _KEEPS_TOMBSTONE.hit()
        return dropped[1]

    def is_dropping(self) -> bool:
        """Whether any drop is uncommitted."""
        return bool(self._dropped)

    def _touch(self, record: Record) -> None:
        """Mark a record dirty and keep its previous state for reads.

        Called once per iteration, and again if a checkpoint slice intervenes.
        """
        older = record.prior
        record.prior = (0 if older is None else record.sequence, record.accepted, record.register, older)
        record.sequence = self.sequence
        self._changed.append(record)
        if record.state != DIRTY:
            self.records.mark_dirty(record)

    def read(self, keys: Sequence[bytes], use: bool = True) -> tuple[list[int], list[bytes]]:
        """Return the durable versions and registers, which may be revealed immediately (D1).

        With `use` false, the read does not count as a cache hit.
        """
        resident = self.records.resident
        durable = self.durable
        versions: list[int] = []
        registers: list[bytes] = []
        for key in keys:
            record = resident.get(key)
            if record is None:
                assert self.records.complete
                versions.append(0)
                registers.append(EMPTY)
                continue
            record.used = record.used or use
            state = record.prior
            if state is None:
                versions.append(record.accepted)
                registers.append(record.register)
                continue
            while state is not None and state[0] > durable:
                state = state[3]
            assert state is not None, "an uncommitted record keeps its durable state"
            versions.append(state[1])
            registers.append(state[2])
        return versions, registers

    def changed_keys(self, sequence: int) -> list[bytes]:
        """Return the keys changed by the uncommitted rows up to `sequence`."""
        return [record.key for row, records in self._changes if row <= sequence for record in records]

    def committed(self, sequence: int) -> None:
        """Mark rows up to `sequence` as durable and discard the states that they replace."""
        self.durable = sequence
        while len(self._floors) > 1 and self._floors[1][0] <= sequence:
            self._floors.popleft()
        if self._dropped:
            self._end_drops()
        rows = self._changes
        changed_since: dict[Record, None] = {}
        while rows and rows[0][0] <= sequence:
            for record in rows.popleft()[1]:
                if record.sequence <= sequence:
                    record.prior = None
                else:
                    changed_since[record] = None
        for record in changed_since:
            # Without trimming, a key that changes during every commit would keep its whole history.
            record.prior = _cut(record.prior, sequence)

    def _end_drops(self) -> None:
        """Discard the records whose drop is committed."""
        records = self.records
        for key in [key for key, (row, _) in self._dropped.items() if row <= self.durable]:
            del self._dropped[key]
            self.dropped += not records.discard(records.resident[key])

    def end_iteration(self) -> None:
        """Close the current journal row and start the next."""
        self._changes.append((self.sequence, self._changed))
        self._changed = []
        if self.deleted_or_expiring:
            self.deleted_or_expiring = []
        self.sequence += 1


def _cut(prior: Any, durable: int) -> Any:
    """Trim a PriorState after its newest durable state.

    It is typed Any because mypyc fixes the nesting depth of a tuple that grows in a loop.
    """
    newer: list[Any] = []
    while prior is not None and prior[0] > durable:
        newer.append(prior)
        prior = prior[3]
    if prior is not None:
        prior = (prior[0], prior[1], prior[2], None)
    while newer:
        state = newer.pop()
        prior = (state[0], state[1], state[2], prior)
    return prior
