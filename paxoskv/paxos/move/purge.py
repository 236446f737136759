"""Rule M8: deletes the records of slots that this node has given away.

If it kept them and the slots returned, a key that was deleted and collected meanwhile would reappear. Storage is
ordered by key, so one pass over all keys handles all slots.
"""

from collections.abc import Mapping, Sequence
from math import inf
from typing import Final

from paxoskv.core.rare_branches import RareBranch
from paxoskv.core.scan import LocalPages
from paxoskv.core.slots import key_slot
from paxoskv.paxos.acceptor import Acceptor
from paxoskv.paxos.admission.pending_loads import PendingLoads
from paxoskv.paxos.component import Component
from paxoskv.paxos.context import Context
from paxoskv.paxos.durability import Durability
from paxoskv.paxos.messages import Purged
from paxoskv.paxos.move.store import MapStore
from paxoskv.paxos.move.throttle import Throttle

_RETRY_S: Final = 1.0

_NEXT_PAGE: Final = RareBranch("purge takes several pages", "paxos")


class Purge(Component):
    """Pages through the local keys while the store lists stale slots."""

    def __init__(
        self,
        context: Context,
        store: MapStore,
        acceptor: Acceptor,
        durability: Durability,
        pending_loads: PendingLoads,
        pages: LocalPages,
    ) -> None:
        self.purged_keys = 0
        self._context = context
        self._store = store
        self._acceptor = acceptor
        self._durability = durability
        self._pending_loads = pending_loads
        self._pages = pages
        self._throttle = Throttle(context)
        self._cursor = b""
        self._wake = 0.0

    def map_changed(self) -> None:
        """Start over, because a new map may have added stale slots."""
        self._cursor, self._wake = b"", 0.0

    @property
    def is_needed(self) -> bool:
        """Whether stale records may remain. A removed node never serves again, and keeps its records."""
        return bool(self._store.latest.stale_slots) and self._context.node in self._context.placement.map.ids

    def status(self) -> dict[str, int]:
        """Counters."""
        return {"purged_keys": self.purged_keys}

    def deadline(self) -> float:
        """Return when the next page is due."""
        # Once the map is durable, so are all earlier changes of these records. The record that a checkpoint keeps in
        # place of a purged one (C2) is then the durable one, which the older map would need after a crash.
        return self._wake if self.is_needed and self._store.durable.epoch == self._context.epoch else inf

    def tick(self) -> None:
        """Read the next page when it is due."""
        context = self._context
        if self.deadline() > context.now:
            return
        self._wake = context.now + _RETRY_S
        self._throttle.begin_page()
        epoch, start, stale = context.epoch, self._cursor, self._store.latest.stale_slots

        def found(keys: Sequence[bytes], blobs: Mapping[bytes, bytes], following: bytes | None) -> None:
            doomed = [key for key in keys if _has_slot(stale, key_slot(key))]
            self.apply(context.node, Purged(epoch, start, tuple(doomed), following))

        # Whole records are read, although only keys are needed, so that a page of large values fits into memory.
        self._pages.page(start, None, found, context.now, context.capacity.purge_keys)

    def apply(self, sender: int, page: Purged) -> None:
        """Delete a page's records once they are in memory."""
        context = self._context
        if (
            (sender, page.epoch, page.start) != (context.node, context.epoch, self._cursor)
            or not self.is_needed
            or self._durability.is_stalled
            or not self._pending_loads.has(sender, page, page.keys)
        ):
            return
        if page.keys:
            self._acceptor.purge(page.keys)
            self._durability.journal(page)
            self.purged_keys += len(page.keys)
        if page.following is None:
            self._store.finish_purge()
        else:
            _NEXT_PAGE.hit()
            self._cursor, self._wake = page.following, self._throttle.next_page_at()
            context.wake_by(self._wake)


def _has_slot(slots: bytes, slot: int) -> bool:
    return bool(slots[slot >> 3] >> (slot & 7) & 1)
