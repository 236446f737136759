"""Silent damage to one node's database: a page write is lost, or the index hides some rows.

Either affects a few adjacent rows, whose checksums stay valid. A deleted row never comes back, since that needs two
lost writes, of the index page and of the table page. The journal and the row of checkpoint metadata stay intact.
"""

from collections import Counter
from typing import Final

from paxoskv.sim.engine.members import Members
from paxoskv.sim.engine.mode import Mode
from paxoskv.sim.engine.parameters import Configuration

_PAGE_ROWS_MAX: Final = 4
_HIDING_SHARE: Final = 0.25


class Damage:
    """Damages the same node's rows throughout a run, but only those whose loss is a single fault."""

    def __init__(self, members: Members, configuration: Configuration, mode: Mode) -> None:
        self.marks: Counter[str] = Counter()
        self._members = members
        self._mode = mode
        self._probability = configuration.damage
        self._rng = configuration.new_rng("damage")
        self._replica = self._rng.choice(list(members.present.values()))
        self._replica.disk.keeps_earlier = configuration.damage > 0

    def on_operation(self) -> None:
        """Perhaps damage one page."""
        rng, replica, disk = self._rng, self._replica, self._replica.disk
        if rng.random() >= self._probability:
            return
        engines = {node: each.engine for node, each in self._members.present.items() if each.engine is not None}
        newest, keys = self._members.cluster_map, sorted(filter(None, disk.records))
        # With a blank on another replica, the loss of a row would be a second fault.
        blank = {key for each in self._members.everybody.values() for key in each.disk.ever_blank}
        candidates = [key for key in keys if key in disk.earlier and key not in blank]
        allowed = [key for key in candidates if self._mode.may_lose(replica.number, engines, newest, key)]
        if not allowed:
            return
        start, hides = keys.index(rng.choice(allowed)), rng.random() < _HIDING_SHARE
        for key in keys[start : start + rng.randint(1, _PAGE_ROWS_MAX)]:
            if key in allowed:
                # One write of a page may carry several checkpoints, so a row can go back more than one of them.
                row = None if hides else rng.choice(disk.earlier[key])
                disk.damage(key, row)
                self.marks["rows hidden" if row is None else "rows reverted"] += 1
        self._mode.on_damage(replica.number, replica.engine)
