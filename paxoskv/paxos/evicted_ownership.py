"""Ownership of keys whose records are not in memory (protocol.md section 3).

Without it, every write to an uncached key would need phase 1. `Record.owned` is not stored, and a list of the owned
keys would grow with the store. Instead, a record *looks owned* if its stored fields suggest it, and only the rare
records that looked owned at eviction without being so are listed:

    A record that looks owned was last evicted since `_since` was set. So it was owned then, or it is in `_disowned`.

No step of its ballot can have been proposed meanwhile, because a step needs an owned record or a completed phase 1.
As with a cached record, a higher promise elsewhere makes the next Accept fail.
"""

from collections.abc import Callable, Container
from typing import Final

from paxoskv.core.rare_branches import RareBranch
from paxoskv.paxos.ballot import NODE_MAX, STEP_BITS
from paxoskv.paxos.register import last_operation

# Memory that a set needs for a key, besides its bytes.
_ENTRY_BYTES: Final = 100

_KEPT: Final = RareBranch("ownership survives eviction", "paxos")
_DISOWNED: Final = RareBranch("disowned record is loaded", "paxos")
_OVERFLOWS: Final = RareBranch("too many disowned records", "paxos")


class EvictedOwnership:
    """Decides whether a loaded record is still owned. `last_number` returns the latest operation number."""

    def __init__(self, node: int, last_number: Callable[[], int], bytes_max: int) -> None:
        self.node = node
        self.proposing: Container[bytes] = ()
        """The keys that have a `KeyState`."""
        self._last_number = last_number
        self._bytes_max = bytes_max
        self._since = last_number()
        """Separates this incarnation's operations from earlier ones, whose last steps it does not know (O2)."""
        self._disowned: set[bytes] = set()
        self._bytes = 0

    def looks_owned(self, promised: int, accepted: int, register: bytes) -> bool:
        """Whether this node's ballot is the latest (O1), and the register has one of its recent operations (O2)."""
        return (
            promised & NODE_MAX == self.node
            and accepted >> STEP_BITS == promised
            and last_operation(register, self.node) > self._since
        )

    def record_disowned(self, key: bytes) -> None:
        """Remember an evicted record that looks owned but is not. A later step may have been sent (O3)."""
        self._disowned.add(key)
        self._bytes += len(key) + _ENTRY_BYTES
        if self._bytes > self._bytes_max:
            _OVERFLOWS.hit()
            self.give_up_all()

    def reclaim(self, key: bytes) -> bool:
        """Return whether a loaded record that looks owned is owned. From now on the record itself says so."""
        if key in self._disowned:
            _DISOWNED.hit()
            self._disowned.remove(key)
            self._bytes -= len(key) + _ENTRY_BYTES
            return False
        if key in self.proposing:
            return False  # A write went ahead without the record, and later ones must queue behind it (O4).
        _KEPT.hit()
        return True

    def give_up_all(self) -> None:
        """Give up every key whose record is not in memory (O5)."""
        self._since = self._last_number()
        self._disowned.clear()
        self._bytes = 0
