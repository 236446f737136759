"""Faults of the saved key filter, and its invariant. Both simulators use them."""

import random
from collections.abc import Iterable
from typing import Final

from paxoskv.core.records import bloom
from paxoskv.sim.memory_storage import MemoryFilter

_FAULT_SHARE: Final = 0.1


class SimulatedFilter(MemoryFilter):
    """A saved filter whose file may be damaged or replaced, and that some incarnations ignore."""

    def __init__(self, rng: random.Random) -> None:
        super().__init__()
        self.is_ignored = False
        """Whether this incarnation writes records without reading or saving the filter, as an older release does."""
        self._rng = rng
        self._earlier_file = b""

    def inject_faults(self) -> None:
        """Draw the faults of an incarnation that is starting."""
        rng, file = self._rng, self.file
        self.is_ignored = bool(file) and rng.random() < _FAULT_SHARE
        if self._earlier_file and rng.random() < _FAULT_SHARE:
            self.file = self._earlier_file
        elif file and rng.random() < _FAULT_SHARE:
            at = rng.randrange(len(file))
            self.file = file[:at] + bytes(len(file) - at)
        self._earlier_file = file

    def fails_to_save(self) -> bool:
        """Draw whether the next write of the file fails."""
        return self._rng.random() < _FAULT_SHARE / 4

    def check(self, incarnation: int, stored: Iterable[bytes]) -> None:
        """Assert that the filter that a start would accept after `incarnation` has all these stored keys."""
        contents = self.valid_contents(incarnation)
        if contents is not None and (decoded := bloom.decode(contents)) is not None:
            lacking = [key for key in stored if key and key not in decoded[0]]
            assert not lacking, f"the saved filter lacks the stored key {lacking[0]!r} (K1 to K4)"
