"""The one record of what the simulator has damaged on a disk. Every check that must allow for damage asks it.

Damage outlasts the row that it strikes. The node continues from the older contents, and a checkpoint then writes those
back as if they were sound. The journal may still hold what the row has lost, so a restart can bring that back. A check
must therefore excuse a key for the rest of the run, and not only until its row is rewritten.
"""


class DamagedRows:
    """Contains each key whose row has ever been damaged: the node may have forgotten promises and votes on it."""

    def __init__(self) -> None:
        self._keys: set[bytes] = set()
        self._unwritten: set[bytes] = set()

    def __contains__(self, key: object) -> bool:
        return key in self._keys

    def __bool__(self) -> bool:
        return bool(self._keys)

    def record_damage(self, key: bytes) -> None:
        """Note that a row has gone back to earlier contents, or has been hidden."""
        self._keys.add(key)
        self._unwritten.add(key)

    def record_write(self, key: bytes) -> None:
        """Note that a checkpoint has written or deleted the row."""
        self._unwritten.discard(key)

    def unwritten(self) -> list[bytes]:
        """Return the keys whose next load would return damaged contents. This is for a model of the node's state."""
        return sorted(self._unwritten)
