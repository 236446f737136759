"""A node's durable view of the cluster map: the map, the slots to purge, and the progress of its sync."""

from collections import deque
from typing import Final

from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.slots import SLOTS
from paxoskv.paxos.acceptor import Acceptor
from paxoskv.paxos.context import Context
from paxoskv.paxos.durability import Durability
from paxoskv.paxos.messages import MapState

_SLOT_SET_BYTES: Final = SLOTS // 8
# Outside a joint move the cursor is unused, so it stores `lacks_keys` in a form that earlier releases can read.
_LACKS_KEYS: Final = b"incomplete"


def slots_held(cluster_map: ClusterMap, node: int, since: int) -> int:
    """Return, as a bit set, the slots that the node has replicated without interruption since that epoch."""
    slots = 0
    for each, end in cluster_map.spans():
        entered = each.entered(node)
        if entered is not None and entered <= since:
            slots |= (1 << end) - (1 << each.start)
    return slots


class MapStore:
    """Journals each change of the `MapState`, and knows which one is durable."""

    def __init__(self, context: Context, acceptor: Acceptor, durability: Durability) -> None:
        self._context = context
        self._acceptor = acceptor
        self._durability = durability
        self.durable = MapState(context.epoch, context.placement.map.encode(), b"", b"")
        self.pending: deque[tuple[int, MapState]] = deque()
        """Uncommitted states with their journal sequence numbers."""
        self.lacks_keys = context.placement.map.last_gain(context.node) > 0
        """A move gave this node slots and finished before it had copied them. It affects only what the node reports."""

    @property
    def latest(self) -> MapState:
        """The newest state, which may not be durable yet."""
        return self.pending[-1][1] if self.pending else self.durable

    @property
    def stale_slots(self) -> int:
        """Bit set of the slots whose local records must be purged."""
        return int.from_bytes(self.latest.stale_slots, "little")

    def install(self, chosen: ClusterMap) -> None:
        """Switch to a newer map. A slot becomes stale if the node left it, even in an epoch that it skipped (M8)."""
        context = self._context
        before = slots_held(context.placement.map, context.node, context.epoch)
        stale = self.stale_slots | before & ~slots_held(chosen, context.node, context.epoch)
        gained_at = chosen.last_gain(context.node)
        self.lacks_keys |= gained_at > context.epoch or (
            0 < gained_at == context.epoch and self.latest.cursor is not None
        )
        # The only replica of a slot has its keys (M6), and no peer to compare them with.
        self.lacks_keys &= any([context.node in each.old and len(each.old) > 1 for each in chosen.ranges])
        context.set_map(chosen)
        encoded = stale.to_bytes(_SLOT_SET_BYTES, "little") if stale else b""
        cursor = _LACKS_KEYS if self.lacks_keys and not chosen.is_joint else b""
        self._save(MapState(chosen.epoch, chosen.encode(), encoded, cursor))
        self._update_serving()

    def save_cursor(self, cursor: bytes | None) -> None:
        """Record that all keys before `cursor`, or all keys, are synced."""
        latest = self.latest
        self._save(MapState(latest.epoch, latest.map, latest.stale_slots, cursor))

    def finish_catch_up(self) -> None:
        """Record that anti-entropy has supplied the keys that the node lacked."""
        assert not self._context.placement.map.is_joint
        self.lacks_keys = False
        self.save_cursor(b"")

    def finish_purge(self) -> None:
        """Record that no stale records remain."""
        latest = self.latest
        self._save(MapState(latest.epoch, latest.map, b"", latest.cursor))

    def _save(self, state: MapState) -> None:
        self.pending.append((self._acceptor.store.sequence, state))
        self._durability.journal(state)

    def restore(self, state: MapState) -> None:
        """Install a state found in storage."""
        self.durable = state
        self._context.set_map(ClusterMap.decode(state.map))
        if not self._context.placement.map.is_joint:
            self.lacks_keys = state.cursor == _LACKS_KEYS
        self._update_serving()

    def at(self, sequence: int) -> MapState:
        """Return the state as of a committed journal row."""
        return [self.durable, *[state for row, state in self.pending if row <= sequence]][-1]

    def committed(self, sequence: int) -> bool:
        """Advance the durable state. Returns whether it changed."""
        if not self.pending or self.pending[0][0] > sequence:
            return False
        while self.pending and self.pending[0][0] <= sequence:
            self.durable = self.pending.popleft()[1]
        self._update_serving()
        return True

    def holds_stale_slots(self, state: MapState) -> bool:
        """Whether slots have returned to this node before it has purged them."""
        context = self._context
        held = slots_held(context.placement.map, context.node, context.epoch)
        return bool(held & int.from_bytes(state.stale_slots, "little"))

    def _update_serving(self) -> None:
        self._context.serving = self.durable.epoch == self._context.epoch and not self.holds_stale_slots(self.durable)
