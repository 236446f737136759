"""Rules M15 and L19: a move does not finish if that would drop a live replica in favour of one that is not ready.

Finishing with a majority of the new replicas loses no write, but the dropped replicas then delete their copies or exit
for good. While a dropped replica may be running, the move therefore waits, and can still be aborted.

One node's links do not show that a replica is dead, so the driver adds the nodes that its peers reach. A short silence
does not show it either. A replica that was reached during the move keeps counting for as long as a reboot can take.
"""

from collections.abc import Collection
from typing import Final

from paxoskv.core.cluster.map import ClusterMap, Range
from paxoskv.core.cluster.quorum import spare_votes

_REBOOT_FACTOR: Final = 60


def awaited_replicas(joint: ClusterMap, slots: Range, ready: Collection[int], live: Collection[int]) -> list[int]:
    """Return the new replicas that must become ready before the range may drop those of its old ones that are live."""
    dropped = [node for node in slots.old if node not in slots.new and node in live]
    if not dropped:
        return []
    gaining = [node for node in slots.new if node not in slots.old]
    # A range that shrinks relies on the replicas that stay. One of those may be missing only if the operator has
    # named the nodes that go, and the range tolerates as many failures without them.
    is_named = all([joint.move is not None and node in joint.move.leaving for node in dropped])
    is_harmless = is_named and spare_votes(slots.new, ready) >= spare_votes(slots.old, {*ready, *dropped})
    needed = gaining if len(dropped) <= len(gaining) or is_harmless else list(slots.new)
    return [node for node in needed if node not in ready]


class Handover:
    """One node's knowledge of which replicas may be running during a move. A `grace_s` of 0 turns the rule off."""

    def __init__(self, grace_s: float) -> None:
        self._grace_s = grace_s
        self._epoch = -1
        """Identifies the move. A replica that was reached while it was staged keeps counting once it is joint."""
        self._live_until: dict[int, float] = {}

    def begin(self, joint: ClusterMap, reachable: Collection[int], now: float) -> None:
        """Note a new map. Only a node that sees a move begin can know that a replica has been dead throughout."""
        if joint.joint_epoch > self._epoch and joint.tolerated_failures([*reachable, *_joining(joint)]) >= 0:
            self._reset(joint, now + self._grace_s)

    def record_reachable(self, joint: ClusterMap, reachable: Collection[int], now: float) -> None:
        """Note the nodes that this node, or some peer, reaches now."""
        after_reboot = now + _REBOOT_FACTOR * self._grace_s
        if joint.joint_epoch > self._epoch:
            self._reset(joint, after_reboot)
        # Without a quorum, this node may be the one that is cut off.
        is_cut_off = joint.tolerated_failures(reachable) < 0
        for node in joint.ids:
            if node in reachable:
                self._live_until[node] = after_reboot
            elif is_cut_off:
                self._live_until[node] = max(self._live_until.get(node, now), now + self._grace_s)

    def _reset(self, joint: ClusterMap, live_until: float) -> None:
        self._epoch, self._live_until = joint.joint_epoch, dict.fromkeys(joint.ids, live_until)

    def live_nodes(self, now: float) -> list[int]:
        """Return the members that may be running."""
        return [node for node, until in self._live_until.items() if now < until]

    def awaited(self, joint: ClusterMap, ready: Collection[int], now: float) -> list[int]:
        """Return the nodes without which the move may not finish. Call `record_reachable` first."""
        live = self.live_nodes(now)
        return sorted({node for each in joint.ranges for node in awaited_replicas(joint, each, ready, live)})


def _joining(joint: ClusterMap) -> tuple[int, ...]:
    return () if joint.move is None else joint.move.joining
