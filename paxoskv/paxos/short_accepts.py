"""Omits a large value that an Accept does not change, on the wire and in the journal (protocol.md section 11).

A failed condition, a new TTL, a transaction's lock and a change of owner each propose a register with the same value.
The *short form* of such an Accept names a *base*, the version of an earlier vote, and lacks that vote's value. An
append keeps only its suffix. This is just an encoding: the acceptor's rules see only whole registers.

The wire and the journal are independent. A proposer shortens against its own vote, which its peers normally have too.
An acceptor shortens what it journals against its own previous vote, in whichever form the Accept has arrived.
"""

from typing import Final, NamedTuple

from msgspec.structs import replace
from zlib_ng.zlib_ng import crc32

from paxoskv.core.limits import Capacity
from paxoskv.core.rare_branches import RareBranch
from paxoskv.paxos.messages import Proposals, Shortened
from paxoskv.paxos.records import Records
from paxoskv.paxos.register import with_value_of, without_value_of

_REPLAYS: Final = RareBranch("short accept replayed", "paxos")
_SKIPS: Final = RareBranch("replay skips a short accept", "paxos")


class DamagedBase(ValueError):
    """A vote has the version that a short Accept names, but another value. That takes a damaged disk or memory."""


class _Forms(NamedTuple):
    """A register in both forms, with the register of its base."""

    whole: bytes
    base: bytes
    short: bytes
    checksum: int


class ShortAccepts:
    """Converts between the two forms, using the votes of this node."""

    def __init__(self, records: Records, capacity: Capacity) -> None:
        self.is_enabled = False
        """All members understand the short form, and none can go back to a release that could not replay it."""
        self.replay_bytes = 0
        """The size of the values that the journal has omitted since the last checkpoint began."""
        self._records = records
        self._capacity = capacity
        self._latest: dict[bytes, _Forms] = {}
        """By key, the registers of the latest batch. Its journal entry needs their short forms again."""

    @property
    def wants_checkpoint(self) -> bool:
        """Whether a replay would take too long. It must rebuild every register, however short the journal is."""
        return self.replay_bytes > self._capacity.replay_bytes

    def shorten(self, request: Proposals) -> Shortened | None:
        """Return the request's short form, or None if nothing can be omitted."""
        registers, bytes_min = request.accept_registers, self._capacity.short_accept_bytes
        if not (self.is_enabled and registers) or max(map(len, registers)) < bytes_min:
            return None
        short, bases, checksums = list(registers), [0] * len(registers), [0] * len(registers)
        known, self._latest = self._latest, {}
        for index, key in enumerate(request.accept_keys):
            register, forms = registers[index], known.get(key)
            if (record := self._records.resident.get(key)) is None:
                continue
            if forms is None or forms.whole is not register or forms.base is not record.register:
                if (rest := without_value_of(register, record.register, bytes_min)) is None:
                    continue
                forms = _Forms(register, record.register, rest, crc32(register))
            short[index], bases[index], checksums[index] = forms.short, record.accepted, forms.checksum
            self._latest[key] = forms
        if not any(bases):
            return None
        shortened = replace(request, accept_registers=tuple(short), encoded=b"")
        omitted_bytes = sum(map(len, registers)) - sum(map(len, short))
        return Shortened(shortened, tuple(bases), tuple(checksums), omitted_bytes, request.epoch)

    def expand(self, message: Shortened) -> Proposals | None:
        """Return the whole request, or None if this replica lacks one of its bases (U1). Raises DamagedBase."""
        resident, keys = self._records.resident, message.request.accept_keys
        if any([base and resident[key].accepted != base for key, base in zip(keys, message.bases, strict=True)]):
            return None
        self._latest = {}
        registers = [self._rebuild(message, index) for index in range(len(keys))]
        return replace(message.request, accept_registers=tuple(registers))

    def expand_entry(self, entry: Shortened) -> Proposals:
        """Return the part of a journal entry that a replay must apply (U3). Raises DamagedBase.

        The acceptor had each base when it wrote the entry. The journal has only granted steps (D3), so a replay casts
        no vote that the acceptor did not acknowledge. The record is therefore at another version only if a checkpoint
        has saved a later state of it, and there are three such cases:

        - The record has not been deleted since the vote. The saved state then has this vote or a higher one.
        - It has been purged. A checkpoint saves a deletion only once it is committed (C2), so the purge follows in the
          journal. Replaying it erases the record, and every later entry finds what the acceptor found.
        - It has been dropped. The drop follows too, and removes every vote up to the tombstone, including this one. It
          leaves a higher vote that the checkpoint has saved, for which the first case applies to the later entries.
        """
        request, resident = entry.request, self._records.resident
        keys, versions = request.accept_keys, request.accept_versions
        kept = [index for index, base in enumerate(entry.bases) if not base or resident[keys[index]].accepted == base]
        (_REPLAYS if len(kept) == len(keys) else _SKIPS).hit()
        self._latest = {}
        registers = tuple([self._rebuild(entry, index) for index in kept])
        self.replay_bytes += sum(map(len, registers))
        return replace(
            request,
            accept_keys=tuple([keys[index] for index in kept]),
            accept_versions=tuple([versions[index] for index in kept]),
            accept_registers=registers,
        )

    def _rebuild(self, message: Shortened, index: int) -> bytes:
        key, short = message.request.accept_keys[index], message.request.accept_registers[index]
        if not message.bases[index]:
            return short
        base = self._records.resident[key].register
        register = with_value_of(short, base)
        # (U2) By (A3) the base is the same on every replica. If it is not, a vote would turn the damage into a new
        # version, which differs between replicas although each has it under a valid checksum.
        if crc32(register) != message.checksums[index]:
            raise DamagedBase(f"the record of key {key!r} is damaged")
        self._latest[key] = _Forms(register, base, short, message.checksums[index])
        return register
