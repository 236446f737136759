"""Omits a large value that an Accept does not change, on the wire and in the journal (protocol.md section 11).

A failed condition, a new TTL, a transaction's lock and a change of owner each propose a register with the same value.
The *short form* of such an Accept names a *base*, the version of an earlier vote, and lacks that vote's value. An
append keeps only its suffix. This is just an encoding: the acceptor's rules see only whole registers.

The wire and the journal are independent. A proposer shortens against its own vote, which its peers normally have too.
An acceptor shortens what it journals against its own previous vote, in whichever form the Accept has arrived.
"""

from typing import Final
from zlib import crc32

from msgspec.structs import replace

from paxoskv.core.limits import Capacity
from paxoskv.core.rare_branches import RareBranch
from paxoskv.paxos.ballot import ballot_of
from paxoskv.paxos.messages import Proposals, Shortened
from paxoskv.paxos.records import Records
from paxoskv.paxos.register import with_value_of, without_value_of

_REPLAYS: Final = RareBranch("short accept replayed", "paxos")
_SKIPS: Final = RareBranch("replay skips a short accept", "paxos")


class DamagedBase(ValueError):
    """A vote has the version that a short Accept names, but another value. That takes a damaged disk or memory."""


class ShortAccepts:
    """Converts between the two forms, using the votes of this node."""

    def __init__(self, records: Records, capacity: Capacity) -> None:
        self.is_enabled = False
        """All members understand the short form, and none can go back to a release that could not replay it."""
        self.replay_bytes = 0
        """The size of the values that the journal has omitted since the last checkpoint began."""
        self._records = records
        self._capacity = capacity
        self._checksums: dict[bytes, tuple[bytes, int]] = {}
        """By key, the registers of the latest batch with their checksums, which its journal entry needs again."""

    @property
    def wants_checkpoint(self) -> bool:
        """Whether a replay would take too long. It must rebuild every register, however short the journal is."""
        return self.replay_bytes > self._capacity.replay_bytes

    def shorten(self, request: Proposals, whole_keys: set[bytes] | None = None) -> Shortened | None:
        """Return the request's short form, or None if nothing can be omitted.

        The registers of `whole_keys` stay whole, and their keys are removed from that set.
        """
        registers, bytes_min = request.accept_registers, self._capacity.short_accept_bytes
        if not (self.is_enabled and registers) or max(map(len, registers)) < bytes_min:
            return None
        short, bases, checksums = list(registers), [0] * len(registers), [0] * len(registers)
        known, self._checksums = self._checksums, {}
        for index, key in enumerate(request.accept_keys):
            register, record = registers[index], self._records.resident.get(key)
            if whole_keys and key in whole_keys:
                whole_keys.remove(key)
            elif record is not None and (rest := without_value_of(register, record.register, bytes_min)) is not None:
                earlier = known.get(key)
                checksum = earlier[1] if earlier is not None and earlier[0] is register else crc32(register)
                short[index], bases[index], checksums[index] = rest, record.accepted, checksum
                self._checksums[key] = register, checksum
        if not any(bases):
            return None
        shortened = replace(request, accept_registers=tuple(short), encoded=b"")
        return Shortened(shortened, tuple(bases), tuple(checksums), request.epoch)

    def expand(self, message: Shortened) -> Proposals | None:
        """Return the whole request, or None if this replica lacks one of its bases (U1). Raises DamagedBase."""
        resident, keys = self._records.resident, message.request.accept_keys
        if any([base and resident[key].accepted != base for key, base in zip(keys, message.bases, strict=True)]):
            return None
        self._checksums = {}
        registers = [self._rebuild(message, index) for index in range(len(keys))]
        return replace(message.request, accept_registers=tuple(registers))

    def expand_entry(self, entry: Shortened) -> tuple[Proposals, dict[bytes, int]]:
        """Return the part of a journal entry that a replay must apply (U3), and the ballots of the votes that it skips.

        The acceptor had each base when it wrote the entry, and a replay repeats all changes in order. So a record is at
        another version only if a checkpoint has saved a later state of it. That state either includes this vote or a
        higher one, or follows a drop or purge of the key. In both cases the vote has no effect that lasts. Raises
        DamagedBase.
        """
        request, resident = entry.request, self._records.resident
        keys, versions = request.accept_keys, request.accept_versions
        kept = [index for index, base in enumerate(entry.bases) if not base or resident[keys[index]].accepted == base]
        (_REPLAYS if len(kept) == len(keys) else _SKIPS).hit()
        self._checksums = {}
        registers = tuple([self._rebuild(entry, index) for index in kept])
        self.replay_bytes += sum(map(len, registers))
        whole = replace(
            request,
            accept_keys=tuple([keys[index] for index in kept]),
            accept_versions=tuple([versions[index] for index in kept]),
            accept_registers=registers,
        )
        return whole, {keys[index]: ballot_of(versions[index]) for index in sorted({*range(len(keys))} - {*kept})}

    def _rebuild(self, message: Shortened, index: int) -> bytes:
        key, register = message.request.accept_keys[index], message.request.accept_registers[index]
        if not message.bases[index]:
            return register
        register = with_value_of(register, self._records.resident[key].register)
        # (U2) By (A3) the base is the same on every replica. If it is not, a vote would turn the damage into a new
        # version, which differs between replicas although each has it under a valid checksum.
        if crc32(register) != message.checksums[index]:
            raise DamagedBase(f"the record of key {key!r} is damaged")
        self._checksums[key] = register, message.checksums[index]
        return register
