"""Rows that fail their checksum, on any node, whether it is running or not. Storage returns a blank for each (H2).

Unlike the stale rows of `damage`, blanks excuse nothing: all safety checks apply to any number of them. Liveness needs
a majority of each replica set whose rows are no blanks. A repair counts only once a checkpoint has stored it, because a
replay ignores the vote that has replaced a blank (H8). Most runs keep that majority, and the others may lose keys.
"""

from collections import Counter
from typing import Final

from paxoskv.core.cluster.map import ClusterMap
from paxoskv.sim.blank_limit import is_repairable
from paxoskv.sim.engine.members import Members
from paxoskv.sim.engine.parameters import Configuration
from paxoskv.sim.engine.replica import Replica
from paxoskv.sim.engine.timeline import Timeline

_PAGE_ROWS: Final = (1, 1, 2, 4)
_REPORTED_SHARE: Final = 0.3
_CRASH_SHARE: Final = 0.25
_READABLE_SHARE: Final = 0.3
_SHARED_PAGE_SHARE: Final = 0.3
# A repair takes about three rounds with its checkpoint, so a report or a crash within these can meet any of its steps.
_DELAY_ROUNDS: Final = (0, 1, 4)


class Blanks:
    """Makes rows unreadable, reports some of them as a scrub would, and crashes some of their nodes."""

    def __init__(self, timeline: Timeline, members: Members, configuration: Configuration) -> None:
        self.marks: Counter[str] = Counter()
        self.is_enabled = configuration.blanks > 0 and configuration.mode == "paxos"
        self._timeline = timeline
        self._members = members
        self._configuration = configuration
        self._rng = configuration.new_rng("blanks")
        self._proposed: list[ClusterMap] = []
        """The maps that operators have asked for. Those of a later epoch than the newest map may still be chosen."""

    def on_operation(self) -> None:
        """Perhaps damage a few adjacent rows, on one node or on two."""
        rng = self._rng
        if not self.is_enabled or rng.random() >= self._configuration.blanks:
            return
        replica, other = rng.choices(list(self._members.present.values()), k=2)
        keys = sorted(filter(None, replica.disk.records))
        if not keys:
            replica.checkpoint()  # With a large journal, the run might otherwise never have a row.
            return
        page = keys[rng.randrange(len(keys)) :][: rng.choice(_PAGE_ROWS)]
        self._damage(replica, page)
        if rng.random() < _SHARED_PAGE_SHARE:
            self._damage(other, page)

    def on_crash(self, replica: Replica) -> None:
        """Perhaps make the node's unreadable rows readable again, as after an error in the kernel's page cache."""
        for key in list(replica.disk.unreadable):
            if self._rng.random() < _READABLE_SHARE:
                replica.disk.make_readable(key)
                self.marks["rows readable again"] += 1

    def admit_map(self, successor: ClusterMap) -> bool:
        """Return whether a move to this map would keep the run's limit on blanks. If so, further damage spares it."""
        if not self._configuration.excess_blanks and self.lost_keys(successor):
            return False
        self._proposed.append(successor)
        return True

    def lost_keys(self, cluster_map: ClusterMap) -> list[bytes]:
        """Return the keys that have too many blanks for a repair."""
        keys = {key for replica in self._members.everybody.values() for key in replica.disk.blank_keys()}
        return sorted([key for key in keys if not is_repairable(cluster_map, key, self._blank_nodes(key))])

    def _blank_nodes(self, key: bytes) -> list[int]:
        return [node for node, replica in self._members.everybody.items() if replica.disk.has_blank(key)]

    def _may_damage(self, replica: Replica, key: bytes) -> bool:
        if key not in replica.disk.records or key in replica.disk.unreadable:
            return False
        if any([key in each.disk.damaged for each in self._members.everybody.values()]):
            return False  # A stale row is a single fault only if the other replicas have the key's vote.
        blank_nodes = [replica.number, *self._blank_nodes(key)]
        newest = self._members.cluster_map
        maps = [newest, *[each for each in self._proposed if each.epoch > newest.epoch]]
        return self._configuration.excess_blanks or all([is_repairable(each, key, blank_nodes) for each in maps])

    def _damage(self, replica: Replica, page: list[bytes]) -> None:
        keys = [key for key in page if self._may_damage(replica, key)]
        if not keys:
            return
        for key in keys:
            replica.disk.make_unreadable(key)
        self.marks["rows unreadable" if replica.up else "rows unreadable on a stopped node"] += len(keys)
        if self._rng.random() < _REPORTED_SHARE:
            self._timeline.after(self._draw_delay(), self._report, replica, keys)
        if self._rng.random() < _CRASH_SHARE:
            self._timeline.after(self._draw_delay(), self._crash, replica)

    def _draw_delay(self) -> float:
        return self._configuration.round_s * self._rng.choice(_DELAY_ROUNDS) * self._rng.random()

    def _report(self, replica: Replica, keys: list[bytes]) -> None:
        """Report rows, which a checkpoint may have written again since the scrub has read them."""
        self.marks["unreadable rows reported"] += len(keys)
        replica.rewrite_rows(keys)

    def _crash(self, replica: Replica) -> None:
        if self.is_enabled:
            replica.keep_down()
            self._timeline.after(self._draw_delay(), replica.let_up)
