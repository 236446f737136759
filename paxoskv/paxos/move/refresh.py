"""Rule M14: looks for a map that was chosen, but that no running node has installed.

The node that got it chosen may have crashed before it told anyone. The others look whenever a peer connects or is lost.
"""

from collections.abc import Mapping

from paxoskv.core.cluster.quorum import is_quorum
from paxoskv.core.system_keys import MAP_KEY
from paxoskv.paxos.context import Context
from paxoskv.paxos.move.coordinator import MoveCoordinator
from paxoskv.paxos.records import Records
from paxoskv.paxos.storage_reads import StorageReads


class MapRefresh:
    """Without `storage`, only a cached vote for a map is noticed."""

    def __init__(
        self,
        context: Context,
        records: Records,
        mover: MoveCoordinator,
        storage: StorageReads | None,
    ) -> None:
        self._context = context
        self._records = records
        self._mover = mover
        self._storage = storage
        self._is_loading = False
        self._is_due = False

    def start(self) -> None:
        """Read the map's register, if this node has voted for a map."""
        record = self._records.resident.get(MAP_KEY)
        if record is not None and record.accepted:
            self._mover.refresh()
        elif record is None and self._storage is not None and not self._records.stored.lacks(MAP_KEY):
            self._is_loading = True
            self._storage.load([MAP_KEY])

    def loaded(self, records: Mapping[bytes, bytes | None]) -> None:
        """Continue if the map's record is among those that storage has returned."""
        if self._is_loading and MAP_KEY in records:
            self._is_loading = False
            self.start()

    def recovered(self) -> None:
        """Look at the next tick if this node is a quorum by itself, because then no peer may ever connect."""
        context = self._context
        self._is_due = is_quorum(context.placement.replicas(MAP_KEY), [context.node])
        if self._is_due:
            context.wake_by(context.now)

    def tick(self) -> None:
        """Look for a map if `recovered` has asked for that."""
        if self._is_due:
            self._is_due = False
            self.start()
