"""The acceptor: votes, and the only leaderless state that must survive a crash.

Its rules are deterministic and idempotent: replaying the journal's messages over records that a checkpoint wrote
later changes nothing, which is what recovery stands on.
"""

from collections import deque
from collections.abc import Sequence
from typing import Any

from paxoskv.paxos import ballot as ballots
from paxoskv.paxos.messages import Refusal
from paxoskv.paxos.records import Record, Records
from paxoskv.paxos.register import EMPTY, EXPIRING, PRESENT, descends, is_tombstone
from paxoskv.records.cache import DIRTY


class Acceptor:
    """One node's votes on all keys; protocol.md section 2.

    (A1) `promised` never decreases. (A2) ballot(accepted) <= promised. (A3) A version never carries two registers.

    Every key that is passed in must be resident. `sequence` is the turn whose journal entry will hold the changes made
    now, `durable` the last turn that is on disk. What a call answers may leave the node when the turn that it names as
    `wait` is durable, no earlier (D1); its refusals at once.
    """

    def __init__(self, records: Records) -> None:
        self.records = records
        self.sequence = 1
        self.durable = 0
        self.floor = 0
        """The highest version of all tombstones that were dropped; see protocol.md section 6."""
        self.expiry_seen = False
        """Something that expires was accepted, since the start or in the journal."""
        self.tombstones = 0
        """How many were accepted since the last checkpoint began, or are in the journal."""
        self.mortal: list[Record] = []
        """What has become either in this turn."""
        self.dropped = 0
        """Tombstones that the next checkpoint has to remove from storage."""
        self._changed: list[Record] = []
        self._changes: deque[tuple[int, list[Record]]] = deque()
        self._floors: deque[tuple[int, int]] = deque()
        """(turn, floor since then), those that are not on disk yet and the last one that is."""
        self._dropped: dict[bytes, tuple[int, bytes]] = {}
        """Tombstones whose drop is not on disk yet: the turn of that, and the records as they were."""

    def prepare(
        self, keys: Sequence[bytes], prepared: Sequence[int], known: Sequence[int]
    ) -> tuple[list[int], list[bytes | None], list[Refusal], int]:
        """Promise each key to its ballot. Answers accepted versions, registers, refusals and the turn to wait for."""
        resident = self.records.resident
        accepted: list[int] = []
        registers: list[bytes | None] = []
        refusals: list[Refusal] = []
        wait = 0
        for index, key in enumerate(keys):
            record, ballot = resident[key], prepared[index]
            record.used = True
            # An equal ballot is refused too (strictness). A proposer that forgot its rounds in a crash would use one
            # again, and two chains under one ballot break (A3).
            if ballot <= record.promised:
                accepted.append(0)
                registers.append(None)
                refusals.append(Refusal(key, record.promised, False))
                if ballot == record.promised and record.sequence > wait:
                    # Who asks twice takes this answer to mean that the promise has left, which waits for the disk.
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
            if record.shadow is None and record.state == DIRTY:
                record.sequence = wait  # What reads see stays as it is.
            elif record.sequence != wait or record.state != DIRTY:
                self._touch(record)
            record.promised = ballot
            record.held = False
            assert record.accepted >> ballots.STEP_BITS <= ballot, "(A2)"
        return accepted, registers, refusals, wait

    def accept(
        self, keys: Sequence[bytes], versions: Sequence[int], registers: Sequence[bytes], begin: bool = False
    ) -> tuple[list[Refusal], int]:
        """Accept each register at its version. Answers refusals and the turn to wait for.

        Where keys `begin`, their home knows of nothing that was ever accepted of them. If it is wrong, its disk has
        lost what it had. Refused at its own ballot, it hears of that.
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
                    # It was accepted before the promise, and stays so. Who sends it again is told.
                    wait = max(wait, record.sequence)
                else:
                    refusals.append(Refusal(record.key, record.promised, False))
                continue
            record.used = True
            if begin and record.accepted and not descends(record.register, register):
                refusals.append(Refusal(record.key, ballot, False))
                continue
            if version <= record.accepted:
                # The same ballot, an earlier or equal step: what stands here descends from it. It may still be on
                # its way to disk, so the answer waits for that all the same (B10).
                assert version != record.accepted or register == record.register, "(A3)"
                if record.sequence > wait:
                    wait = record.sequence
                continue
            if not record.promised and version <= self.floor:
                refusals.append(Refusal(record.key, ballots.ballot_of(self.floor), True))
                continue
            if record.shadow is None and record.state == DIRTY:
                # As `_touch` has it, without a call for nearly every write on every node.
                record.shadow = (0, record.accepted, record.register, None)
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
            kind = register[0]
            if kind != PRESENT:
                self.mortal.append(record)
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
                self.expiry_seen = self.expiry_seen or register[0] == EXPIRING
                self.tombstones += is_tombstone(register)

    def lacking(self, keys: Sequence[bytes], versions: Sequence[int]) -> list[int]:
        """Of which of these tombstones, by index, the own disk holds something else, or has promised the key since.

        Nobody goes on from the others without asking: the key is not held any more.
        """
        resident = self.records.resident
        found: list[int] = []
        for index, (key, version) in enumerate(zip(keys, versions, strict=True)):
            record = resident[key]
            if self._stands(record, version):
                record.held = False
            elif record.promised or record.sequence > self.durable or self.floor_at(self.durable) < version:
                # What has no record and a floor above the version is as good as dropped: nothing older comes back.
                found.append(index)
        return found

    def _stands(self, record: Record, version: int) -> bool:
        """On the own disk the key is this tombstone, nothing was promised since, and no operation is under way."""
        return (
            record.accepted == version
            and record.promised == version >> ballots.STEP_BITS
            and record.sequence <= self.durable
            and not record.busy
            and is_tombstone(record.register)
        )

    def forget(self, keys: Sequence[bytes], versions: Sequence[int]) -> list[int]:
        """Drop these tombstones, which every replica has, if they still stand. Answers which were dropped, by index."""
        resident = self.records.resident
        dropped = [
            index
            for index, (key, version) in enumerate(zip(keys, versions, strict=True))
            if self._stands(resident[key], version)
        ]
        for index in dropped:
            record = resident[keys[index]]
            self._dropped[record.key] = (self.sequence, record.to_blob())
            self._drop(record)
        if dropped:
            self.raise_floor(max([versions[index] for index in dropped]))
        return dropped

    def forget_again(self, keys: Sequence[bytes], versions: Sequence[int]) -> None:
        """What the journal says was dropped.

        The record may be a later one, which a checkpoint wrote. Or it is an earlier one than was dropped: replay began
        without the record, since a checkpoint had removed it, and took for new what once was overtaken.
        """
        for key, version in zip(keys, versions, strict=True):
            record = self.records.resident[key]
            if record.accepted <= version and record.promised <= ballots.ballot_of(version):
                self._drop(record)
        self.raise_floor(max(versions))

    def _drop(self, record: Record) -> None:
        self._touch(record)
        self.records.bytes -= len(record.register)
        record.promised = record.accepted = 0
        record.register = EMPTY
        record.held = False

    def raise_floor(self, version: int) -> None:
        """Accept nothing up to that version any more of a key without a record."""
        if version > self.floor:
            self.floor = version
            self._floors.append((self.sequence, version))

    def restore_floor(self, floor: int) -> None:
        """As a checkpoint has saved it."""
        self.floor = floor
        self._floors.append((0, floor))

    def floor_at(self, sequence: int) -> int:
        """What the floor was after that turn, of which all is on disk."""
        found = 0
        for turn, floor in self._floors:
            if turn > sequence:
                break
            found = floor
        return found

    def saved(self, key: bytes, blob: bytes | None) -> bytes | None:
        """What a checkpoint may write of a key. A tombstone whose drop is not on disk yet stays there, whatever has
        come of its key since: drop and floor get there together, or a crash could leave neither tombstone nor floor."""
        dropped = self._dropped.get(key)
        return blob if dropped is None else dropped[1]

    def is_dropping(self) -> bool:
        """The drop of some tombstone is not on disk yet."""
        return bool(self._dropped)

    def _touch(self, record: Record) -> None:
        """Note that a record changes in this turn; keep what it was, for reads of the durable state.

        Once for each turn, and once more when a checkpoint's slice comes in between.
        """
        older = record.shadow
        record.shadow = (0 if older is None else record.sequence, record.accepted, record.register, older)
        record.sequence = self.sequence
        self._changed.append(record)
        if record.state != DIRTY:
            self.records.mark_dirty(record)

    def read(self, keys: Sequence[bytes], use: bool = True) -> tuple[list[int], list[bytes]]:
        """Each key's accepted version and register as they are on disk, which may be answered at once (D1).

        Without `use` they stay no longer in memory for it.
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
            state = record.shadow
            if state is None:
                versions.append(record.accepted)
                registers.append(record.register)
                continue
            while state is not None and state[0] > durable:
                state = state[3]
            assert state is not None, "what is not durable has a shadow"
            versions.append(state[1])
            registers.append(state[2])
        return versions, registers

    def committed(self, sequence: int) -> None:
        """Everything up to that turn is on disk; the shadows of older states are not needed any more."""
        self.durable = sequence
        while len(self._floors) > 1 and self._floors[1][0] <= sequence:
            self._floors.popleft()
        if self._dropped:
            self._end_drops()
        turns = self._changes
        changed_since: dict[Record, None] = {}
        while turns and turns[0][0] <= sequence:
            for record in turns.popleft()[1]:
                if record.sequence <= sequence:
                    record.shadow = None
                else:
                    changed_since[record] = None
        for record in changed_since:
            # A key that changes during every commit is never durable as it stands, and would keep all that it ever was.
            record.shadow = _cut(record.shadow, sequence)

    def _end_drops(self) -> None:
        """Those that are on disk."""
        records = self.records
        for key in [key for key, (turn, _) in self._dropped.items() if turn <= self.durable]:
            del self._dropped[key]
            self.dropped += not records.discard(records.resident[key])

    def end_iteration(self) -> None:
        """Begin the next turn; what was changed in this one is in the journal's next entry."""
        self._changes.append((self.sequence, self._changed))
        self._changed = []
        if self.mortal:
            self.mortal = []
        self.sequence += 1


def _cut(shadow: Any, durable: int) -> Any:
    """A Shadow, or None, without what is older than the newest state that is on disk.

    Any, since mypyc holds a tuple that grows in a loop to the depth that it had at first.
    """
    newer: list[Any] = []
    while shadow is not None and shadow[0] > durable:
        newer.append(shadow)
        shadow = shadow[3]
    if shadow is not None:
        shadow = (shadow[0], shadow[1], shadow[2], None)
    while newer:
        state = newer.pop()
        shadow = (state[0], state[1], state[2], shadow)
    return shadow
