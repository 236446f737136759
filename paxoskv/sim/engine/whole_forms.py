"""Restores the short Accepts that the checks observe, without the engine's help, so that they see whole registers."""

from collections import defaultdict
from collections.abc import Sequence
from typing import Any
from zlib import crc32

from msgspec.structs import replace

from paxoskv.paxos.messages import Proposals, Shortened, SyncPage
from paxoskv.paxos.register import with_value_of


class WholeForms:
    """Remembers every register of a run that a node may have voted for."""

    def __init__(self) -> None:
        self._registers: dict[tuple[bytes, int], dict[bytes, None]] = defaultdict(dict)
        """By key and version. There are several only if a take-over has reused a version, which peers refuse."""

    def of_entries(self, entries: Sequence[Any]) -> list[Any]:
        """Return journal entries in their whole form, and remember their registers."""
        restored = []
        for each in entries:
            restored.append(entry := self._restore(each))
            if type(entry) is Proposals:
                self._remember(entry.accept_keys, entry.accept_versions, entry.accept_registers)
            elif type(entry) is SyncPage:
                self._remember(entry.keys, entry.versions, entry.registers)
        return restored

    def of_messages(self, messages: Sequence[Any]) -> list[Any]:
        """Return messages in their whole form. The entries of the same iteration must have been seen."""
        return [self._restore(each) for each in messages]

    def _remember(self, keys: Sequence[bytes], versions: Sequence[int], registers: Sequence[bytes]) -> None:
        for key, version, register in zip(keys, versions, registers, strict=True):
            self._registers[key, version][register] = None

    def _restore(self, message: Any) -> Any:
        if type(message) is not Shortened:
            return message
        request, registers = message.request, []
        rows = zip(request.accept_keys, request.accept_registers, message.bases, message.checksums, strict=True)
        for key, short, base, checksum in rows:
            candidates = [with_value_of(short, each) for each in self._registers[key, base]] if base else [short]
            matching = [each for each in candidates if not base or crc32(each) == checksum]
            assert matching, f"(U1) a short Accept of {key!r} continues from a register that nobody has voted for"
            registers.append(matching[0])
        return replace(request, accept_registers=tuple(registers))
