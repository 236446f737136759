"""Chooses each key's record among the survivors, and judges what their damage has cost.

A *witness* for a key is a survivor that has lost nothing about it. An acknowledged write or delete is on a majority, so
witnesses that intersect every majority know it. They then decide alone, because a damaged directory could bring back a
key whose tombstone they have collected. Otherwise the best remaining copy is saved, and reported as possibly stale.

In Raft mode, one witness is enough if its log is *complete*: at least as up to date as the logs of nodes that intersect
every majority. Those nodes may be damaged, provided that it is known where their logs ended.

A survivor that has lost votes may have formed a quorum with others like it, and voted at higher ballots or terms on top
of an old state. Its records would then outrank acknowledged writes, and they can bring back collected keys. It is
therefore used only for the slots of which no other survivor is a complete replica, and is never a witness.

A *former member* is the set of files from before a rejoin whose node has not copied all keys yet. Tombstones may have
been collected since it left. So it is used only for keys that no complete and undamaged replica can vouch for, and the
result counts as possibly stale.
"""

import heapq
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from typing import Literal, NamedTuple

from paxoskv.backup.decisions import Decisions
from paxoskv.backup.survivor import Record, Survivor
from paxoskv.core.cluster.quorum import blocking_size
from paxoskv.core.slots import SLOTS, key_slot
from paxoskv.core.system_keys import is_system_key

Outcome = Literal["recovered", "stale", "lost"]


class DamagedKey(NamedTuple):
    """The fate of a key whose record was unreadable in some directory."""

    key: bytes
    outcome: Outcome
    """recovered: the damage made no difference. stale: the saved value may be outdated, or may have been deleted.
    lost: the backup lacks the key, although it may have existed."""
    damaged_in: list[Survivor]
    source: Survivor | None
    """The survivor whose value was saved, or None if the key is not in the backup."""


class Merge:
    """One pass over the records of all survivors."""

    def __init__(self, survivors: Sequence[Survivor], has_unreadable: bool, former: Sequence[Survivor] = ()) -> None:
        """`has_unreadable` means that a further directory was given, but could not be used at all."""
        has_sound_voter = any(map(_is_sound_voter, survivors))
        trusted = [each for each in survivors if not (has_sound_voter and each.lost_votes)]
        self.newest = max(trusted, key=lambda survivor: survivor.recency)
        self.damaged_keys: list[DamagedKey] = []
        """Complete once `records` is exhausted."""
        self.decisions = Decisions()
        self._survivors = survivors
        self._former = former
        self._former_slots: set[int] = set()
        """The slots of the keys that were taken from a former member, other than those in `damaged_keys`."""
        self._voting_map = self.newest.cluster_map.in_force()
        self._is_raft = self.newest.storage.identity.mode == "raft"
        self._has_unnamed = has_unreadable or any(each.damage.has_unnamed for each in survivors)
        self._named = {key for each in survivors for key in each.damage.keys if not is_system_key(key)}
        needs_spares = self._has_unnamed or any(each.damage.keys for each in survivors)
        self._usable = {each: each.usable_slots(self.newest, needs_spares) for each in survivors}
        sound = {slot for each in survivors if not each.lost_votes for slot in self._synced_slots(each)}
        for survivor in survivors:
            if survivor.lost_votes:
                self._usable[survivor] -= sound
        by_recency = sorted(survivors, key=lambda each: each.recency, reverse=True)
        self._complete = [each for each in by_recency if self._has_unnamed and self._is_complete(each)]

    def covered_slots(self) -> set[int]:
        """Return the slots of which some survivor was a complete replica."""
        return {slot for survivor in self._survivors for slot in self._synced_slots(survivor)}

    def slots_of(self, survivor: Survivor) -> set[int]:
        """Return the slots for which a survivor's records are considered."""
        return self._usable[survivor]

    def _synced_slots(self, survivor: Survivor) -> list[int]:
        return [slot for slot in self._usable[survivor] if survivor.has_synced(slot)]

    def uncertain_slots(self) -> set[int]:
        """Return the slots in which any key may have been affected by damage that names no keys.

        The result is complete once `records` is exhausted.
        """
        slots = range(SLOTS) if self._has_unnamed else ()
        return self._former_slots | {
            slot for slot in slots if not self._is_certain([], self._witnesses(slot, b""), slot)
        }

    def is_unaffected(self, key: bytes) -> bool:
        """Whether the key's slot survives and damage has made no difference. This also covers system keys."""
        slot = key_slot(key)
        holders = self._holders(slot)
        is_covered = slot not in self._former_slots and any(each.has_synced(slot) for each in holders)
        return is_covered and self._is_certain(holders, self._witnesses(slot, key), slot)

    async def records(self) -> AsyncIterator[Record]:
        """Yield the chosen record of each key in order, including tombstones. Decided writes have been applied."""
        unseen = set(self._named)
        sources = {each: each.records(slots) for each, slots in self._usable.items()}
        sources |= {each: each.records(each.usable_slots(each, needs_spares=True)) for each in self._former}
        async for key, copies in _group(sources, self.decisions.first_key):
            unseen.discard(key)
            if (record := self._decide(key, copies)) is not None:
                yield record
        for key in unseen:
            self._decide(key, {})
        self.damaged_keys.sort(key=lambda each: each.key)

    def _decide(self, key: bytes, copies: Mapping[Survivor, Record]) -> Record | None:
        slot = key_slot(key)
        holders = self._holders(slot)
        witnesses = self._witnesses(slot, key)
        is_certain = self._is_certain(holders, witnesses, slot)
        source = self._choose(key, witnesses if is_certain else holders, copies)
        if self._former:
            if (better := self._choose_former(key, witnesses, source, copies)) is not None:
                source, is_certain = better, False
                if key not in self._named:
                    self._former_slots.add(slot)
            copies = {each: copy for each, copy in copies.items() if each is source or each not in self._former}
        record = None if source is None else copies[source]
        decided = self.decisions.take(key)
        self.decisions.collect(copies, record)
        if decided is not None:
            if record is not None and record.rank:
                is_missing = decided.is_missing_from(record)
            else:
                # If the lock must have reached these survivors, the key has since been deleted and collected.
                is_missing = not (is_certain if self._is_raft else self._meet_every_quorum(witnesses, slot))
            if is_missing:
                record, source = decided.record, decided.source
        if key in self._named:
            saved = source if record is not None and record.value is not None else None
            outcome: Outcome = "recovered" if is_certain else "stale" if saved else "lost"
            damaged_in = [each for each in self._survivors if key in each.damage.keys]
            self.damaged_keys.append(DamagedKey(key, outcome, damaged_in, saved))
        return record

    def _choose_former(
        self, key: bytes, witnesses: list[Survivor], source: Survivor | None, copies: Mapping[Survivor, Record]
    ) -> Survivor | None:
        """Return the former member whose record is newer than that of `source`, unless a witness knows better."""
        slot = key_slot(key)
        if any(each.has_synced(slot) and not each.lacks_keys for each in witnesses):
            return None
        best = self._choose(key, list(self._former), copies)
        return best if best is not None and copies[best].rank > (copies[source].rank if source else 0) else None

    def _holders(self, slot: int) -> list[Survivor]:
        return [each for each, slots in self._usable.items() if slot in slots]

    def _witnesses(self, slot: int, key: bytes) -> list[Survivor]:
        unharmed = [each for each in self._holders(slot) if key not in each.damage.keys]
        complete = [each for each in self._complete if each in unharmed]
        return complete[:1] or [each for each in unharmed if not each.damage.has_unnamed]

    def _is_complete(self, survivor: Survivor) -> bool:
        """Whether a Raft survivor's records reflect every committed entry, except for its named damage."""
        behind = [each for each in self._survivors if each.recency_max and each.recency_max <= survivor.recency]
        # In Raft mode, all slots have the same replicas.
        is_whole = not (survivor.damage.has_unnamed_records or survivor.lost_votes)
        return is_whole and self._meet_every_quorum(behind, 0)

    def _is_certain(self, holders: list[Survivor], witnesses: list[Survivor], slot: int) -> bool:
        """Whether the witnesses give a result that is as good as that of a salvage without the damage."""
        if any(each in self._complete for each in witnesses):
            return True
        if not self._has_unnamed and holders and witnesses == holders:
            return True
        if self._is_raft and not self._has_unnamed and any(each.recency == self.newest.recency for each in witnesses):
            return True  # Logs that end with the same entry give the same state.
        return self._meet_every_quorum(witnesses, slot)

    def _meet_every_quorum(self, witnesses: Collection[Survivor], slot: int) -> bool:
        nodes = {each.node for each in witnesses if each.has_synced(slot) and not each.lost_votes}
        replicas = self._voting_map.range_of(slot)
        return all(len(nodes.intersection(group)) >= blocking_size(group) for group in (replicas.old, replicas.new))

    def _choose(self, key: bytes, candidates: list[Survivor], copies: Mapping[Survivor, Record]) -> Survivor | None:
        if self._is_raft:
            # Replaying an increment or an append without the old record yields a value that never existed.
            candidates = [each for each in candidates if key not in each.damage.keys]
            if candidates and not any(each.damage.has_unnamed for each in candidates):
                candidates = [max(candidates, key=lambda each: each.recency)]
        # A replay onto a stale row gives a wrong value with the right rank, so a tie goes to the sounder survivor.
        return max(
            [each for each in candidates if each in copies],
            key=lambda each: (copies[each].rank, not each.damage.has_unnamed_records),
            default=None,
        )


def _is_sound_voter(survivor: Survivor) -> bool:
    return not survivor.lost_votes and not survivor.storage.membership.joining and survivor.recency > (0, 0)


async def _group(
    sources: Mapping[Survivor, AsyncIterator[Record]], next_extra: Callable[[], bytes | None]
) -> AsyncIterator[tuple[bytes, dict[Survivor, Record]]]:
    """Merge sorted sources, and yield each key with its records. Also yield the keys that `next_extra` names."""
    survivors = list(sources)
    heap: list[tuple[bytes, int, Record]] = []

    async def advance(index: int) -> None:
        if record := await anext(sources[survivors[index]], None):
            heapq.heappush(heap, (record.key, index, record))

    for index in range(len(survivors)):
        await advance(index)
    while key := min(filter(None, (heap[0][0] if heap else None, next_extra())), default=None):
        copies = {}
        while heap and heap[0][0] == key:
            _, index, copies[survivors[index]] = heapq.heappop(heap)
            await advance(index)
        yield key, copies
